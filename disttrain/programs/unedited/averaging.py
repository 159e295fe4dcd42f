"""The guest of ``disttrain attach``: a strategy averages the gradients of each model, and the run is told what that means.

This file must not have ``from __future__ import annotations``: DDP checks the hook's annotations, and refuses strings.
"""

import atexit
import os
import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from multiprocessing.util import Finalize
from typing import Any
from weakref import WeakKeyDictionary, ref

import torch
import torch.distributed as dist
from torch import nn
from torch.nn.parallel import DistributedDataParallel
from torch.optim import Optimizer

from disttrain.core.errors import UserError, ending_with_the_message
from disttrain.core.following_defaults import notices_of
from disttrain.core.log import at_any_level, logger
from disttrain.core.wrapping import replaced
from disttrain.driver.stepping import attached_optimizers
from disttrain.optim import OptimizerConfig
from disttrain.programs.unedited.outside_training import OutsideTraining
from disttrain.programs.unedited.presence import refuse_other_tasks
from disttrain.programs.unedited.watch import Guest, LatestScale
from disttrain.routes.account import RouteAccount
from disttrain.routes.base import BaselineTraffic, Route, RouteSetup
from disttrain.routes.choice import route_for
from disttrain.routes.ddp import own_hook_of
from disttrain.routes.ddp.own_hooks import OwnHook, only_averages
from disttrain.routes.ddp.route import DDPRoute
from disttrain.routes.fsdp2 import has_replicas
from disttrain.routes.hybrid.route import has_a_plain_hybrid_mesh, start_replicas_alike
from disttrain.routes.optimizer_steps import StepWatch
from disttrain.routes.refusals import needs_no_optimizer, refuse_what_needs_an_optimizer
from disttrain.strategies import DDPConfig, QuantizedConfig, StrategyConfig
from disttrain.worlds.consoles import speaks_for_its_host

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


class _LateHook:
    """The communication hook of a DDP that was loaded or copied. Its first bucket calls ``begin`` for the route.

    Only backward shows that all workers train that model, and do not just evaluate it.
    """

    _route: DDPRoute | None = None

    def __init__(self, begin: Callable[[], DDPRoute]) -> None:
        self._begin = begin

    def reduce(self, _: None, bucket: dist.GradBucket) -> torch.futures.Future[torch.Tensor]:  # type: ignore[name-defined]
        if self._route is None:
            with ending_with_the_message():
                self._route = self._begin()
        return self._route.reduce(None, bucket)


class Averaging(Guest):
    """Gives each model the strategy ``config``, or ``quantized`` if that is None.

    Args:
        refusal: the reason why no model may get the strategy, if there is one.
        on_telling: is called once this process is sure to tell the user what has become of the strategy.
        optimizer: gives the matrices another update, unless a Trainer takes it.
        leave_lines: takes the closing lines after every step, if another process prints them.
    """

    def __init__(
        self,
        config: StrategyConfig | None,
        refusal: str,
        on_telling: Callable[[], None],
        optimizer: OptimizerConfig | None = None,
        leave_lines: Callable[[list[str]], None] | None = None,
    ) -> None:
        self.config = config or QuantizedConfig()
        self.task = f"strategy.name={self.config.name}" + (f" optimizer.name={optimizer.name}" if optimizer else "")
        self._is_chosen = config is not None
        self._refusal = refusal
        self._on_telling = on_telling
        self._leave_lines = leave_lines
        self._account = RouteAccount(self.config.name, on_step=self._after_step)
        self._setup = RouteSetup(self.config, self._account.traffic)
        self._ddp_routes = WeakKeyDictionary[nn.Module, DDPRoute]()
        self._models = WeakKeyDictionary[nn.Module, BaselineTraffic | None]()  # None: it has made no pass with a route
        self._loss_scale = LatestScale()
        self._undo = ExitStack()  # never closed
        self._other = None
        if optimizer is not None:
            from disttrain.programs.unedited.other_optimizer import OtherOptimizer  # other programs do not pay for its imports

            self._other = OtherOptimizer(optimizer, self._setup, lambda: self._is_in_a_trainer, self._undo)
        self._outside: OutsideTraining | None = None
        self._steps = StepWatch(self._account.traffic, self._before_step, self._account.after_step)
        self._warned_of: set[str] = set()
        self._has_announced = False
        self._has_a_trainer = False
        self._is_in_a_trainer = False
        self._keeps_an_exchange = False  # whether the user was told that a model gets no strategy
        self._closing_process: int | None = None  # the one that is yet to print the closing lines

    @property
    def suits_a_loop(self) -> bool:
        """Whether the settings need no Trainer."""
        return needs_no_optimizer(self.config) and not self._refusal

    @property
    def _replaces_the_exchange(self) -> bool:
        return self.suits_a_loop and not isinstance(self.config, DDPConfig)

    # --- the program's own collectives -------------------------------------------------------------------------------

    def count_from_now(self) -> None:
        """Runs when the program has connected its processes."""
        if self._outside is None and dist.get_world_size() > 1:
            self._outside = OutsideTraining()
            self._undo.enter_context(self._outside.counting())

    # --- the program's models ----------------------------------------------------------------------------------------

    def meet(self, ddp: DistributedDataParallel) -> None:
        self._expect(ddp)
        if self._replaces_the_exchange and ddp.process_group.size() > 1:
            self._connect(ddp)

    def _connect(self, ddp: DistributedDataParallel) -> None:
        route = route_for(ddp, self._setup)
        assert isinstance(route, DDPRoute)
        self._ddp_routes[ddp] = route

    def meet_a_copy(self, ddp: DistributedDataParallel) -> None:
        self._expect(ddp)

    def meet_sharded(self, module: nn.Module) -> None:
        self._expect(module)

    def _expect(self, model: nn.Module) -> None:
        self._models[model] = None
        if self._other is not None:
            self._other.meet(model)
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
        name = own_hook_of(ddp) if own is None else getattr(own.call, "__name__", type(own.call).__name__)
        if name and (own is None or not only_averages(own)):
            raise UserError(f"the program gives its DDP the communication hook {name}, and torch allows only one: remove it")
        if name:
            _tell(f"{self.config.name} replaces the program's communication hook {name}")
        self._steps.is_timing = True
        if ddp in self._ddp_routes:
            return OwnHook(None, self._begin_ddp(ddp, own).reduce)
        self._models[ddp] = BaselineTraffic()
        model = ref(ddp)  # DDP's reducer holds the hook, where Python's collector cannot see it
        return OwnHook(None, _LateHook(lambda: self._begin_ddp(model(), own)).reduce)

    def _begin_ddp(self, ddp: DistributedDataParallel | None, own: OwnHook | None) -> DDPRoute:
        assert ddp is not None
        is_a_copy = ddp not in self._ddp_routes
        if is_a_copy:
            refuse_other_tasks(self.task)
            self._connect(ddp)
        route = self._ddp_routes[ddp]
        if own is not None:
            route.compare_with(own)
        self._begin(ddp, route)
        if is_a_copy:  # its pass has begun without a route
            self._account.before_pass()
        return route

    def serve_sharded(self, module: nn.Module) -> None:
        self._refuse_loops()
        if not self._replaces_the_exchange or dist.get_world_size() == 1:
            self._leave_alone("the model keeps FSDP's own exchange")
            return
        if has_replicas(module) and has_a_plain_hybrid_mesh(module):
            sent_bytes = start_replicas_alike(module)
            if self._outside is not None:
                self._outside.add_of_each_process(sent_bytes)
        route = route_for(module, self._setup)
        if route.replaces_collectives:
            self._begin(module, route)
        else:
            self._leave_alone(route.description)

    def serve_engine(self, engine: Any) -> None:
        self._promise_closing_lines()
        if self._other is not None:
            self._other.meet_an_engine(engine)
        self._keeps_an_exchange = True  # the route says itself what it does
        self._begin(engine.module, route_for(engine, self._setup))

    def _begin(self, model: nn.Module, route: Route) -> None:
        route.set_loss_scale(self._loss_scale)
        self._account.add(route)
        self._models[model] = route.baseline
        for line in route.announcement(self.config.name, is_the_default=not self._is_chosen):
            _tell(line)
        if not self._has_announced:
            self._has_announced = True
            for notice in notices_of(self.config, "strategy"):
                _tell(f"note: {notice}")

    def _refuse_loops(self) -> None:
        if self._refusal:
            raise UserError(self._refusal)
        refuse_what_needs_an_optimizer(self.config)
        if self._other is not None:
            self._other.check()

    def _leave_alone(self, text: str) -> None:
        self._keeps_an_exchange = True
        _tell(text)

    # --- the loop ----------------------------------------------------------------------------------------------------

    def before_pass(self, model: nn.Module) -> None:
        if self._models.get(model) is None:  # a block of a sharded model, or a model without a strategy
            return
        self._steps.end_step()
        if model in self._ddp_routes:
            self._ddp_routes[model].check_join()
        elif isinstance(model, DistributedDataParallel):  # a copy gets its route in backward
            return
        self._account.before_pass()

    def _before_step(self, optimizer: Optimizer, number: int) -> None:
        for route in self._ddp_routes.values():
            route.was_called()  # on a GPU, this ends the wait for the exchange
        if number == STEPS_TO_NOTICE and not (self._keeps_an_exchange or attached_optimizers):
            self._warn_if_idle(optimizer)

    def _after_step(self) -> None:
        if self._leave_lines is not None and self._account.has_exchanged and speaks_for_its_host():
            self._leave_lines([*self._account.closing_lines(), *(self._outside.lines() if self._outside else ())])

    def _warn_if_idle(self, optimizer: Optimizer) -> None:
        cause = self._cause_of_idleness(optimizer)
        if cause and cause not in self._warned_of:
            self._warned_of.add(cause)
            self._on_telling()
            if speaks_for_its_host():
                logger.warning(f"{type(optimizer).__name__} makes its step {STEPS_TO_NOTICE}, and none of its gradients has "
                               f"passed the strategy, so disttrain changes nothing for them. {cause}")  # fmt: skip

    def _cause_of_idleness(self, optimizer: Optimizer) -> str:
        """Returns the likely reason why an optimizer's gradients pass no strategy; empty if they do, or may."""
        trained = {id(parameter) for group in optimizer.param_groups for parameter in group["params"]}
        baselines = [baseline for model, baseline in self._models.items() if not trained.isdisjoint(map(id, model.parameters()))]
        if not baselines:  # it may step master weights, or something small beside the model
            if self._account.has_exchanged:
                return ""
            baselines = list(self._models.values())
        if any(baseline is not None and baseline.cast_bytes for baseline in baselines):
            return ""
        if not dist.is_initialized() or dist.get_world_size() == 1:
            return ONE_PROCESS
        if any(baselines):
            return NOT_SYNCED
        return NOT_CALLED if baselines else NOT_WRAPPED

    # --- the end -----------------------------------------------------------------------------------------------------

    @contextmanager
    def left_to_a_trainer(self) -> Iterator[None]:
        """Context in which a Trainer has a strategy and an optimizer of its own. It prints its own closing lines."""
        self._keeps_an_exchange = True
        self._has_a_trainer = True
        self._print_at_the_end()
        with replaced(self, "_is_in_a_trainer", True):
            yield

    def _close(self) -> None:
        if self._closing_process != os.getpid():  # a data loader's worker has inherited this, or it has run
            return
        self._closing_process = None
        if self._leave_lines is not None and self._account.has_exchanged:
            return
        with at_any_level():
            self._tell_the_result()

    def _tell_the_result(self) -> None:
        lines = self._account.closing_lines()
        for line in lines:
            _tell(line)
        if not (lines or self._keeps_an_exchange or _has_failed()) and speaks_for_its_host():
            logger.warning(NO_GRADIENTS if self._warned_of else f"{NO_GRADIENTS}. The program may have had no step left to make")
        if (lines or self._has_a_trainer) and self._outside is not None and not _has_failed():
            for line in self._outside.lines():
                _tell(line)


def _has_failed() -> bool:
    """Returns whether an error ends this process. In a child of multiprocessing, it is still being handled."""
    return hasattr(sys, "last_value") or isinstance(sys.exception(), Exception)


def _tell(text: str) -> None:
    if speaks_for_its_host():
        logger.info("%s", text)
