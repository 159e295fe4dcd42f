"""The tensors of a federated site's module that training changes without a gradient: buffers, and frozen weights.

A trial pass finds them, and ``federated.moving`` names those that begin to change later. They get a place in the model's
vectors. All other tensors are constants, and each round checks that they still are.

Running statistics, frozen weights and the named tensors are merged. Any other buffer may hold rows, as a queue of labels does,
so it is in the vector ``personal``, which never leaves the site.
"""

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager

import torch
from torch import Tensor, nn

from disttrain.core.complex_pairs import as_reals, shape_as_reals
from disttrain.core.consensus import is_averaged
from disttrain.core.dtensors import gathered, reshard, shard_of
from disttrain.core.errors import UserError
from disttrain.core.log import logger
from disttrain.federated import FederatedConfig
from disttrain.federated.model_layout import ModelLayout, views_of
from disttrain.training.federated.clients.checksums import Checksums, is_plain
from disttrain.training.federated.clients.first_pass import FirstPass, changed_in_any_process, try_a_pass
from disttrain.training.federated.clients.site_files import (
    layout_of,
    listed,
    norm_buffers,
    norm_counters,
    unsaved_buffers,
    untrained_tensors,
)
from disttrain.worlds.shard_group import BaseShardGroup
from disttrain.worlds.shards import placed_like

NAME_THEM = "name such tensors in the study's federated.moving, and also in federated.personal if they must stay at their site"


def _layout_for(module: nn.Module, section: FederatedConfig, found: FirstPass, carries_all: bool) -> ModelLayout:
    counters = norm_counters(module)
    kept = [name for name in found.buffers if name not in counters]
    if carries_all:
        merged = [*found.frozen, *counters, *(kept if section.buffers == "all" else ())]
        return layout_of(module, section, merged, [*kept, *found.unsaved])
    if section.buffers != "average":  # the vectors of stored runs have no place for integers
        kept = [name for name in kept if module.get_buffer(name).is_floating_point()]
    return layout_of(module, section, kept=kept)


class SiteState:
    """Lays out, loads, reads and watches a module's untrained tensors. All processes of the ``group`` must call all methods.

    Args:
        make_a_pass: computes one gradient.
        carries_all: whether the trial pass decides what is merged. Otherwise moving frozen weights must be named too: an owner
            who builds the model from a config can make no pass.
        is_shared: whether several simulated sites use the module in turn.
        is_private: whether gradients are differentially private.

    Attributes:
        found: what the trial pass has changed.
        entries: the tensors of the vector ``statistics``, followed by the untrained ones of ``personal``.
    """

    def __init__(
        self,
        module: nn.Module,
        section: FederatedConfig,
        group: BaseShardGroup,
        make_a_pass: Callable[[], None],
        *,
        carries_all: bool,
        is_shared: bool,
        is_private: bool,
    ) -> None:
        self._module = module
        self._group = group
        self._merges_only_statistics = section.moving is None
        self._is_shared = is_shared
        self._is_private = is_private
        self._checksums = Checksums()
        self._reported: set[str] = set()
        self._watches_a_pass = False
        self.found = found = try_a_pass(module, make_a_pass, self._checksums, group, carries_all)
        live = untrained_tensors(module)
        self.layout = _layout_for(module, section, found, carries_all)
        self.entries = [*self.layout.statistics, *(each for each in self.layout.personal if each.role is None)]
        carried = {each.name for each in self.entries}
        self._restarted = {name: live[name].clone() for name in found.buffers if name not in carried}
        self._trained = {name: each for name, each in module.named_parameters() if each.requires_grad}
        self._marks = self._checksums.marks(self._watched())
        if section.moving is None and group.is_leader:
            logger.info("note: federated.moving is null, as in runs of 0.3.0, so only running statistics are merged")
        if is_private:
            self._refuse_leaks([*found.written, *(name for name in live if name in carried - {*norm_buffers(module)})])
        self._report_the_first_pass()

    @property
    def constants(self) -> dict[str, Tensor]:
        """The frozen weights and persistent buffers that no vector has, and in which sites must therefore agree."""
        unsaved = dict(self._module.named_buffers()).keys() - self._module.state_dict(keep_vars=True).keys()
        others = {*self._restarted, *unsaved, *(each.name for each in self.entries)}
        live = untrained_tensors(self._module)
        return {name: each for name, each in live.items() if name not in others and not name.endswith("num_batches_tracked")}

    # --- values ------------------------------------------------------------------------------------------------------

    def load(self, vector: Tensor) -> None:
        """Loads the ``entries``, and resets the buffers that no vector has. So no client depends on the one before it."""
        self._put(self._restarted | views_of(self.entries, vector))
        self._watches_a_pass = True

    def read(self, dtype: torch.dtype) -> Tensor:
        """Returns the ``entries`` as a vector on the CPU. Floats are the mean over the processes, and integers the leader's."""
        live = self._live()
        parts = [each.encoded(gathered(live[each.name].detach()).cpu(), dtype) for each in self.entries]
        own = torch.cat([torch.zeros(0, dtype=dtype), *parts])
        if self._group.size == 1 or not parts:
            return own
        is_integer = torch.cat([torch.full((each.size,), each.integer is not None) for each in self.entries])
        mean = self._group.sum(own) / self._group.size
        return torch.where(is_integer, self._group.broadcast(own), mean)

    def undoing(self) -> Callable[[], None]:
        """Returns a function that restores the present values, for a pass that is to be repeated."""
        live = untrained_tensors(self._module)
        values = {name: live[name].detach().clone() for name in (*self._restarted, *(each.name for each in self.entries))}
        return lambda: self._put(values)

    @torch.no_grad()
    def _put(self, values: Mapping[str, Tensor]) -> None:
        if not values:
            return
        live = self._live()
        for name, value in values.items():
            as_reals(shard_of(live[name])).copy_(as_reals(shard_of(placed_like(value, live[name]))))

    def _live(self) -> dict[str, Tensor]:
        """Returns the module's untrained tensors as they are now, because a pass may have replaced some."""
        reshard(self._module)
        live = untrained_tensors(self._module)
        for each in self.entries:
            now = live.get(each.name)
            if now is None or shape_as_reals(now) != each.shape or is_averaged(now) == (each.integer is not None):
                raise UserError(f"{each.name} has changed its shape or its kind of dtype, so a federated run cannot carry it: "
                                "let it keep both, or make it a plain attribute if it is a cache")  # fmt: skip
        return live

    # --- changes that are not carried --------------------------------------------------------------------------------

    def _watched(self) -> dict[str, Tensor]:
        """Returns the tensors that should not change. A view of a trained parameter follows that, and needs no care."""
        known = {*self._restarted, *self._reported, *(each.name for each in self.entries)}
        trained = {shard_of(each).data_ptr() for each in self._trained.values() if is_plain(each)} - {0}
        others = {name: each for name, each in untrained_tensors(self._module).items() if name not in known}
        others = {name: each for name, each in others.items() if name not in self._trained and not nn.parameter.is_lazy(each)}
        return {name: each for name, each in others.items() if not is_plain(each) or shard_of(each).data_ptr() not in trained}

    def check(self) -> None:
        """Refuses the tensors that have begun to change since the trial pass."""
        reshard(self._module)
        now = self._checksums.marks(self._watched())
        changed = changed_in_any_process(self._marks, now, self._group)
        unsaved = unsaved_buffers(self._module)
        moved = [name for name in changed if name not in unsaved and now[name].shape == self._marks[name].shape]
        self._refuse_uncarried(moved)
        self._warn_of_caches([*(name for name in changed if name not in moved), *sorted(now.keys() - self._marks.keys())])
        parameters = self._module.named_parameters()
        if unfrozen := [name for name, each in parameters if each.requires_grad and name not in self._trained]:
            raise UserError(f"{listed(unfrozen)} began to require gradients, and a run trains only what did so at its start: "
                            "unfreeze such parameters before the run, or make one run for each stage")  # fmt: skip

    @contextmanager
    def watching_a_pass(self) -> Iterator[None]:
        """Context of a forward pass. In a round's first one, it notices writes to trained parameters, which no step knows of."""
        if not self._watches_a_pass:
            yield
            return
        self._watches_a_pass = False
        before = self._checksums.marks(self._trained)
        yield
        written = [name for name, mark in self._checksums.marks(self._trained).items() if mark != before[name]]
        if self._is_private:
            self._refuse_leaks(written)
        self._warn(written, "a forward pass writes {names}, and the next step undoes that, because only gradients move trained "
                            "parameters in a federated run: compute with a changed copy instead")  # fmt: skip

    def _refuse_leaks(self, names: Sequence[str]) -> None:
        if names:
            raise UserError(f"federate(privacy=...): training changes {listed(names)} outside the noisy steps, which no budget "
                            "covers: keep such tensors constant during the run, or leave out privacy=")  # fmt: skip

    def _report_the_first_pass(self) -> None:
        found = self.found
        carried = {each.name for each in self.entries}
        lasting = [name for name in found.lasting if name in carried or name in found.written]
        if lasting and self._group.is_leader:
            logger.info(f"note: the model begins with what a first, trial pass has written into {listed(lasting)}")
        if self._is_shared:
            own = [each.name for each in self.layout.personal if each.name in lasting]
            self._warn(own, "all simulated sites begin with the first site's {names}, where a real site has its own")
        counters = norm_counters(self._module)
        restarted = [name for name in self._restarted if name not in counters]
        self._warn(restarted, f"each round resets {{names}}. To merge them in a new run, {NAME_THEM}")
        self._refuse_uncarried([name for name in found.frozen if name not in carried])
        self._warn_of_caches([name for name in found.caches if name not in carried])

    def _refuse_uncarried(self, names: Sequence[str]) -> None:
        """A run of 0.3.0 goes on as it has begun."""
        if self._is_private:
            self._refuse_leaks(names)
        problem = "training changes {names}, which this run neither merges nor saves"
        if names and not self._merges_only_statistics:
            raise UserError(f"{problem.format(names=listed(names))}: {NAME_THEM}. That needs a new run, whose "
                            "training.initial_weights may be this one's model")  # fmt: skip
        self._warn(names, f"{problem}. For a new run, {NAME_THEM}")

    def _warn_of_caches(self, names: Sequence[str]) -> None:
        where = "the simulated sites share it" if self._is_shared else "it stays at this site"
        budget = ", outside the privacy budget" if self._is_private else ""
        self._warn(names, f"a pass has changed {{names}}, which counts as a cache: {where}{budget}, and is not saved. If it is "
                          f"part of the model, give it a fixed shape, and {NAME_THEM}")  # fmt: skip

    def _warn(self, names: Sequence[str], message: str) -> None:
        """Warns once for each tensor. The ``message`` has a place for the ``names``."""
        new = [name for name in names if name not in self._reported]
        self._reported.update(new)
        if new and self._group.is_leader:
            logger.warning(message.format(names=listed(new)))
