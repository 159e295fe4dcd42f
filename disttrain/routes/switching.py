"""Switches a model between ways to exchange its gradients, while the program trains. Only ``disttrain profile`` does that.

Every step remains a true training step. For the limit, the program's own exchange is still made, but while the clock is paused.

This file must not have ``from __future__ import annotations``: DDP checks the hook's annotations, and refuses strings.
"""

from abc import ABC, abstractmethod
from collections import Counter
from collections.abc import Callable, Iterable
from contextlib import AbstractContextManager, ExitStack
from functools import partial
from types import SimpleNamespace
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.distributed.algorithms.ddp_comm_hooks.default_hooks import allreduce_hook
from torch.nn.parallel import DistributedDataParallel

from disttrain.core.dtensors import reshard
from disttrain.core.errors import UserError
from disttrain.core.gradient_hooks import after_each_gradient
from disttrain.core.wrapping import replaced, wrap
from disttrain.routes.base import LossScale, Route, RouteSetup
from disttrain.routes.choice import route_for
from disttrain.routes.ddp.inner import broadcasting_buffers_inside, refuse_the_python_reducer
from disttrain.routes.ddp.own_hooks import OwnHook
from disttrain.routes.ddp.route import DDPRoute
from disttrain.routes.deepspeed.backend import wrap_collectives
from disttrain.routes.deepspeed.route import attached_engine_of
from disttrain.routes.fsdp2 import unused
from disttrain.routes.fsdp2.inner import calling_collectives_through, has_replicas
from disttrain.strategies.every_step import InGroupsConfig
from disttrain.worlds.hosts import Hosts

Pause = Callable[[], AbstractContextManager[None]]


class Switchable(ABC):
    """A model that begins with the program's own exchange. ``on_exchange`` is called in each backward pass that has one.

    Attributes:
        has_trained: whether there was such a pass. Unlike a forward pass, no process makes that alone.
        sends_weights: whether a strategy sends the weights' changes too.
    """

    has_trained = False
    sends_weights = False

    def __init__(self, module: nn.Module, on_exchange: Callable[["Switchable"], None]) -> None:
        self.module = module
        self._on_exchange = on_exchange
        self._exchanges = Counter[int]()  # for each parameter; DDP's are exchanged together
        self.trained = [each for each in module.parameters() if each.requires_grad]
        self.device = self.trained[0].device

    def takes_strategies(self, hosts: Hosts) -> bool:
        return True

    @abstractmethod
    def exchange_untimed(self, pause: Pause, undo: ExitStack) -> None:
        """Makes each collective of the program's own exchange inside ``pause()``, until ``undo`` is closed."""

    @property
    def _models(self) -> list[Any]:
        """The objects that get a route."""
        return [self.module]

    def exchange_by(self, config: InGroupsConfig, loss_scale: LossScale, undo: ExitStack) -> None:
        """Lets a strategy average the gradients until ``undo`` is closed. All processes must call it, outside backward."""
        reshard(self.module)
        setup = RouteSetup(config)
        for model in self._models:
            route = route_for(model, setup)
            undo.callback(route.close)
            if self.sends_weights and not route.replaces_collectives and model is self._models[0]:
                raise UserError("no block of the model is sharded over several hosts")
            route.set_loss_scale(loss_scale)

    @property
    def num_exchanges(self) -> int:
        """How often any one gradient was exchanged so far. Several passes may each reduce only some blocks."""
        return max(self._exchanges.values(), default=0)

    def _note_an_exchange(self, parameter: Tensor | None = None) -> None:
        self.has_trained = True
        self._exchanges[id(parameter)] += 1
        self._on_exchange(self)


class SwitchableDDP(Switchable):
    """:meth:`reduce` is the model's communication hook."""

    module: DistributedDataParallel

    def __init__(self, ddp: DistributedDataParallel, on_exchange: Callable[[Switchable], None]) -> None:
        refuse_the_python_reducer(ddp)
        super().__init__(ddp, on_exchange)
        self.hook = OwnHook(ddp.process_group, allreduce_hook)
        self._pause: Pause | None = None
        self._routes: dict[str, Route] = {}  # kept between turns, because each has process groups

    def reduce(self, _: None, bucket: dist.GradBucket) -> torch.futures.Future[torch.Tensor]:  # type: ignore[name-defined]
        if bucket.is_last():
            self._note_an_exchange()
        if self._pause is None:
            return self.hook.call(self.hook.state, bucket)
        with self._pause():
            mean = self.hook.call(self.hook.state, bucket)
            mean.wait()
        return mean

    def exchange_untimed(self, pause: Pause, undo: ExitStack) -> None:
        undo.enter_context(replaced(self, "_pause", pause))
        undo.enter_context(broadcasting_buffers_inside(pause))  # a worker that waits in it would seem to compute

    def exchange_by(self, config: InGroupsConfig, loss_scale: LossScale, undo: ExitStack) -> None:
        if repr(config) not in self._routes:
            self._routes[repr(config)] = route_for(self.module, RouteSetup(config))
        route = self._routes[repr(config)]
        assert isinstance(route, DDPRoute)
        undo.enter_context(replaced(self, "hook", OwnHook(None, route.reduce)))
        route.set_loss_scale(loss_scale)

    def __reduce__(self) -> Any:
        """Lets the DDP module be copied, as in ``DDPRoute``."""
        return SimpleNamespace, (), {"reduce": None}


class SwitchableFSDP(Switchable):
    def __init__(self, module: nn.Module, on_exchange: Callable[[Switchable], None]) -> None:
        reshard(module)
        super().__init__(module, on_exchange)
        self.sends_weights = not has_replicas(module)
        after_each_gradient(self.trained, self._note_an_exchange, ExitStack())

    def takes_strategies(self, hosts: Hosts) -> bool:
        return has_replicas(self.module) or hosts.are_several

    def exchange_untimed(self, pause: Pause, undo: ExitStack) -> None:
        """Also pauses for the all-gathers of other sharded models, such as a frozen reference."""
        untimed = partial(_UntimedCollectives, pause=pause)
        undo.enter_context(calling_collectives_through(untimed))
        # A strategy's turn leaves the small all-reduce of this module in every pass.
        undo.enter_context(replaced(unused, "dist", untimed(vars(unused)["dist"])))


class _UntimedCollectives:
    """Stands in for ``torch.distributed`` in a module that makes collectives. FSDP's all-reduce has no other seam."""

    def __init__(self, inner: Any, pause: Pause) -> None:
        self._inner = inner
        self._pause = pause

    def __getattr__(self, name: str) -> Any:
        attribute = getattr(self._inner, name)
        is_a_collective = name.startswith(("all_gather", "reduce_scatter", "all_reduce"))
        return partial(_untimed, self._pause, attribute) if is_a_collective else attribute


class SwitchableZeRO(Switchable):
    """``on_exchange`` is called after each backward pass that has one. DeepSpeed ends its exchange only then.

    Args:
        frozen: the program's engines without an optimizer, now and later. They get the strategy too.
    """

    sends_weights = True

    def __init__(self, engine: Any, frozen: Iterable[Any], on_exchange: Callable[[Switchable], None]) -> None:
        super().__init__(engine.module, on_exchange)
        self.stage = int(engine.zero_optimization_stage())
        self._engine = engine
        self._frozen = frozen
        wrap(engine, "allreduce_gradients", self._end_the_exchange)

    def _end_the_exchange(self, end: Callable[..., None], /, *args: Any, **kwargs: Any) -> None:
        end(*args, **kwargs)
        if self.stage > 1 or self._engine.is_gradient_accumulation_boundary():
            self._note_an_exchange()

    def takes_strategies(self, hosts: Hosts) -> bool:
        return hosts.are_several

    def exchange_untimed(self, pause: Pause, undo: ExitStack) -> None:
        wrap_collectives(partial(_untimed, pause), undo)

    @property
    def _models(self) -> list[Any]:
        return [self._engine, *(each for each in self._frozen if attached_engine_of(each.module) is None)]


def _untimed(pause: Pause, collective: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
    with pause():
        work = collective(*args, **kwargs)
        if work is not None:
            work.wait()
    return work
