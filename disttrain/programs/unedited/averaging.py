"""The guest of ``disttrain attach``: a strategy averages the gradients of each model, and the run is told what that means.

This file must not have ``from __future__ import annotations``: DDP checks the hook's annotations, and refuses strings.
"""

import atexit
import os
import sys
from collections.abc import Callable
from contextlib import ExitStack
from multiprocessing.util import Finalize
from typing import Any
from weakref import WeakKeyDictionary, finalize, ref

import torch
import torch.distributed as dist
from torch import nn
from torch.nn.parallel import DistributedDataParallel
from torch.optim import Optimizer

from disttrain.core.errors import UserError, ending_with_the_message
from disttrain.core.following_defaults import notices_of
from disttrain.core.formatting import readable_bytes
from disttrain.core.log import logger
from disttrain.driver.stepping import followed
from disttrain.integrations.comm_hook import CommHookState, comm_hook, follow_the_scale
from disttrain.programs.unedited.presence import refuse_other_tasks
from disttrain.programs.unedited.watch import Guest, LatestScale
from disttrain.routes.account import BaselineTraffic, LoopClock, ModelAccount, OutsideTraining, closing_lines
from disttrain.routes.ddp.inner import InnerDDP
from disttrain.routes.ddp.own_hooks import OwnHook, ReplacedHook, only_averages as only_averages
from disttrain.routes.deepspeed.route import ZeroRoute
from disttrain.routes.full_shard.fsdp_groups import has_replicas
from disttrain.routes.full_shard.route import ON_ONE_HOST, route_for_a_full_shard
from disttrain.routes.hybrid.baseline import count_unattached_bytes
from disttrain.routes.hybrid.beginning import has_a_plain_hybrid_mesh, hook_into_shards, start_replicas_alike
from disttrain.routes.optimizer_steps import StepWatch
from disttrain.routes.program_traffic import ProgramTraffic, ranks_nearby
from disttrain.routes.refusals import needs_no_optimizer, refuse_what_needs_an_optimizer
from disttrain.strategies import DDPConfig, QuantizedConfig, StrategyConfig
from disttrain.strategies.base import Strategy
from disttrain.strategies.every_step import InGroupsConfig
from disttrain.worlds.traffic import Traffic

STEPS_TO_NOTICE = 5
"""An optimizer's step before which its gradients must have passed the strategy. Programs also step to set an optimizer up."""
NOT_CALLED = (
    "The program has put this model into DDP or FSDP2, but trains it without calling what they have returned, and may average "
    "its gradients by hand: call that model, in place of its module or its parts"
)
NOT_SYNCED = (
    "The program turns torch's own exchange off in every pass, as by no_sync(), and may average its gradients by hand: leave it "
    "on in the last pass of each step"
)
NOT_WRAPPED = (
    "The program has no model in torch's DDP or FSDP2, and may average its gradients by hand or in its optimizer: put the "
    "model into DDP"
)
ONE_PROCESS = "The program trains in one process: start it on several, as by torchrun"
NO_GRADIENTS = "no gradient has passed the strategy, so disttrain has changed nothing"


class _StrategyHook:
    """The communication hook of one DDP, which also counts the bytes of the ``replaced`` one.

    ``begin`` returns the hook's state. For a DDP that was loaded or copied, the first bucket calls it: only backward shows that
    all workers train that model, and do not just evaluate it.
    """

    state: CommHookState | None = None

    def __init__(self, replaced: ReplacedHook, begin: Callable[[], CommHookState]) -> None:
        self._replaced = replaced
        self._begin = begin

    def reduce(self, _: None, bucket: dist.GradBucket) -> torch.futures.Future[torch.Tensor]:  # type: ignore[name-defined]
        if self.state is None:
            with ending_with_the_message():
                self.state = self._begin()
        self._replaced.count(bucket)
        return comm_hook(self.state, bucket)


class Averaging(Guest):
    """Gives each model the strategy ``config``, or ``quantized`` if that is None.

    Args:
        refusal: the reason why no model may get the strategy, if there is one.
        on_telling: is called once this process is sure to tell the user what has become of the strategy.
    """

    def __init__(self, config: StrategyConfig | None, refusal: str, on_telling: Callable[[], None]) -> None:
        self._config = config or QuantizedConfig()
        self.task = f"strategy.name={self._config.name}"
        self._is_chosen = config is not None
        self._refusal = refusal
        self._on_telling = on_telling
        self._states = WeakKeyDictionary[nn.Module, CommHookState]()  # until a model's first pass
        self._hooks = WeakKeyDictionary[nn.Module, _StrategyHook]()
        self._models = WeakKeyDictionary[nn.Module, ModelAccount | None]()  # None: it has made no pass
        self._accounts: list[ModelAccount] = []
        self._loss_scale = LatestScale()
        self._undo = ExitStack()  # never closed
        self._outside: OutsideTraining | None = None
        self._program: ProgramTraffic | None = None  # from the first pass on
        self._clock = LoopClock()
        self._steps = StepWatch(self._before_step, self._clock.after_step)
        self._of_engines: ZeroRoute | None = None
        self._warned_of: set[str] = set()
        self._has_announced = False
        self._has_a_trainer = False
        self._keeps_an_exchange = False  # whether the user was told that a model gets no strategy
        self._closing_process: int | None = None  # the one that is yet to print the closing lines

    @property
    def suits_a_loop(self) -> bool:
        """Whether the settings need no Trainer."""
        return needs_no_optimizer(self._config) and not self._refusal

    @property
    def _replaces_the_exchange(self) -> bool:
        return self.suits_a_loop and not isinstance(self._config, DDPConfig)

    # --- the program's own collectives -------------------------------------------------------------------------------

    def count_from_now(self) -> None:
        """Runs when the program has connected its processes."""
        if self._outside is None and dist.get_world_size() > 1:
            self._outside = OutsideTraining()
            self._undo.enter_context(self._outside.counting())

    def _count_the_program(self, traffic: Traffic, nearby: frozenset[int], worker_size: int = 1) -> None:
        """Begins with the first model that gets the strategy, whose ``traffic`` says whether the run has several hosts."""
        if self._program is None:
            self._program = ProgramTraffic(Traffic(spans_hosts=traffic.spans_hosts), nearby, worker_size)
            self._undo.enter_context(self._program.counting())

    # --- the program's models ----------------------------------------------------------------------------------------

    def meet(self, ddp: DistributedDataParallel) -> None:
        self._expect(ddp)
        if self._replaces_the_exchange and ddp.process_group.size() > 1:
            self._states[ddp] = CommHookState(ddp, self._config)

    def meet_a_copy(self, ddp: DistributedDataParallel) -> None:
        self._expect(ddp)

    def meet_sharded(self, module: nn.Module) -> None:
        self._expect(module)

    def _expect(self, model: nn.Module) -> None:
        self._models[model] = None
        self._promise_closing_lines()

    def _promise_closing_lines(self) -> None:
        if self._closing_process != os.getpid():
            self._on_telling()
        self._print_at_the_end()

    def _print_at_the_end(self) -> None:
        if self._closing_process != os.getpid():
            self._closing_process = os.getpid()
            atexit.register(self._close)
            Finalize(None, self._close, exitpriority=0)  # a process that multiprocessing has forked ends without atexit

    def serve_whole(self, ddp: DistributedDataParallel, own: OwnHook | None) -> OwnHook | None:
        self._refuse_loops()
        num_workers = ddp.process_group.size()
        if not self._replaces_the_exchange or num_workers == 1:
            self._leave_alone("the model keeps torch's own exchange" if num_workers > 1 else "one process: it has no strategy")
            return own
        name = InnerDDP(ddp).own_hook if own is None else getattr(own.call, "__name__", type(own.call).__name__)
        if name and (own is None or not only_averages(own)):
            raise UserError(f"the program gives its DDP the communication hook {name}, and torch allows only one: remove it")
        if name:
            _tell(f"{self._config.name} replaces the program's communication hook {name}")
        replaced = ReplacedHook(own, num_workers)
        account = self._open_account(ddp, replaced.bytes)
        model = ref(ddp)  # DDP's reducer holds the hook, where Python's collector cannot see it
        hook = self._hooks[ddp] = _StrategyHook(replaced, lambda: self._begin_a_copy(model(), account))
        if ddp in self._states:
            hook.state = self._states.pop(ddp)
            self._begin(hook.state.strategy, account)
        self._steps.is_timing = True
        return OwnHook(None, hook.reduce)

    def _begin_a_copy(self, ddp: DistributedDataParallel | None, account: ModelAccount) -> CommHookState:
        assert ddp is not None
        refuse_other_tasks(self.task)
        state = CommHookState(ddp, self._config)
        self._begin(state.strategy, account)
        return state

    def serve_sharded(self, module: nn.Module) -> None:
        self._refuse_loops()
        if not self._replaces_the_exchange or dist.get_world_size() == 1:
            self._leave_alone("the model keeps FSDP's own exchange")
            return
        if not has_replicas(module):
            self._attach_to_a_full_shard(module)
            return
        sent_bytes = start_replicas_alike(module) if has_a_plain_hybrid_mesh(module) else 0
        if self._outside is not None:
            self._outside.add_of_each_process(sent_bytes)
        strategy = hook_into_shards(module, self._config, self._undo)
        baseline = count_unattached_bytes(module, self._undo)
        assert baseline is not None
        self._begin(strategy, self._open_account(module, baseline))

    def _attach_to_a_full_shard(self, module: nn.Module) -> None:
        assert isinstance(self._config, InGroupsConfig)
        route = route_for_a_full_shard(module, self._config, Traffic())
        if route is None:
            self._leave_alone(ON_ONE_HOST.format(name=self._config.name))
            return
        route.follow_the_scale(self._loss_scale)
        self._open_account(module, route.baseline).follow(route.traffic)
        self._count_the_program(route.traffic, route.nearby)
        self._announce(route.description, "error feedback" if route.keeps_errors else "")
        route.include_other_models()

    def serve_engine(self, engine: Any) -> None:
        self._promise_closing_lines()
        self._keeps_an_exchange = True  # the route says itself what it does
        self.route_for_engines().attach(engine)
        self._tell_of_changed_defaults()

    def route_for_engines(self) -> ZeroRoute:
        if self._of_engines is None:
            self._of_engines = ZeroRoute(self._config)
        return self._of_engines

    def _refuse_loops(self) -> None:
        if self._refusal:
            raise UserError(self._refusal)
        refuse_what_needs_an_optimizer(self._config)

    def _leave_alone(self, text: str) -> None:
        self._keeps_an_exchange = True
        _tell(text)

    def _open_account(self, model: nn.Module, baseline: BaselineTraffic) -> ModelAccount:
        account = self._models[model] = ModelAccount(baseline)
        self._accounts.append(account)
        finalize(model, account.close).atexit = False
        return account

    def _begin(self, strategy: Strategy, account: ModelAccount) -> None:
        follow_the_scale(strategy, self._loss_scale)
        account.follow(strategy.world.traffic)
        self._count_the_program(strategy.world.traffic, ranks_nearby(strategy.world), strategy.world.shard_group.size)
        state_bytes = sum(each.nbytes for each in strategy.local.values())
        self._announce(strategy.description, f"{readable_bytes(state_bytes)} of error feedback" if state_bytes else "")

    def _announce(self, description: str, state: str) -> None:
        """``state`` says what the strategy keeps, and is empty if it keeps nothing."""
        name = self._config.name
        default = "" if self._is_chosen else ", the default for this program,"
        _tell(f"{name}{default} averages the model's gradients: {description}".rstrip(": "))
        if state:
            _tell(f"note: {name} keeps {state} in each process, which the program does not save. It begins empty after a "
                  "restart: what was not yet sent of the last gradients is lost, and the run does not repeat bitwise. quantized "
                  "with 4 bits has no state")  # fmt: skip
        self._tell_of_changed_defaults()

    def _tell_of_changed_defaults(self) -> None:
        if not self._has_announced:
            self._has_announced = True
            for notice in notices_of(self._config, "strategy"):
                _tell(f"note: {notice}")

    # --- the loop ----------------------------------------------------------------------------------------------------

    def before_pass(self, model: nn.Module) -> None:
        account = self._models.get(model)
        if account is None:  # a block of a sharded model, or a model without a strategy
            return
        is_in_join = isinstance(model, DistributedDataParallel) and InnerDDP(model).is_in_join
        if is_in_join and not InnerDDP(model).join_divides_by_all:
            raise UserError("under a strategy, join() divides by the number of all workers: remove divide_by_initial_world_size")
        account.count_stalls()
        self._steps.end_step()
        self._clock.before_pass()

    def _before_step(self, optimizer: Optimizer, number: int) -> None:
        for hook in self._hooks.values():
            if hook.state is not None:
                hook.state.hook.was_called()  # on a GPU, this ends the wait for the exchange
        if number == STEPS_TO_NOTICE and not (self._keeps_an_exchange or followed):
            self._warn_if_idle(optimizer)

    def _warn_if_idle(self, optimizer: Optimizer) -> None:
        cause = self._cause_of_idleness(optimizer)
        if cause and cause not in self._warned_of:
            self._warned_of.add(cause)
            self._on_telling()
            if _speaks():
                logger.warning(f"{type(optimizer).__name__} makes its step {STEPS_TO_NOTICE}, and none of its gradients has "
                               f"passed the strategy, so disttrain changes nothing for them. {cause}")  # fmt: skip

    def _cause_of_idleness(self, optimizer: Optimizer) -> str:
        """Returns the likely reason why an optimizer's gradients pass no strategy; empty if they do, or may."""
        trained = {id(parameter) for group in optimizer.param_groups for parameter in group["params"]}
        accounts = [account for model, account in self._models.items() if not trained.isdisjoint(map(id, model.parameters()))]
        if not accounts:  # it may step master weights, or something small beside the model
            if self._has_exchanged:
                return ""
            accounts = list(self._models.values())
        if any(account is not None and account.baseline.cast_bytes for account in accounts):
            return ""
        if not dist.is_initialized() or dist.get_world_size() == 1:
            return ONE_PROCESS
        if any(accounts):
            return NOT_SYNCED
        return NOT_CALLED if accounts else NOT_WRAPPED

    @property
    def _has_exchanged(self) -> bool:
        return any(account.baseline.cast_bytes for account in self._accounts)

    # --- the end -----------------------------------------------------------------------------------------------------

    def leave_to_a_trainer(self) -> None:
        """Notes that a Trainer has a strategy of its own, and prints its own closing lines."""
        self._keeps_an_exchange = True
        self._has_a_trainer = True
        self._print_at_the_end()

    def _close(self) -> None:
        if self._closing_process != os.getpid():  # a data loader's worker has inherited this, or it has run
            return
        self._closing_process = None
        if self._of_engines is not None:
            self._of_engines.log_the_gain()
        if self._has_exchanged:
            assert self._program is not None
            accounts = [account for account in self._accounts if account.baseline.cast_bytes]
            for line in closing_lines(self._config.name, accounts, self._program, self._steps.traffic, self._clock):
                _tell(line)
        elif not (self._keeps_an_exchange or _has_failed()) and _speaks():
            logger.warning(NO_GRADIENTS if self._warned_of else f"{NO_GRADIENTS}. The program may have had no step left to make")
        engines = None if self._of_engines is None else self._of_engines.account
        has_lines = self._has_exchanged or self._has_a_trainer or (engines is not None and engines.has_a_route)
        if has_lines and self._outside is not None and not _has_failed():
            for line in self._outside.lines():
                _tell(line)


def _has_failed() -> bool:
    """Returns whether an error ends this process. In a child of multiprocessing, it is still being handled."""
    return hasattr(sys, "last_value") or isinstance(sys.exception(), Exception)


def _speaks() -> bool:
    """Returns whether this process prints for its host."""
    return os.environ.get("LOCAL_RANK", "0") == "0"


def _tell(text: str) -> None:
    if _speaks():
        logger.info("%s", text)
