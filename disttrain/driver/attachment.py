"""Attaches a strategy to a module, and does what a loop needs between steps: evaluating, ending, saving and restoring.

The steps themselves are in the base class, in `stepping.py`. ``strategy.x`` is the flat vector ``[1, d]`` of trained parameters.
Under a *replicated* strategy, all workers have the same weights after every step. Under others they train apart between rounds,
and are *merged* at the end. A strategy's ``shared`` state is equal on all workers, and its ``local`` state is each worker's own.
"""

import copy
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext
from types import SimpleNamespace
from typing import Any

import torch
from torch import Tensor, nn
from torch.compiler import disable as uncompiled
from torch.nn.parallel import DistributedDataParallel

from disttrain.core.forwarding import legacy
from disttrain.core.log import logger
from disttrain.core.memory_formats import is_permuted
from disttrain.core.parameters import Layout, ParameterVector
from disttrain.core.tensors import first_difference, unmapped
from disttrain.core.versions import ATTACH_STATE
from disttrain.core.wrapping import UncopiedHook
from disttrain.driver.base import PassesMissing as PassesMissing, StepCounts as StepCounts
from disttrain.driver.ddp.bucket_strides import agree_on_strides
from disttrain.driver.ddp.hook import in_ddp
from disttrain.driver.ddp.join import CatchUpHook
from disttrain.driver.ddp.switches import check_for_gradients, check_own_hook, has_sparse_gradients, own_hook_of
from disttrain.driver.model_state.buffers import settle_buffers
from disttrain.driver.model_state.copies import merge_average
from disttrain.driver.model_state.in_vector import in_16_bits, is_quantized, rounding_warning
from disttrain.driver.optimizers.learning_rates import WARM_UP_STEPS as WARM_UP_STEPS
from disttrain.driver.stepping import Stepping, followed as followed
from disttrain.strategies.anywhere import world_for
from disttrain.strategies.base import Strategy, buffer_policy
from disttrain.strategies.roles import (
    HasArrangement,
    ToleratesLateRounds,
    delays_gradients,
    has_other_groups,
    idle_zeros,
    rounds_of,
    with_expendables,
)
from disttrain.strategies.rounds import InRounds
from disttrain.worlds.lane_rules import tensors_in
from disttrain.worlds.same_start import logs_for_host, sync_initial_state
from disttrain.worlds.stacked_world import StackedWorld
from disttrain.worlds.torch_world import TorchWorld
from disttrain.worlds.world import CPU, World


class Attachment(Stepping):
    """A strategy that is attached to a module, and to the optimizer that :meth:`follow` is given. :func:`attach` makes one.

    The loop's thread calls all methods. This class serves a model that one process holds whole; ``driver/sharded/`` has
    subclasses.

    `base.py` describes the private attributes. ``_weights`` is None for a sharded model, and after :meth:`detach`.

    A checkpoint is restored in this order: :meth:`rearrange` and :meth:`prepare_restore` give the tensors their saved shapes, the
    caller copies the values into them, and :meth:`restore_own` ends the restore.
    """

    uses_ddp = True
    """Whether torch's DDP can carry the gradients of this driver's runs."""
    _has_announced_own_models = False

    def allow_uneven_ends(self, also_exchanges: Callable[[int], bool] = lambda step: False) -> None:
        """Lets workers end after different numbers of steps, and load different weights. All must call it, before training.

        ``also_exchanges`` returns for a step whether the loop itself may start an exchange in it, or wait for the other workers.
        Strategies that average gradients in every step behave as torch's DDP does: they need its ``join()``.
        """

        def exchanges_in(step: int) -> bool:
            return also_exchanges(step) or self.status.exchanges_after(step)

        if self._weights is None:
            return
        has_roll_calls = self._weights.start_roll_calls(exchanges_in)
        if has_roll_calls and self._ddp is not None:
            join_hook = CatchUpHook(self._ddp, self.catch_up, self.strategy.averages_gradients)
            self._ends.callback(join_hook.remove)

    def keep_strides_for_ddp(self) -> None:
        """Undoes a conversion of the model's memory format before the next pass, whose gradients DDP would scramble."""
        weights = self._weights
        ddp = self._ddp
        assert weights is not None
        assert ddp is not None

        def before_forward(*_: Any) -> None:
            if torch.is_grad_enabled():
                weights.vector.undo_conversions()

        self._ends.callback(ddp.register_forward_pre_hook(UncopiedHook(uncompiled(before_forward))).remove)

    # --- evaluating and ending -----------------------------------------------------------------------------------------------

    @property
    def has_all_steps(self) -> bool:
        """Whether the run has made its last step; always False if its length is unknown."""
        return self.counts.steps == self.strategy.context.total_steps

    def exported(self) -> AbstractContextManager[None]:
        """Context in which the module holds the weights that the strategy would export now. It waits for no other worker."""
        self.reclaim(has_ended=self.has_all_steps)
        with self.live():
            parameters = self.strategy.evaluation()
        self._announce_own_models()
        return self._exporting(parameters)

    @contextmanager
    def _exporting(self, parameters: Tensor) -> Iterator[None]:
        with self.holding(parameters), ExitStack() as stack:
            if self._weights is not None:
                stack.enter_context(self._weights.exporting())
            yield

    def _announce_own_models(self) -> None:
        """Announces once that each worker evaluates and saves its own model, if the strategy has no common one during the run."""
        strategy = self.strategy
        world = self.world
        are_apart = world.has_others and not (strategy.replicated or strategy.one_result)  # one_result: they share an anchor
        is_under_way = self._weights is not None and not self.has_all_steps
        if are_apart and is_under_way and not self._has_announced_own_models and logs_for_host(world):
            self._has_announced_own_models = True
            ends_merged = strategy.lockstep and rounds_of(strategy).ends_merged
            result = "the merged result may be better or worse" if ends_merged else "they stay apart"
            strategy.context.notify(
                f"under this strategy, evaluations and checkpoints during the run are of each worker's own model; {result}"
            )

    def holding(self, parameters: Tensor) -> AbstractContextManager[None]:
        """Context in which the module holds ``parameters [1, d]``. Nothing is copied if they are the module's own."""
        if parameters.data_ptr() == self.strategy.x.data_ptr():
            return nullcontext()
        return self._holding_others(parameters)

    def _holding_others(self, parameters: Tensor) -> AbstractContextManager[None]:
        """Does the work of :meth:`holding` for other weights than the module's own. Sharded drivers override it."""
        # After detach(), the module has the result already.
        return nullcontext() if self._weights is None else self._weights.holding(parameters)

    @torch.no_grad()
    def take(self, result: Callable[[], Tensor]) -> None:
        """Calls ``result``, which may change the strategy's state, and overwrites the parameters with the vector it returns."""
        self.reclaim()
        self.status.settle()
        moving = self._moving() if self._weights is None else self._weights.moving(ends_a_step=False)
        with moving:
            parameters = result()
            if parameters.data_ptr() != self.strategy.x.data_ptr():
                self.strategy.x.copy_(parameters)

    def end_with(self, result: Callable[[], Tensor]) -> None:
        """Calls :meth:`take` after the loop's last step. Weights that the script has loaded since that step stay."""
        self.reclaim(has_ended=True)
        self.take(result)

    def copy_of_the_weights(self) -> Tensor:
        """Returns this process's trained weights in the host's memory, for :meth:`put_back`."""
        with self.live():
            return self.strategy.x.to(CPU, copy=True)

    def put_back(self, copy: Tensor) -> None:
        self.take(lambda: copy)

    def catch_up(self, skip_step: Callable[[], None] | None = None) -> None:
        """Takes part in the exchanges of workers that still train, until all have called this. See :meth:`allow_uneven_ends`.

        ``skip_step`` makes a step without gradients. By default, the optimizer does not see it.
        """
        self.reclaim()
        if self._weights is not None:
            self._weights.catch_up(lambda: self.counts.steps, skip_step or self.skip_update)

    def merge(self) -> None:
        """Gives every worker the result: the strategy's, or weights that the script has loaded after its last step.

        Copies of the weights are merged too: in the optimizer's state, in frozen parameters, and torch's ``AveragedModel``.
        """
        self.reclaim(has_ended=True)
        if self._common_steps is not None:
            self._common_steps.before_the_end()
        if self._weights is None:
            self.end_with(self.strategy.finish)
        else:
            self._weights.merge(self.catch_up)
            self.status.settle()

    @torch.no_grad()
    def undo_drift(self) -> None:
        """Gives replicas worker 0's parameters, if they differ. All workers must call it."""
        if self._drift is not None:
            with self.live():
                self._drift.finish(self.strategy.x, self.optimizer)

    def merge_average(self, average: nn.Module) -> None:
        """Makes a copy of the model, such as an average of its weights, equal on all workers. All must call it, at any time."""
        merge_average(average, self.world, buffer_policy(self.strategy) == "average")

    def merge_copies(self, world: World, average: bool = True) -> None:
        """Merges the copies of the weights over ``world``, for a loop that has not called :meth:`allow_uneven_ends`."""
        if self._weights is not None:
            self._weights.merge_copies(world, average)

    def detach(self) -> nn.Module:
        """Removes all hooks from model and optimizer. Returns the user's module, whose parameters have their own memory again."""
        self._ends.close()
        self.balancer.end()
        if self._weights is not None:
            self._weights.close()
        if self._ddp is not None:
            self._ddp.require_backward_grad_sync = False
            # torch's reducer aborts the process if it outlives the process group. The module may still be called.
            self._ddp.reducer = SimpleNamespace(_rebuild_buckets=lambda: False)  # type: ignore[assignment]
        self._ddp = None
        self._hook = None
        self._weights = None
        self._switches = None
        return self.module

    def finish(self) -> nn.Module:
        """Waits for all pending exchanges, gives every worker's module the result, and detaches. All workers must call it."""
        self.merge()
        self.undo_drift()
        ignored = () if self._ddp is None else self._ddp.parameters_to_ignore
        own = {name: buffer[None] for name, buffer in self.module.named_buffers() if name not in ignored}
        settle_buffers(buffer_policy(self.strategy), self.module, own, self.world, None, on_all=True)
        return self.detach()

    # --- the whole model -----------------------------------------------------------------------------------------------------

    @property
    def whole_layout(self) -> Layout:
        """The layout of all trained parameters. Under FSDP, the strategy's own layout has only this process's part."""
        return self.world.part.whole(self.strategy.layout)

    @property
    def data_part(self) -> tuple[int, int]:
        """This process's index and the number of processes, for dividing one data set among fixed workers."""
        return self.world.rank, self.world.size

    def reshard(self) -> None:
        """Frees the whole parameters that a pass has left in a sharded module."""

    # --- checkpoints ---------------------------------------------------------------------------------------------------------

    def saving(self) -> AbstractContextManager[None]:
        """Context in which the module's ``state_dict()`` is only written to a file, and so needs no memory of a GPU."""
        return nullcontext() if self._weights is None else self._weights.saving()

    def settle(self) -> None:
        """Brings the exchanges in flight into the strategy's state, before that is saved."""
        self._take_back_the_trial_step()
        self.strategy.settle()

    def own_state(self) -> dict[str, Any]:
        """Returns the driver's own part of a checkpoint. :meth:`prepare_restore` and :meth:`restore_own` take it."""
        strategy = self.strategy
        state: dict[str, Any] = {}
        if self._weights is not None:
            state |= self._weights.state(self._num_first_groups)
        state |= strategy.context.optimizer_kind.state()
        if isinstance(strategy, HasArrangement):
            state["arrangement"] = strategy.arrangement
        if self._trials is not None and self._trials.watches_children:
            state["trials_in_children"] = True
        if self._trials is not None and self._trials.written:
            state["written_in_passes"] = sorted(self._trials.written)
        if self._hook is not None and self._hook.saved_buckets.numbers:
            state["buckets"] = self._hook.saved_buckets.numbers
        state["rate_factors"] = self._rates.state()
        state["pace"] = self.balancer.state()
        state["backlog"] = strategy.backlog_state() if isinstance(strategy, ToleratesLateRounds) else None  # for late rounds
        return state

    def rearrange(self, saved: dict[str, Any], num_workers: int | None = None) -> None:
        """Gives the strategy's state the shapes that it had with the ``saved`` :meth:`own_state`. All workers must call it.

        These shapes follow from the strategy's *arrangement*: what it has chosen by itself, such as the size of its groups.
        ``num_workers`` is the saved run's number of workers, if that may differ from this run's.
        """
        self.strategy.context.optimizer_kind.restore(saved)
        if isinstance(self.strategy, HasArrangement):
            arrangement = dict(saved.get("arrangement", {}))
            if num_workers is not None:
                arrangement["workers"] = num_workers
            self.strategy.rearrange(arrangement)

    def in_todays_layout(self, states: Mapping[str, Tensor], saved: dict[str, Any]) -> dict[str, Tensor] | None:
        """Converts the strategy's ``states`` if an earlier release has laid them out differently; otherwise returns None."""
        strategy = self.strategy
        if self._weights is not None and any(state.is_complex() for state in states.values()):
            return legacy("complex_vectors").as_pairs(states, self._weights.vector)
        # "by_parts" marks today's format of rounds, in which each process of a host saves only its part of the states.
        if not isinstance(strategy, InRounds) or saved.get("arrangement", {}).get("by_parts"):
            return None
        is_divided = strategy.has_parts or (self.world.site.size > 1 and not self.world.elastic)
        return legacy("whole_rounds").in_parts(strategy, states) if is_divided else None

    @torch.no_grad()
    def adopt(self, saved: Sequence[Mapping[str, Tensor]]) -> str:
        """Lets the strategy resume from the states that another set of workers has ``saved``. Returns a note for the log.

        All workers must call it, once the weights are restored.
        """
        with self.live():
            return self.strategy.adopt(saved) or ""

    def prepare_restore(self, saved: dict[str, Any]) -> None:
        """Begins a restore: trains the parameters and groups that were added during the saved run. All workers must call it."""
        if self._weights is not None and self._weights.prepare_restore(saved):
            self._follow_the_vector(self._weights.vector)

    def restore_own(self, saved: dict[str, Any]) -> None:
        """Ends a restore. Call it after the parameters, the optimizer and the strategy have been restored."""
        self._rates.restore(saved.get("rate_factors", []))
        if self._hook is not None:
            self._hook.saved_buckets.numbers = saved.get("buckets", [])
        if self._weights is not None:
            self._weights.restore(saved)
        if isinstance(self.strategy, ToleratesLateRounds):
            self.strategy.restore_backlog(saved.get("backlog"))
        self.status.forget()
        self.balancer.restore(saved.get("pace"))
        self._follow_the_choice()
        if self._trials is not None and saved.get("trials_in_children"):
            self._trials.watch_children()
        if self._trials is not None:
            self._trials.written = set(saved.get("written_in_passes", ()))
        self.update_ddp_sync()

    def state_dict(self, without_equal: bool = False) -> dict[str, Any]:
        """Returns a copy of this worker's state, in the host's memory. The loop's own checkpoint has worker 0's model.

        Args:
            without_equal: leaves out weights, optimizer and shared state. The caller has them from another worker of the group.
        """
        self.reclaim()
        self.settle()
        state: dict[str, Any] = {}
        with self.live():
            if not self.strategy.replicated and not without_equal:
                state["parameters"] = self.strategy.x
                state["optimizer"] = self._optimizers_state()
        state["strategy"] = self.strategy.local if without_equal else self.strategy.shared | self.strategy.local
        state["worker"] = self._worker()
        state["driver"] = self.own_state()
        # deepcopy takes what its memo has for an object's id. So it makes no second copy of a tensor on the GPU.
        host_copies = {id(state["strategy"][name]): zeros for name, zeros in idle_zeros(self.strategy).items()}
        for tensor in tensors_in(state):
            if id(tensor) not in host_copies:
                host_copies[id(tensor)] = tensor.detach().to(CPU, copy=True)
        return copy.deepcopy(state, memo=host_copies) | ATTACH_STATE.stamp

    @torch.no_grad()
    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        """Restores this worker's :meth:`state_dict`, after the loop has loaded its checkpoint. A ValueError changes no weight."""
        state_dict = ATTACH_STATE.upgraded(state_dict, "the state", fresh=self.state_dict)
        self._take_back_the_trial_step()  # the state has another one
        if state_dict["worker"] != self._worker():
            there = "worker {} of {}".format(*state_dict["worker"])
            here = "worker {} of {}".format(*self._worker())
            raise ValueError(f"the state is of {there}, this is {here}")
        driver = state_dict.get("driver", {})
        states = state_dict["strategy"]
        self.rearrange(driver)
        self.prepare_restore(driver)
        self.strategy.settle()

        groups_have_changed = has_other_groups(self.strategy, driver)
        if groups_have_changed:  # only shared states of an unchanged shape can be restored
            shared = self.strategy.shared
            live = {name: tensor for name, tensor in shared.items() if name in states and states[name].shape == tensor.shape}
            states = {name: states[name] for name in live}
        else:
            states = self.in_todays_layout(states, driver) or states
            live = self.strategy.shared | self.strategy.local
        self._load_strategy_states(live, states)
        if "parameters" in state_dict:
            self._load_parameters(state_dict["parameters"])
            self._load_optimizers_state(unmapped(state_dict["optimizer"], self.strategy.x.device))
        if groups_have_changed:
            self.adopt([states])
        self.restore_own(driver)

    def _load_strategy_states(self, live: dict[str, Tensor], states: Mapping[str, Tensor]) -> None:
        """Copies saved ``states`` into the strategy's ``live`` tensors. If they do not fit, it raises a ValueError first."""
        saved = with_expendables(live, states)  # with zeros for missing states that training can do without
        for name in rounds_of(self.strategy).optional_state:
            if name not in live or name not in saved:
                live.pop(name, None)
                saved.pop(name, None)
        difference = first_difference(live, saved)
        if difference:
            name, here, there = difference
            raise ValueError(f"the state is of another model or strategy: {name} is {there} in it, and {here} here")
        for name, tensor in live.items():
            tensor.copy_(saved[name])
        for name, tensor in self.strategy.local.items():
            if name not in live and name in states:  # loading the shared state has just created it
                tensor.copy_(states[name])

    def _load_parameters(self, parameters: Tensor) -> None:
        if self._weights is not None and parameters.is_complex():  # of an earlier release
            parameters = legacy("complex_vectors").as_pairs({"x": parameters}, self._weights.vector)["x"]
        with self.live():
            self.strategy.x.copy_(parameters)

    def _optimizers_state(self) -> dict[str, Any]:
        return self.optimizer.state_dict()

    def _load_optimizers_state(self, saved: dict[str, Any]) -> None:
        self.optimizer.load_state_dict(saved)

    def _worker(self) -> list[int]:
        """Returns the rank and the number of workers, which a saved state must match."""
        return [int(self.world.positions[0]), self.world.size]


def attach(
    module: nn.Module,
    strategy: Strategy,
    world: TorchWorld | StackedWorld,
    seed: int = 0,
    scaler: torch.amp.GradScaler | None = None,
    uneven: bool = False,
    passes: int = 1,
    driver: type[Attachment] = Attachment,
) -> Attachment:
    """Begins ``strategy`` on ``module``, which may be in DDP already. If workers differ, all get worker 0's weights.

    All workers must call it. ``uneven`` is for a loop that is not ours: see :meth:`Attachment.allow_uneven_ends`. The gradients
    of a step are the sum of ``passes`` backward passes, multiplied by the scale of the ``scaler``. An elastic run passes its
    own class as the ``driver``.
    """
    if world.elastic and driver is Attachment:  # earlier releases had no such argument
        driver = legacy("api_elastic").DRIVER
    ddp = module if isinstance(module, DistributedDataParallel) else None
    module = module if ddp is None else ddp.module
    ignored = () if ddp is None else ddp.parameters_to_ignore
    broadcast_buffers = ddp is None or bool(ddp.broadcast_buffers)
    if ddp is not None and own_hook_of(ddp):  # torch allows only one communication hook
        strategy.context.may_average_gradients = False

    are_alike = sync_initial_state(module, world, ignored)
    vector = ParameterVector({name: p for name, p in module.named_parameters() if p.requires_grad and name not in ignored})
    warning = rounding_warning(vector.parameters.values(), is_quantized(module))
    if warning and logs_for_host(world):
        logger.warning(warning)
    _describe_the_model(strategy, module, ddp, vector)
    strategy.begin(vector.x, vector.layout, world_for(strategy, world), seed)

    needs_ddp = strategy.reduces_gradients and not delays_gradients(strategy)
    check_for_gradients(module, ddp, strategy)
    if ddp is not None:
        check_own_hook(ddp, strategy)
    if ddp is not None and not needs_ddp:
        ddp.static_graph = False  # otherwise the first backward reduces gradients, even if DDP is to be silent
    is_our_ddp = ddp is None
    if needs_ddp and isinstance(world, TorchWorld) and driver.uses_ddp:
        agree_on_strides(vector, world, ddp, are_alike)
        if ddp is None:
            ddp = in_ddp(module, strategy, world)

    attached = driver(module, strategy, vector, ddp, broadcast_buffers, is_our_ddp)
    attached.scaling.begin(scaler, passes, exchanges_gradients=ddp is not None and needs_ddp)
    if ddp is not None and needs_ddp:
        attached.keep_strides_for_ddp()
    if uneven:
        attached.allow_uneven_ends()
    return attached


def _describe_the_model(
    strategy: Strategy, module: nn.Module, ddp: DistributedDataParallel | None, vector: ParameterVector
) -> None:
    """Writes into the strategy's context what it must know of the model before it begins."""
    context = strategy.context
    if ddp is not None:
        context.find_unused_parameters = bool(ddp.find_unused_parameters or ddp.static_graph)
    entries_in_16_bits = sum(p.numel() for p in in_16_bits(vector.parameters.values()))
    context.weights_have_16_bits = 2 * entries_in_16_bits > vector.layout.numel
    context.parameters_outside_vector = _parameters_outside_vector(module, vector.x)
    context.has_sparse_gradients = has_sparse_gradients(module)


def _parameters_outside_vector(module: nn.Module, x: Tensor) -> dict[str, Tensor]:
    """Returns the parameters that cannot be views of the vector ``x`` because of their device or their strides."""
    return {name: p for name, p in module.named_parameters() if p.device != x.device or (p.dtype == x.dtype and is_permuted(p))}
