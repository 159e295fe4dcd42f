"""The weights of a whole model under a strategy that needs them as one vector: rounds, the delay, ``auto``, or a user's own.

:class:`WeightsInVector` keeps that vector consistent with a script that

- loads weights (``loading.py``, ``state_dicts.py``), copies them (``copies.py``) or clamps them (``constraints.py``);
- trains more of them, after it has unfrozen a layer, or added an adapter or a parameter group;
- ends on one worker before the others. In the roll calls of ``driver/roll_call.py``, each worker says whether it goes on, and
  which weights it has last loaded.

Elastic runs have a subclass.
"""

import sys
from collections.abc import Callable, Collection, Iterator, Mapping
from contextlib import AbstractContextManager, contextmanager, nullcontext
from functools import partial
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn.parallel import DistributedDataParallel

from disttrain.core.formatting import readable_bytes
from disttrain.core.hashes import checksum
from disttrain.core.log import logger
from disttrain.core.parameters import Layout, ParameterVector
from disttrain.core.shared_memory import held_elsewhere
from disttrain.core.wrapping import replaced
from disttrain.driver.model_state.constraints import Constraints, block_sums, write_lifetime_steps
from disttrain.driver.model_state.copies import OptimizerCopies, merge_copies
from disttrain.driver.model_state.loading import LoadWatch, Overwrites, Written, sampled_indices, written_result
from disttrain.driver.model_state.state_dicts import keep_writes
from disttrain.driver.model_state.weights import ModelWeights, Overwrite
from disttrain.driver.model_state.whole import WholeWeights
from disttrain.driver.roll_call import RollCall
from disttrain.strategies.base import Strategy, buffer_policy
from disttrain.strategies.roles import ForwardOnly, rounds_of, send_all_late_gradients
from disttrain.worlds.drift import STEPS_BETWEEN, Drift, samples_of
from disttrain.worlds.same_start import logs_for_host, make_equal
from disttrain.worlds.world import CPU, World

HELD = (
    "note: other tensors share the memory of {name}{others}, as those of a kept state_dict() do. So that they follow training, "
    "these weights stay where they are, and the strategy keeps a copy of {size}. To save that, delete those tensors first"
)


class WeightsInVector(WholeWeights):
    """Moves the trained parameters of ``module`` into a ``vector``, and begins ``strategy`` with that.

    Most parameters become views of ``vector.x``. The others, such as 16-bit ones beside float32, are copied: ``vector.read()``
    into it, ``write()`` out of it, and ``live()`` does both. ``vector.rounded`` has the narrower ones, and their rounding errors.

    Three objects detect the script's writes: ``_loads`` sees ``load_state_dict``, ``_overwrites`` a load by ``copy_``, and
    ``_constraints`` any change, such as a clamp. A strategy has ``one_result`` if its workers keep a common model during the run.
    """

    vector: ParameterVector

    may_end_without_exchanges = False
    """Whether the worker can leave a run that goes on. Loaded weights must then be noticed in any loop."""

    def __init__(
        self, module: nn.Module, strategy: Strategy, world: World, seed: int = 0, ddp: DistributedDataParallel | None = None
    ) -> None:
        self._optimizers = []
        self._members = []
        super().__init__(module, strategy, world, seed, ddp)
        self._roll_call: RollCall | None = None
        self.watches_for_writes = False  # only a user's script writes weights, and our own loop never does
        self._constraints = Constraints(strategy)
        self._step = 0
        self._next_search = 0  # the first step in which _search_for_a_fault() looks again
        # Before the first step, any write counts as a load. A newcomer joins a run that has begun.
        self._is_at_the_start = self._has_rounds and not self.world.is_newcomer
        self._watch_the_vector()
        self.undo.enter_context(replaced(strategy.context, "before_undoing_drift", self._search_for_a_fault))
        self._announce_copies()

    def _lay_out(self, parameters: Mapping[str, nn.Parameter]) -> tuple[Tensor, Layout]:
        """Builds the vector. Weights whose memory the script holds elsewhere stay in it, so that those tensors follow them."""
        earlier = getattr(self, "vector", None)
        staying = held_elsewhere(parameters, () if earlier is None else earlier.memory)
        self.vector = ParameterVector(parameters, staying=staying)
        self.permuted = self.vector.permuted
        return self.vector.x, self.vector.layout

    def _describe_the_vector(self, strategy: Strategy) -> None:
        vector = self.vector
        outside = {name: p for name, p in vector.parameters.items() if p.device != vector.x.device}
        strategy.context.parameters_outside_vector = outside | vector.exact_copies

    def _announce_copies(self) -> None:
        held = self.vector.staying
        if held and self.world.has_others and logs_for_host(self.world):
            others = f" and {len(held) - 1} more" if len(held) > 1 else ""
            size = readable_bytes(sum(self.parameters[name].nbytes for name in held))
            logger.info(HELD.format(name=held[0], others=others, size=size))

    def serve_a_script(self, also_exchanges: Callable[[int], bool]) -> bool:
        """Turns on the detection of writes. If workers train apart, it also adds a roll call to each later exchange."""
        self.watches_for_writes = self._has_rounds
        if self._trains_apart:
            send = partial(send_all_late_gradients, self.strategy)
            self._roll_call = RollCall(self.world, compares=self.strategy.one_result, before_waiting=send)
            self._also_exchanges = also_exchanges
        return self._roll_call is not None

    def close(self) -> ModelWeights:
        super().close()
        self._loads.close()
        self.vector.release()
        return ModelWeights(self.module, self.strategy)

    @property
    def _has_rounds(self) -> bool:
        return self.strategy.lockstep and not self.strategy.replicated

    @property
    def _trains_apart(self) -> bool:
        """Whether workers have different weights during the run, and exchange them."""
        return self._has_rounds and self.world.size > 1

    def _watch(self) -> None:
        super()._watch()
        self._loads.close()
        self._watch_the_vector()

    def _watch_the_vector(self) -> None:
        """Sets up the detection of loads, writes and copies for the present vector."""
        self._loads: LoadWatch = LoadWatch(self.module, self.vector, self._before_load)
        self._overwrites = _overwrites_of(self.vector)
        self._first_fingerprint = self._fingerprint() if self._is_at_the_start else None
        self._copies = OptimizerCopies([] if self.strategy.replicated else self._members, self.vector)

    def live(self) -> AbstractContextManager[None]:
        return self.vector.live()

    def _memory(self) -> list[Tensor]:
        return [self.vector.x]

    def undo_conversions(self) -> None:
        self.vector.undo_conversions()

    def make_contiguous(self) -> None:
        self.vector.make_contiguous()

    # --- a step --------------------------------------------------------------------------------------------------------------

    def loss_at_the_vector(self, closure: Callable[[], Tensor]) -> Tensor:
        self.vector.write()
        return closure()

    def _call_the_strategy(self, step: int) -> bool:
        """Makes a roll call if one is due. Then calls the strategy's ``before_step``, and returns its result."""
        self._step = step
        self._is_at_the_start = False
        self._loads.state_dicts.forget_writes()
        if self.strategy.replicated:
            self._overwrites.last_sample = None  # these steps take no new sample, so that of a restore would show them as a load
            return self.strategy.before_step()
        is_due = self._roll_call is not None and (self.strategy.exchange_due or self._also_exchanges(step))
        with self.vector.live(), self._copies.following():
            self._constraints.before_step()
            self._overwrites.before_step(write_lifetime_steps(self.strategy))
            if self._roll_call is not None and is_due:
                have_loaded_different_weights = self._roll_call.go_on(step)
                if have_loaded_different_weights:
                    self._average_loaded_weights()
            return self.strategy.before_step()

    def after_step(self, step: int, advance: Callable[[], None]) -> None:
        with self._moving():
            advance()

    def overwriting(self) -> AbstractContextManager[None]:
        return self._moving(ends_a_step=False)

    @contextmanager
    def _moving(self, ends_a_step: bool = True) -> Iterator[None]:
        """Context in which the strategy may change its vector. The parameters and their copies follow.

        At the end of a step, a strategy that averages gradients leaves the vector alone, so nothing is copied for it.
        """
        self.vector.restore_memory(self.permuted.values())  # the optimizers of bitsandbytes give them contiguous memory
        self._loads.state_dicts.forget_writes()
        if self.strategy.replicated:
            may_change_vector = isinstance(self.strategy, ForwardOnly) or not ends_a_step
            with self.vector.live() if may_change_vector else nullcontext():
                yield
            return
        with self.vector.live(), self._copies.following():
            yield
        self.mark_baseline()

    def _search_for_a_fault(self) -> None:
        """Warns once if replicas differ by more than rounding. A strategy calls it before it makes them equal again.

        Replicas on unlike processors differ all the time, so a search that finds nothing pauses for ``STEPS_BETWEEN`` steps.
        """
        if self._step < self._next_search:
            return
        named = self.parameters
        when = f"after {self._step} steps"
        has_warned = Drift(self.strategy.world, named).warn_of_a_fault(when, named, samples_of(named), self.optimizer)
        self._next_search = sys.maxsize if has_warned else self._step + STEPS_BETWEEN

    def mark_baseline(self) -> None:
        """Notes the present weights as the strategy's own. Any later difference is a write by the script."""
        self._loads.forget()
        if self._is_at_the_start:
            self._first_fingerprint = self._fingerprint()
        if self.watches_for_writes:
            self._constraints.after_step()
        if self.watches_for_writes or self.may_end_without_exchanges:
            self._overwrites.after_a_move()

    @contextmanager
    def holding(self, parameters: Tensor) -> Iterator[None]:
        self._loads.state_dicts.forget_writes()
        self.vector.read()
        own = self.vector.x.to(CPU, copy=True)
        rounded = [tensor.to(CPU, copy=True) for tensor in self.vector.rounded]
        with self.vector.live():
            self.vector.x.copy_(parameters)
        shown_fingerprint = self._fingerprint()
        try:
            with self._copies.equal_to_the_weights():
                yield
        finally:
            was_loaded = self._take_loads()
            if not was_loaded:
                self.vector.read()
                was_written = not torch.equal(shown_fingerprint, self._fingerprint())
                if was_written:
                    for param in self.vector.layout.params:
                        keep_writes(param.flat(own), param.flat(parameters).to(own), param.flat(self.vector.x).cpu())
                self.vector.x.copy_(own)
                self.vector.write()
                if not was_written:
                    for tensor, values in zip(self.vector.rounded, rounded, strict=True):
                        tensor.copy_(values)

    def exporting(self) -> AbstractContextManager[None]:
        return self._loads.state_dicts.of_temporary_weights()

    def renew_copies(self) -> None:
        self._copies.renew()

    def saving(self) -> AbstractContextManager[None]:
        return self._loads.state_dicts.for_a_file()

    # --- weights that the script loads ---------------------------------------------------------------------------------------

    def restore_memory(self, has_ended: bool = False) -> None:
        self._take_loads(has_ended)

    def _take_loads(self, has_ended: bool = False) -> bool:
        """Moves parameters that were given other memory back into the vector, and restarts the strategy from loaded weights.

        Returns whether weights were loaded. ``has_ended`` says that the loop has made its last step.
        """
        self.vector.restore_memory()
        if self._was_loaded_in_place(has_ended):
            self._loads.count_as_a_load()
        if not self._loads.take_load():
            return False
        self._overwrites.last_sample = None  # drops its sample of the old weights, or it would report this load again
        if self._is_at_the_start:
            self._first_fingerprint = self._fingerprint()
        self.restart_from_loaded_weights(self._step)
        return True

    def restart_from_loaded_weights(self, steps_made: int) -> None:
        """Makes the weights that a script has loaded the strategy's new start."""
        self.strategy.restart(self.vector.x[:1])
        if self._roll_call is not None:  # the next roll call shows whether all workers have loaded the same in the same step
            self._roll_call.origin = checksum(self.vector.x) + steps_made

    def _was_loaded_in_place(self, has_ended: bool) -> bool:
        """Returns whether the script has overwritten weights, as by ``copy_``, before the first step or after the last."""
        if not (has_ended or self._is_at_the_start):
            return False
        self.vector.read()
        if self._is_at_the_start and self._first_fingerprint is not None:
            return not torch.equal(self._first_fingerprint, self._fingerprint())
        groups = [group for optimizer in self._optimizers for group in optimizer.param_groups]
        is_evaluating = any(group.get("train_mode") is False for group in groups)  # a schedule-free optimizer's eval() writes
        return not is_evaluating and self._overwrites.is_a_load()

    def _fingerprint(self) -> Tensor:
        """Returns bytes that change with the vector. Its block sums alone would miss swapped entries."""
        parts = (block_sums(self.vector.x), self._overwrites.sample())
        return torch.cat([part.flatten().view(torch.uint8) for part in parts])

    def _before_load(self) -> None:
        """Runs before ``load_state_dict`` writes, and waits for exchanges that may still be reading the parameters."""
        if not self.strategy.one_result:  # a user's strategy may have lent the parameters themselves to an exchange
            self.strategy.settle()

    def _average_loaded_weights(self) -> None:
        """Gives workers that have loaded different weights one common model again. Each keeps what it has learned since."""
        if logs_for_host(self.world):
            logger.warning("the workers have not all loaded the same weights in the same step: they go on from the mean")
        own = self.strategy.evaluation().to(self.vector.x.device)
        common = own.clone()
        make_equal({"weights": common}, self.world, average=True, what="weights")
        self.vector.x.add_(common - own)
        self.strategy.restart(common)

    # --- more parameters -----------------------------------------------------------------------------------------------------

    def before_widening(self, step: int) -> None:
        """Merges the workers' models."""
        if self._roll_call is not None:
            self._roll_call.widen(step)
        if self._trains_apart:
            self._finish_the_strategy()

    def _add_parameters(self, new: Collection[str]) -> None:
        super()._add_parameters(new)
        self._constraints = Constraints(self.strategy)

    # --- the end -------------------------------------------------------------------------------------------------------------

    def catch_up(self, steps: Callable[[], int], skip_step: Callable[[], None]) -> None:
        if self._roll_call is not None:
            self._roll_call.catch_up(steps, skip_step)

    @torch.no_grad()
    def merge(self, catch_up: Callable[[], None], overwrite_weights: Overwrite) -> None:
        """Gives the parameters and their copies the result, after ``catch_up`` has waited for workers that still train."""
        if self._roll_call is None:
            self._finish_the_strategy()
            if self.watches_for_writes:
                self.merge_copies(self.world)
            return
        self.vector.read()
        written = Written.NOTHING
        if self._constraints.written_since_the_step():
            written = Written.IN_PLACE
        if self._loads.loaded:
            written = Written.LOADED
        if written is Written.IN_PLACE:
            self.vector.drop_remainders()
        # Catching up makes empty steps, whose exchanges would change what the script has written.
        own = self.vector.x if written is Written.NOTHING else self.vector.x.clone()
        catch_up()
        result = written_result(self.world, written, own)  # None unless what the script has written is to be the result
        if result is None:
            self._finish_the_strategy()
            result = self.vector.x
        self._go_on_from(result)

    def merge_in_a_step(self, overwrite_weights: Overwrite) -> None:
        self._finish_the_strategy()
        self._go_on_from(self.vector.x)

    def _go_on_from(self, result: Tensor) -> None:
        with self._moving():
            self.strategy.restart(result)  # nothing stays in flight, and the strategy exports the result from now on
            self.vector.x.copy_(result)
        if rounds_of(self.strategy).ends_merged:
            self.merge_copies(self.world)

    @torch.no_grad()
    def _finish_the_strategy(self) -> None:
        """Finishes the strategy's exchanges, and writes its result into the parameters. All workers must call it."""
        with self._moving(ends_a_step=False):
            if self._roll_call is not None and self._roll_call.origins_differ():
                self._average_loaded_weights()
            result = self._constraints.finish() if self.watches_for_writes else self.strategy.finish()
            if result.data_ptr() != self.vector.x.data_ptr():
                self.vector.x.copy_(result)

    @torch.no_grad()
    def merge_copies(self, world: World, average: bool = True) -> None:
        frozen = {name: p for name, p in self._named().items() if id(p) not in self._trained_ids}
        merge_copies(self.module, self._copies, frozen, world, buffer_policy(self.strategy) == "average", average)

    # --- checkpoints ---------------------------------------------------------------------------------------------------------

    def state(self) -> dict[str, Any]:
        """Adds what 16-bit parameters have rounded off."""
        return super().state() | {"rounded": self.vector.rounded}

    def load_vector(self, parameters: Tensor) -> None:
        with self.live():
            self.vector.x.copy_(parameters)

    def restore(self, saved: dict[str, Any]) -> None:
        """Restores the rounding errors of a saved :meth:`state`. The restored weights do not count as a load by the script."""
        self.vector.restore_memory()
        rounded = saved.get("rounded", [])
        # Release 0.3.0 could have a complex vector, and saved entries for it that do not fit today's real one.
        if not any(values.is_complex() for values in rounded):
            for live, values in zip(self.vector.rounded, rounded, strict=True):
                live.copy_(values)
        self.vector.read()
        self._is_at_the_start = False
        self.mark_baseline()
        if self._roll_call is not None and self.strategy.one_result:  # the workers may have saved different loaded weights
            self._roll_call.origin = checksum(self.strategy.evaluation())


def _overwrites_of(vector: ParameterVector) -> Overwrites:
    """Returns a detector of overwritten parameters that samples all of them by one indexing of the vector."""
    params = vector.layout.params
    x = vector.x
    numbers, indices = sampled_indices([param.numel for param in params])
    offsets = torch.tensor([params[number].offset for number in numbers], dtype=torch.int64, device="cpu")
    index = (indices + offsets[:, None]).to(x.device)
    return Overwrites(lambda: x[0][index])
