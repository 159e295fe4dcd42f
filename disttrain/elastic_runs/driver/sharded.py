"""The weights in one process of a sharded site of an elastic run.

The site makes the same exchanges as a site with a whole model, so both kinds can be in one run.
"""

import hashlib
import math
from collections.abc import Callable, Mapping
from functools import partial

import torch
from torch import Tensor

from disttrain.core.log import logger
from disttrain.core.parameters import ParameterSlice
from disttrain.driver.model_state.constraints import means_of, written_by_anybody
from disttrain.driver.model_state.copies import averages_of, merge_common
from disttrain.driver.model_state.weights import ModelWeights, Take
from disttrain.driver.sharded.exchanged_weights import ExchangedWeights
from disttrain.driver.stepping import SPOILED_WEIGHT
from disttrain.strategies.roles import rounds_of
from disttrain.worlds.same_start import make_equal
from disttrain.worlds.world import Lane, World


class ElasticSiteWeights(ExchangedWeights):
    """A sharded site whose leader exchanges through a hub. All of its processes must make the same calls."""

    _ends_as_a_script = False
    _is_spoiled = False

    def norm(self, gradients: list[Tensor]) -> Tensor:
        norm = super().norm(gradients)
        if not math.isfinite(norm):  # all processes are here, so this collective is safe
            are_small = all((shard.abs() < SPOILED_WEIGHT).all() for shard in self.model.shards)
            self._is_spoiled = self.shard_group.any(not are_small)
        return norm

    def are_spoiled(self) -> bool:
        return self._is_spoiled

    # --- the end -------------------------------------------------------------------------------------------------------------

    def serve_a_script(self, also_exchanges: Callable[[int], bool]) -> bool:
        self._ends_as_a_script = True
        return False

    def undo_drift(self) -> None:
        """Does nothing, because every round has compared the sites' weights."""

    @torch.no_grad()
    def merge(self, catch_up: Callable[[], None], take: Take) -> None:
        """Makes the same final exchanges as a script with a whole model. Only such a script detects clamps and masks."""
        lane = rounds_of(self.strategy).merge_lane if self._ends_as_a_script else None
        if lane is None:
            ModelWeights.merge(self, catch_up, take)  # super() would end as fixed sites do
        else:
            self._merge_with_what_scripts_have_written(lane, partial(ModelWeights.merge, self, catch_up, take))
        if self._ends_as_a_script:
            self.merge_copies(self.world)

    def _merge_with_what_scripts_have_written(self, lane: Lane, merge: Callable[[], None]) -> None:
        params = self._owned_part.division.layout.params
        written = written_by_anybody(lane, params, torch.zeros(len(params), dtype=torch.bool, device="cpu"))
        held = self._joined(written)
        merge()
        for param, mean in means_of(written, lane, held, self._joined(written)) if written else ():
            self.model.overwrite(param.name, mean)

    def _joined(self, params: list[ParameterSlice]) -> Tensor:
        """Returns the whole parameters of ``params``, concatenated: ``[1, entries]``."""
        whole = self.model.one_by_one(self.model.trained)
        return torch.cat([self.model.like, *(whole[param.name].flatten() for param in params)])[None]

    def merge_copies(self, world: World, average: bool = True) -> None:
        """Makes the exchanges that the sites with whole models make. Inside the site, only buffers can differ."""
        if not world.elastic:
            make_equal(dict(self.module.named_buffers()), world)
            return
        merge_common({}, world, "optimizers' weights", average)
        frozen = self.model.one_by_one([name for name, p in self.model.frozen.items() if p.is_floating_point()])
        if differing := make_equal(frozen, world, average, what="frozen parameters"):
            logger.warning(f"the sites' frozen parameters differ by now, first {differing[0]}: a sharded site keeps its own")
        if any(each["averages"] for each in world.exchange_metadata({"averages": []})) or averages_of(self.module):
            logger.warning("this site is sharded, so the sites' averages of the weights are not merged: each keeps its own")

    # --- the whole model, as the run knows it --------------------------------------------------------------------------------

    def frozen(self) -> Mapping[str, Tensor]:
        return self.model.one_by_one(self.model.frozen)

    def sha256_of_the_vector(self) -> str:
        digest = hashlib.sha256(b"x")
        layout = self._owned_part.division.layout
        whole = self.model.one_by_one(self.model.trained)
        for param, end in zip(layout.params, [*(param.offset for param in layout.params[1:]), layout.d], strict=True):
            digest.update(whole[param.name].cpu().reshape(-1).view(torch.uint8).numpy().data)
            digest.update(bytes((end - param.offset - param.numel) * self.strategy.x.element_size()))
        return digest.hexdigest()

    def entries(self, vector: Tensor, indices: slice) -> Tensor:
        return self._owned_part.entries(vector, indices)

    def outline(self, states: Mapping[str, Tensor]) -> dict[str, Tensor]:
        return self._divided_state.outline(states)

    def gather(self, states: Mapping[str, Tensor]) -> dict[str, Tensor]:
        return self._divided_state.gather(states)

    def own_part(self, states: Mapping[str, Tensor], wholes: Mapping[str, Tensor]) -> dict[str, Tensor]:
        return self._divided_state.own_part(states, wholes)
