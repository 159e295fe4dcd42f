"""The weights in one process of a sharded site of an elastic run.

The site makes the same exchanges as a site with a whole model, so both kinds can be in one run.
"""

import hashlib
import math
from collections.abc import Callable, Mapping

import torch
from torch import Tensor

from disttrain.driver.divergence import SPOILED_WEIGHT
from disttrain.driver.model_state.weights import Overwrite
from disttrain.driver.sharded.exchanged_weights import ExchangedWeights
from disttrain.worlds.same_start import make_equal
from disttrain.worlds.world import World


class ElasticSiteWeights(ExchangedWeights):
    """A sharded site whose leader exchanges through a hub. All of its processes must make the same calls."""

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
        self.watches_for_writes = True
        return False

    def undo_drift(self) -> None:
        """Does nothing, because every round has compared the sites' weights."""

    @torch.no_grad()
    def merge(self, catch_up: Callable[[], None], overwrite_weights: Overwrite) -> None:
        """Makes the same final exchanges as a site with a whole model."""
        with self.keeping_loaded_weights():
            self._write_result(overwrite_weights)
        if self.watches_for_writes:
            self.merge_copies(self.world)

    def merge_copies(self, world: World, average: bool = True) -> None:
        """Inside the site, only buffers can differ."""
        if world.elastic:
            super().merge_copies(world, average)
        else:
            make_equal(dict(self.module.named_buffers()), world)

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
