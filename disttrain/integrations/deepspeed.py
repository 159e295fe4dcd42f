"""``disttrain.attach`` for a DeepSpeed engine, and for a Trainer that builds one."""

from collections.abc import Callable, Iterable, Iterator
from functools import partial
from typing import Any, NoReturn
from weakref import WeakKeyDictionary

from torch import nn

from disttrain.core.log import at_any_level, logger
from disttrain.core.wrapping import wrap
from disttrain.integrations.handle import Handle, NotStarted
from disttrain.integrations.request import Request
from disttrain.optim import OptimizerConfig
from disttrain.routes.account import RouteAccount
from disttrain.routes.base import Route, RouteSetup
from disttrain.routes.choice import route_for
from disttrain.routes.deepspeed import engine_in
from disttrain.routes.deepspeed.route import after_each_new_engine
from disttrain.routes.deepspeed.support import refuse_other_strategies, refuse_what_needs_a_driver
from disttrain.worlds.same_start import logs_for_host
from disttrain.worlds.traffic import Traffic


class ZeroHandle(Handle):
    """Has the counters and the end of any handle. DeepSpeed keeps the optimizer and the checkpoints, so there is no driver."""

    _account: RouteAccount | None = None
    _module: nn.Module

    def __init__(self, request: Request) -> None:
        super().__init__()
        self._request = request
        self._routes = WeakKeyDictionary[Route, None]()  # in an order that all processes share
        self._is_running = False
        self._logs = False

    def begin(self, module: nn.Module) -> None:
        """Begins to count anew. A training that has ended with an error has left its routes behind."""
        self._close_the_routes()
        self._account = RouteAccount(self._request.strategy.name)
        self._module = module
        self._is_running = True

    def attach_to(self, engine: Any) -> None:
        request = self._request
        route = route_for(engine, RouteSetup(request.strategy, self.traffic, request.seed))
        self._counted.add(route)
        self._routes[route] = None
        self._logs = logs_for_host(route.world)
        self._log(route.announcement(request.strategy.name))

    def _log(self, lines: Iterable[str]) -> None:
        for line in lines if self._logs else ():
            logger.info("%s", line)

    def _close_the_routes(self) -> None:
        for route in list(self._routes):
            route.close()
        self._routes.clear()
        if self._account is not None:
            self._account.close()

    @property
    def _counted(self) -> RouteAccount:
        return self._account or self._started()

    @property
    def traffic(self) -> Traffic:
        return self._counted.traffic

    @property
    def step(self) -> int:
        return self._counted.steps

    def summary(self) -> dict[str, Any]:
        return self._counted.summary()

    def finish(self) -> nn.Module:
        """Gives DeepSpeed its collectives back."""
        account = self._counted
        if self._is_running:
            self._is_running = False
            self._close_the_routes()
            with at_any_level():
                self._log(account.closing_lines())
        return self._module

    def _started(self) -> NoReturn:
        raise NotStarted("under DeepSpeed, a handle has traffic, step, summary() and finish(), once training has begun")


def attach(model: Any, optimizer: Any, request: Request, privacy: object) -> Handle:
    """Attaches to an engine now, and to a Trainer whenever it trains. ``optimizer`` is not needed: the engine has one."""
    joins = request.line is not None or privacy is not None  # privacy is for elastic runs
    refuse_what_needs_a_driver(joins, has_an_optimizer=isinstance(optimizer, OptimizerConfig))
    refuse_other_strategies(request.strategy)
    handle = ZeroHandle(request)
    engine = engine_in(model)
    if engine is None:
        method = "train" if hasattr(model, "callback_handler") else "fit"
        wrap(model, method, partial(_train, model, handle))
    else:
        handle.begin(engine.module)
        handle.attach_to(engine)
    return handle


def _train(trainer: Any, handle: ZeroHandle, train: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
    """Attaches to the engines that a Trainer has already, such as a frozen reference, and those that it builds."""
    handle.begin(trainer.model)
    for engine in dict.fromkeys(_engines_of(trainer)):
        handle.attach_to(engine)
    with after_each_new_engine(handle.attach_to):
        result = train(*args, **kwargs)
    handle.finish()
    return result


def _engines_of(trainer: Any) -> Iterator[Any]:
    for value in vars(trainer).values():
        yield from filter(None, map(engine_in, value if isinstance(value, list) else [value]))
