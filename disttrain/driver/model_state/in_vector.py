"""Keeps a strategy's vector consistent with a script that does more to its weights than step the optimizer.

The *vector* is the flat tensor ``[1, d]`` in which a strategy sees all trained parameters. The driver (``driver/stepping.py``)
calls :class:`TrainedWeights` around each step, and at the end. That class steps in when a user's script

- loads weights (``loading.py``, ``state_dicts.py``), copies them (``copies.py``) or clamps them (``constraints.py``);
- trains more of them, after it has unfrozen a layer, or added an adapter or a parameter group;
- ends on one worker before the others. A *roll call* (``driver/roll_call.py``) is a small exchange in which each worker says
  whether it goes on, and which weights it has last loaded.

A strategy is *replicated* if all workers have equal weights after every step. With *rounds*, they train apart between exchanges.

The helpers at the top find the trained parameters, and warn if they have only 16 bits. Elastic runs have a subclass.
"""

from collections.abc import Callable, Collection, Iterable, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from functools import partial
from operator import is_
from typing import Any

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from disttrain.core.admission import admit_more
from disttrain.core.consensus import is_averaged
from disttrain.core.errors import UserError
from disttrain.core.hashes import checksum
from disttrain.core.log import logger
from disttrain.core.parameters import ParameterVector
from disttrain.driver.model_state.constraints import Constraints, block_sums, write_lifetime_steps
from disttrain.driver.model_state.copies import OptimizerCopies, differing_average, merge_average, merge_common
from disttrain.driver.model_state.fused_strides import match_strides
from disttrain.driver.model_state.loading import LoadWatch, Overwrites, Written, sampled_places, written_result
from disttrain.driver.model_state.state_dicts import keep_writes
from disttrain.driver.roll_call import RollCall
from disttrain.optim.several import members_of
from disttrain.strategies.base import Strategy, buffer_policy
from disttrain.strategies.roles import ForwardOnly, rounds_of, send_all_late_gradients
from disttrain.worlds.same_start import logs_for_host, make_equal
from disttrain.worlds.world import CPU, World


def named_parameters(module: nn.Module, optimizer: Optimizer | None = None) -> dict[str, nn.Parameter]:
    """Returns the module's parameters, and then those that only the optimizer holds, named by their places in it."""
    named = dict(module.named_parameters())
    if optimizer is None:
        return named
    inside = {id(parameter) for parameter in named.values()}
    for number, group in enumerate(optimizer.param_groups):
        named |= {f"optimizer.{number}.{place}": p for place, p in enumerate(group["params"]) if id(p) not in inside}
    return named


def is_trained(parameter: Tensor) -> bool:
    """Returns whether an optimizer would move a parameter. A script may hand it gradients that backward has not computed."""
    return parameter.requires_grad or parameter.grad is not None


class ExtraParameters:
    """Finds the parameters of an optimizer that are not among the ``known`` ones. The check is cheap enough for every step."""

    def __init__(self, optimizer: Optimizer, known: Iterable[Tensor]) -> None:
        self._optimizer = optimizer
        self._known = {id(parameter): parameter for parameter in known}
        self._held: list[nn.Parameter] = []
        self._others: list[nn.Parameter] = []

    def trained(self) -> list[nn.Parameter]:
        held = [parameter for group in self._optimizer.param_groups for parameter in group["params"]]
        if len(held) != len(self._held) or not all(map(is_, held, self._held)):  # a new head may take the old one's place
            self._held = held
            self._others = [parameter for parameter in held if id(parameter) not in self._known]
        return [parameter for parameter in self._others if is_trained(parameter)]


def add_groups(optimizer: Optimizer, groups: list[list[str]], named: dict[str, nn.Parameter]) -> None:
    """Adds the parameter groups of a saved optimizer that ``optimizer`` lacks. ``groups`` lists their parameters by name."""
    has_names = "param_names" in optimizer.param_groups[0]
    for names in groups[len(optimizer.param_groups) :]:
        optimizer.add_param_group({"params": [(name, named[name]) if has_names else named[name] for name in names]})


def in_16_bits(parameters: Iterable[Tensor]) -> list[Tensor]:
    return [parameter for parameter in parameters if parameter.dtype in (torch.bfloat16, torch.float16)]


def is_quantized(module: nn.Module) -> bool:
    """Returns whether bitsandbytes has quantized any parameter, to 4 bits (``quant_state``) or to 8 (``SCB``)."""
    return any(hasattr(parameter, "quant_state") or hasattr(parameter, "SCB") for parameter in module.parameters())


def rounding_warning(parameters: Collection[Tensor], has_quantized_base: bool = False) -> str:
    """Returns a warning that parameters in 16 bits lose small updates; empty if there are no such parameters."""
    short = in_16_bits(parameters)
    if not short:
        return ""
    coarsest = max({parameter.dtype for parameter in short}, key=lambda dtype: torch.finfo(dtype).eps)
    kind = str(coarsest).removeprefix("torch.")
    numel = sum(parameter.numel() for parameter in short)
    total = sum(parameter.numel() for parameter in parameters)
    fix = "Load what is trained in float32, and compute in 16 bits by autocast (in a Trainer: bf16=True)"
    if has_quantized_base:
        fix = ("TRL casts the adapters of a quantized base so. To undo that before train(), set p.data = p.data.float() for "
                "each p of trainer.model.parameters() that requires gradients")  # fmt: skip
    return (
        f"{numel:,} of {total:,} trained weights are {kind}, and 16-bit weights lose small updates: "
        f"a step below about 1/{round(2 / torch.finfo(coarsest).eps)} of a weight is rounded away. {fix}"
    )


LOADED_IN_THE_MIDDLE = (
    "weights were loaded in the middle of an elastic run, whose other workers would not have them: "
    "load them before attach() or prepare(), or after the last step"
)
NO_MORE_PARAMETERS = "an elastic run cannot train more parameters later: let all of them require gradients from the start"


class TrainedWeights:
    """The trained parameters of ``module``, in the ``vector`` with which ``strategy`` has begun.

    Most parameters are views of ``vector.x``. The others, such as 16-bit ones beside float32, are copied: ``vector.read()`` into
    it, ``write()`` out of it, and ``live()`` does both. ``vector.rounded`` has the narrower ones, and their rounding errors.

    Three objects detect the script's writes: ``_loads`` sees ``load_state_dict``, ``_overwrites`` a load by ``copy_``, and
    ``_constraints`` any change, such as a clamp. A strategy has ``one_result`` if its workers keep a common model during the run.

    Attributes:
        ignored: the parameters that DDP was told to ignore. They stay each worker's own.
    """

    def __init__(self, module: nn.Module, strategy: Strategy, vector: ParameterVector, ignored: Collection[str]) -> None:
        self.ignored = [parameter for name, parameter in module.named_parameters() if name in ignored]
        self._module = module
        self._strategy = strategy
        self._world = strategy.world.side
        self._optimizers: list[Optimizer] = []  # the one that steps, then its wrappers
        self._num_initial_parameters = len(vector.parameters)
        self._roll_call: RollCall | None = None
        self._watches_for_writes = False  # only a user's script writes weights, and our own loop never does
        self._constraints = Constraints(strategy)
        self._step = 0
        # Before the first step, any write counts as a load. A newcomer joins a run that has begun.
        self._is_at_the_start = self._has_rounds and not self._world.is_newcomer
        self._watch(vector)

    def follow(self, optimizer: Optimizer, wrappers: Collection[Optimizer]) -> None:
        """Begins to watch the ``optimizer`` and its ``wrappers`` for new parameters, and for copies of the weights."""
        self._optimizers = [optimizer, *wrappers]
        self._loads.close()
        self._watch(self.vector)

    def start_roll_calls(self, also_exchanges: Callable[[int], bool]) -> bool:
        """Adds a roll call to each later exchange, if workers train apart between exchanges. Returns whether it has.

        Only a user's script needs this, so it also turns on the detection of writes. ``also_exchanges`` returns for a step
        whether anything besides the strategy exchanges in it.
        """
        self._watches_for_writes = self._has_rounds
        if self._trains_apart:
            send = partial(send_all_late_gradients, self._strategy)
            self._roll_call = RollCall(self._world, compares=self._strategy.one_result, before_waiting=send)
            self._also_exchanges = also_exchanges
        return self._roll_call is not None

    def close(self) -> None:
        self._loads.close()
        self.vector.release()

    @property
    def _has_rounds(self) -> bool:
        return self._strategy.lockstep and not self._strategy.replicated

    @property
    def _trains_apart(self) -> bool:
        """Whether workers have different weights during the run, and exchange them."""
        return self._has_rounds and self._world.size > 1

    def _watch(self, vector: ParameterVector) -> None:
        """Takes ``vector`` as the present one, and sets up the detection of loads, writes, copies and new parameters for it."""
        self.vector = vector
        self._in_vector = {id(parameter) for parameter in vector.parameters.values()}
        self._loads = LoadWatch(self._module, vector, self._before_load)
        self._overwrites = _overwrites_of(vector)
        self._first_fingerprint = self._fingerprint() if self._is_at_the_start else None
        self._members = [member for optimizer in self._optimizers for member in members_of(optimizer)]
        self._copies = OptimizerCopies([] if self._strategy.replicated else self._members, vector)
        self._extra_parameters: ExtraParameters | None = None
        if self._optimizers:
            self._extra_parameters = ExtraParameters(self._optimizers[0], [*vector.parameters.values(), *self.ignored])

    # --- a step --------------------------------------------------------------------------------------------------------------

    def before_step(self, step: int) -> bool:
        """Makes a roll call if one is due. Then calls the strategy's ``before_step``, and returns its result."""
        self._step = step
        self._is_at_the_start = False
        self._loads.state_dicts.before_a_move(is_a_step=True)
        match_strides(self._members, self.vector.permuted.values())
        if self._strategy.replicated:
            return self._strategy.before_step()
        is_due = self._roll_call is not None and (self._strategy.exchange_due or self._also_exchanges(step))
        with self.vector.live(), self._copies.following():
            self._constraints.before_step()
            self._overwrites.before_step(write_lifetime_steps(self._strategy))
            if self._roll_call is not None and is_due:
                have_loaded_different_weights = self._roll_call.go_on(step)
                if have_loaded_different_weights:
                    self._average_loaded_weights()
            return self._strategy.before_step()

    @contextmanager
    def moving(self, ends_a_step: bool = True) -> Iterator[None]:
        """Context in which the strategy may change its vector. The parameters and their copies follow.

        At the end of a step, a strategy that averages gradients leaves the vector alone, so nothing is copied for it.
        """
        self.vector.reclaim(self.vector.permuted.values())  # the optimizers of bitsandbytes give them contiguous memory
        self._loads.state_dicts.before_a_move()
        if self._strategy.replicated:
            may_change_vector = isinstance(self._strategy, ForwardOnly) or not ends_a_step
            with self.vector.live() if may_change_vector else nullcontext():
                yield
            return
        with self.vector.live(), self._copies.following():
            yield
        self._mark_baseline()

    def _mark_baseline(self) -> None:
        """Notes the present weights as the strategy's own. Any later difference is a write by the script."""
        self._loads.forget()
        if self._is_at_the_start:
            self._first_fingerprint = self._fingerprint()
        if self._watches_for_writes:
            self._constraints.after_step()
            self._overwrites.after_a_move()

    @contextmanager
    def holding(self, parameters: Tensor) -> Iterator[None]:
        """Context in which the module holds other ``parameters [1, d]``. What the script writes or loads inside it stays."""
        self._loads.state_dicts.before_a_move()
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
            was_loaded = self.reclaim()
            if not was_loaded:
                self.vector.read()
                was_written = not torch.equal(shown_fingerprint, self._fingerprint())
                if was_written:
                    for unit in self.vector.layout.units:
                        keep_writes(unit.flat(own), unit.flat(parameters).to(own), unit.flat(self.vector.x).cpu())
                self.vector.x.copy_(own)
                self.vector.write()
                if not was_written:
                    for tensor, values in zip(self.vector.rounded, rounded, strict=True):
                        tensor.copy_(values)

    def exporting(self) -> AbstractContextManager[None]:
        """Context inside :meth:`holding`, in which a ``state_dict()`` keeps the held weights after the module's own are back."""
        return self._loads.state_dicts.of_temporary_weights()

    def renew_copies(self) -> None:
        self._copies.renew()

    def saving(self) -> AbstractContextManager[None]:
        return self._loads.state_dicts.for_a_file()

    # --- weights that the script loads ---------------------------------------------------------------------------------------

    def reclaim(self, has_ended: bool = False) -> bool:
        """Moves parameters that were given other memory back into the vector, and restarts the strategy from loaded weights.

        Returns whether weights were loaded. ``has_ended`` says that the loop has made its last step.
        """
        self.vector.reclaim()
        self._loads.state_dicts.take_late_writes()
        if self._was_loaded_in_place(has_ended):
            self._loads.count_as_a_load()
        if not self._loads.take_load():
            return False
        self._overwrites.own = None  # drops its sample of the old weights, or it would report this load again
        if self._is_at_the_start:
            self._first_fingerprint = self._fingerprint()
        self._restart_from_loaded_weights()
        return True

    def _restart_from_loaded_weights(self) -> None:
        self._strategy.restart(self.vector.x[:1])
        if self._roll_call is not None:  # the next roll call shows whether all workers have loaded the same in the same step
            self._roll_call.origin = checksum(self.vector.x) + self._step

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
        """Returns bytes that change with the vector. Its block sums alone would miss entries that have swapped places."""
        parts = (block_sums(self.vector.x), self._overwrites.sample())
        return torch.cat([part.flatten().view(torch.uint8) for part in parts])

    def _before_load(self) -> None:
        """Runs before ``load_state_dict`` writes, and waits for exchanges that may still be reading the parameters."""
        if not self._strategy.one_result:  # a user's strategy may have lent the parameters themselves to an exchange
            self._strategy.settle()

    def _average_loaded_weights(self) -> None:
        """Gives workers that have loaded different weights one common model again. Each keeps what it has learned since."""
        if logs_for_host(self._world):
            logger.warning("the workers have not all loaded the same weights in the same step: they go on from the mean")
        own = self._strategy.evaluation().to(self.vector.x.device)
        common = own.clone()
        make_equal({"weights": common}, self._world, average=True, what="weights")
        self.vector.x.add_(common - own)
        self._strategy.restart(common)

    # --- more parameters -----------------------------------------------------------------------------------------------------

    def widen_if_needed(self, step: int) -> bool:
        """Lays the vector out anew if the optimizer trains parameters that the vector lacks. Returns whether it has done so."""
        if self._extra_parameters is None or not self._extra_parameters.trained():
            return False
        self._widen(step)
        return True

    def _widen(self, step: int) -> None:
        """Merges the workers' models, and lets the strategy go on with a longer vector. ``step`` is 0 before training."""
        if self._roll_call is not None:
            self._roll_call.widen(step)
        if self._trains_apart:
            self._take_result()
        named = self._named()
        new = {name: p for name, p in named.items() if is_trained(p) and not self._is_in_vector(p)}
        admit_more(self._module, new)
        if self._strategy.lockstep:
            make_equal({name: parameter.detach() for name, parameter in new.items()}, self._world, what="new parameters")
        self._lay_out(new.keys())
        if step and logs_for_host(self._world):
            numel = sum(parameter.numel() for parameter in new.values())
            logger.info(
                "from step %d on, %s more weights are trained and exchanged, first %s", step, f"{numel:,}", next(iter(new))
            )

    def _named(self) -> dict[str, nn.Parameter]:
        """Returns all parameters of module and optimizer by name, frozen ones too, except the ``ignored``."""
        ignored = {id(parameter) for parameter in self.ignored}
        return {name: p for name, p in named_parameters(self._module, self._optimizers[0]).items() if id(p) not in ignored}

    def _is_in_vector(self, parameter: Tensor) -> bool:
        return id(parameter) in self._in_vector

    def _lay_out(self, new: Collection[str]) -> None:
        """Builds a vector with the ``new`` parameters too.

        The order is the module's, so it does not matter when each was added.
        """
        self._loads.close()
        self._watch(ParameterVector({name: p for name, p in self._named().items() if name in new or self._is_in_vector(p)}))
        self._strategy.widen(self.vector.x, self.vector.layout)
        self._strategy.follow(self._optimizers[0])
        self._constraints = Constraints(self._strategy)

    # --- the end -------------------------------------------------------------------------------------------------------------

    def catch_up(self, step: Callable[[], int], skip_step: Callable[[], None]) -> None:
        if self._roll_call is not None:
            self._roll_call.catch_up(step, skip_step)

    @torch.no_grad()
    def merge(self, catch_up: Callable[[], None]) -> None:
        """Gives the parameters and their copies the result, after ``catch_up`` has waited for workers that still train."""
        if self._roll_call is None:
            self._take_result()
            if self._watches_for_writes:
                self.merge_copies(self._world)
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
        result = written_result(self._world, written, own)  # None unless what the script has written is to be the result
        if result is None:
            self._take_result()
            result = self.vector.x
        with self.moving():
            self._strategy.restart(result)  # nothing stays in flight, and the strategy exports the result from now on
            self.vector.x.copy_(result)
        if rounds_of(self._strategy).ends_merged:
            self.merge_copies(self._world)

    @torch.no_grad()
    def _take_result(self) -> None:
        """Finishes the strategy's exchanges, and writes its result into the parameters. All workers must call it."""
        with self.moving(ends_a_step=False):
            if self._roll_call is not None and self._roll_call.origins_differ():
                self._average_loaded_weights()
            result = self._constraints.finish() if self._watches_for_writes else self._strategy.finish()
            if result.data_ptr() != self.vector.x.data_ptr():
                self.vector.x.copy_(result)

    @torch.no_grad()
    def merge_copies(self, world: World, average: bool = True) -> None:
        """Gives the copies of the weights their mean over the workers of ``world``, or else the first worker's values."""
        merge_common({name: copy for name, (_, copy) in self._copies.found().items()}, world, "optimizers' weights", average)
        frozen = {name: p for name, p in self._named().items() if is_averaged(p) and not self._is_in_vector(p)}
        make_equal(frozen, world, average, what="frozen parameters")
        averaged_model = differing_average(self._module, world)
        if averaged_model is not None:
            merge_average(averaged_model, world, average_buffers=buffer_policy(self._strategy) == "average", takes_mean=average)

    # --- checkpoints ---------------------------------------------------------------------------------------------------------

    def state(self, num_first_groups: int) -> dict[str, Any]:
        """Returns the parameters and groups that were added since the start, and what 16-bit parameters have rounded off.

        ``num_first_groups`` is the number of the optimizer's groups at the start.
        """
        state: dict[str, Any] = {"rounded": self.vector.rounded}
        groups = self._optimizers[0].param_groups
        if len(groups) > num_first_groups or len(self.vector.parameters) > self._num_initial_parameters:
            names = {id(p): name for name, p in named_parameters(self._module, self._optimizers[0]).items()}
            state["trained"] = {name: p.requires_grad for name, p in self.vector.parameters.items()}
            state["groups"] = [[names[id(p)] for p in group["params"]] for group in groups]
        return state

    def prepare_restore(self, saved: dict[str, Any]) -> bool:
        """Adds the groups and parameters of a saved :meth:`state`. Returns whether the vector is a new one."""
        if "trained" not in saved:
            return False
        named = self._named()
        num_groups = len(self._optimizers[0].param_groups)
        needed = [*saved["trained"], *(name for names in saved["groups"][num_groups:] for name in names)]
        missing = [name for name in needed if name not in named]
        if missing:
            raise UserError(f"the saved run trained {missing[0]}, which this model does not have: add it before resuming")
        add_groups(self._optimizers[0], saved["groups"], named)
        new = [name for name in saved["trained"] if not self._is_in_vector(named[name])]
        for name in new:
            named[name].requires_grad_(saved["trained"][name])
        if new:
            self._lay_out(new)
        return bool(new)

    def restore(self, saved: dict[str, Any]) -> None:
        """Restores the rounding errors of a saved :meth:`state`. The restored weights do not count as a load by the script."""
        self.vector.reclaim()
        rounded = saved.get("rounded", [])
        # Release 0.3.0 could have a complex vector, and saved entries for it that do not fit today's real one.
        if not any(values.is_complex() for values in rounded):
            for live, values in zip(self.vector.rounded, rounded, strict=True):
                live.copy_(values)
        self.vector.read()
        self._is_at_the_start = False
        self._mark_baseline()
        if self._roll_call is not None and self._strategy.one_result:  # the workers may have saved different loaded weights
            self._roll_call.origin = checksum(self._strategy.evaluation())


def _overwrites_of(vector: ParameterVector) -> Overwrites:
    """Returns a detector of overwritten parameters that samples all of them by one indexing of the vector."""
    units = vector.layout.units
    x = vector.x
    numbers, places = sampled_places([unit.numel for unit in units])
    offsets = torch.tensor([units[number].offset for number in numbers], dtype=torch.int64, device="cpu")
    index = (places + offsets[:, None]).to(x.device)
    return Overwrites(lambda: x[0][index])
