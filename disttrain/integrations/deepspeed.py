"""``disttrain.attach`` for a DeepSpeed engine, and for a Trainer that builds one."""

from collections.abc import Callable, Iterator
from functools import partial
from typing import Any, NoReturn

from torch import nn

from disttrain.core.wrapping import replaced, wrap
from disttrain.integrations.handle import Handle, NotStarted
from disttrain.integrations.request import Request
from disttrain.optim import OptimizerConfig
from disttrain.routes.deepspeed import engine_in
from disttrain.routes.deepspeed.account import ZeroAccount
from disttrain.routes.deepspeed.engines import initialize_anew
from disttrain.routes.deepspeed.route import ZeroRoute
from disttrain.routes.deepspeed.support import refuse_other_strategies, refuse_what_needs_a_driver
from disttrain.worlds.traffic import Traffic


class ZeroHandle(Handle):
    """Has the counters and the end of any handle. DeepSpeed keeps the optimizer and the checkpoints, so there is no driver."""

    _route: ZeroRoute | None = None
    _module: nn.Module
    _has_finished = False

    def begin(self, request: Request, module: nn.Module) -> ZeroRoute:
        """Returns a new route. A training that has ended with an error has left its own behind."""
        if self._route is not None:
            self._route.close()
        self._route = ZeroRoute(request.strategy, request.seed)
        self._module = module
        self._has_finished = False
        return self._route

    @property
    def _account(self) -> ZeroAccount:
        return (self._route or self._started()).account or self._started()

    @property
    def traffic(self) -> Traffic:
        return self._account.traffic

    @property
    def step(self) -> int:
        return self._account.steps

    def summary(self) -> dict[str, Any]:
        return self._account.summary()

    def finish(self) -> nn.Module:
        """Gives DeepSpeed its collectives back."""
        route = self._route or self._started()
        if not self._has_finished:
            self._has_finished = True
            route.close()
            route.log_the_gain()
        return self._module

    def _started(self) -> NoReturn:
        raise NotStarted("under DeepSpeed, a handle has traffic, step, summary() and finish(), once training has begun")


def attach(model: Any, optimizer: Any, request: Request, privacy: object) -> Handle:
    """Attaches to an engine now, and to a Trainer whenever it trains. ``optimizer`` is not needed: the engine has one."""
    joins = request.line is not None or privacy is not None  # privacy is for elastic runs
    refuse_what_needs_a_driver(joins, has_an_optimizer=isinstance(optimizer, OptimizerConfig))
    refuse_other_strategies(request.strategy)
    handle = ZeroHandle()
    engine = engine_in(model)
    if engine is None:
        method = "train" if hasattr(model, "callback_handler") else "fit"
        wrap(model, method, partial(_train, model, request, handle))
    else:
        handle.begin(request, engine.module).attach(engine)
    return handle


def _train(trainer: Any, request: Request, handle: ZeroHandle, train: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
    """Attaches to the engines that a Trainer has already, such as a frozen reference, and those that it builds."""
    from deepspeed import DeepSpeedEngine

    route = handle.begin(request, trainer.model)
    for engine in dict.fromkeys(_engines_of(trainer)):
        route.attach(engine)
    original = DeepSpeedEngine.__init__

    def initialize(engine: Any, /, *arguments: Any, **options: Any) -> None:
        initialize_anew(original, engine, *arguments, **options)
        route.attach(engine)

    with replaced(DeepSpeedEngine, "__init__", initialize):
        result = train(*args, **kwargs)
    handle.finish()
    return result


def _engines_of(trainer: Any) -> Iterator[Any]:
    for value in vars(trainer).values():
        yield from filter(None, map(engine_in, value if isinstance(value, list) else [value]))
