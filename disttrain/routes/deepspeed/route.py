"""Gives the DeepSpeed engines of a program one strategy. Every entry point builds a :class:`ZeroRoute`."""

from collections.abc import Iterator
from typing import Any
from weakref import WeakKeyDictionary

from disttrain.core.errors import UserError, users_mistakes
from disttrain.core.log import logger
from disttrain.core.parameters import exchange_device
from disttrain.routes.deepspeed import support
from disttrain.routes.deepspeed.account import ZeroAccount
from disttrain.routes.deepspeed.engines import AttachedEngine, attached_engine_of
from disttrain.routes.handshake import handshake_for_attach
from disttrain.routes.refusals import refuse_other_accelerators
from disttrain.routes.shard_exchange.exchange import FullShard, processes_per_host
from disttrain.strategies import StrategyConfig
from disttrain.strategies.every_step import InGroupsConfig
from disttrain.worlds import TorchWorld
from disttrain.worlds.process.rendezvous import prepare_gloo
from disttrain.worlds.same_start import logs_for_host

ON_ONE_HOST = (
    "the run has one host, so DeepSpeed keeps its own collectives, and {name} changes nothing. To compress on a slow bus too, "
    "set strategy.group_size=1, or to the number of GPUs that have a fast link and may share a copy of the weights"
)
UNKNOWN_VERSION = (
    "note: disttrain was tested with DeepSpeed {oldest} to {newest}. It accepts {library}, because that has the same inner "
    "functions, and has passed the proofs at the start"
)
UNSAVED_ERRORS = (
    "note: {name} keeps error feedback, which DeepSpeed's checkpoints lack. It begins empty after a restart: what was not yet "
    "sent of the last gradients is lost, and the run does not repeat bitwise. quantized with 4 bits has no state"
)
ATTACHED_ALREADY = (
    "this DeepSpeed engine's model has a strategy already: call finish() on that first. If the command `disttrain attach` has "
    "given it, start the program without that command, or remove its call of disttrain.attach()"
)


class ZeroRoute:
    """Gives engines the strategy ``config``. All processes must make the same calls.

    Attributes:
        account: counts for all engines; None before the first.
    """

    account: ZeroAccount | None = None
    _world: TorchWorld

    def __init__(self, config: StrategyConfig, seed: int = 0, announces: bool = True) -> None:
        support.refuse_other_strategies(config)
        self._config = config
        self._seed = seed
        self._announces = announces
        self._engines = WeakKeyDictionary[AttachedEngine, None]()  # in an order that all processes share

    def attach(self, engine: Any) -> None:
        """Replaces an engine's collectives, unless there is nothing to gain, and says what it does."""
        if attached_engine_of(engine.module) is not None:
            raise UserError(ATTACHED_ALREADY)
        account = self.account or self._connect(engine)
        if engine.zero_optimization_stage() == 0 and not support.trains(engine):  # it sends nothing
            return
        exchange = self._exchange_for(engine)
        attached = AttachedEngine(engine, exchange, account)
        self._engines[attached] = None
        if exchange is not None:
            self._tell(f"{self._config.name} runs under ZeRO-{engine.zero_optimization_stage():d}: {attached.description}")
        if support.trains(engine):
            account.has_a_route |= exchange is not None
            for note in self._notes_on(exchange):
                self._tell(note)

    def _connect(self, engine: Any) -> ZeroAccount:
        prepare_gloo()
        self._world = TorchWorld(device=exchange_device(engine.device))
        self._seed = handshake_for_attach(self._world, None, self._config, steps=None, seed=self._seed)
        with users_mistakes(f"strategy {self._config.name}: "):
            self._config.check_world(self._world.size)
        self.account = ZeroAccount(self._config.name, self._world)
        return self.account

    def _exchange_for(self, engine: Any) -> FullShard | None:
        """Each engine has an exchange of its own, because it has its own steps and its own scale of the loss."""
        config = self._config
        if not isinstance(config, InGroupsConfig) or processes_per_host(self._world, config) == self._world.size:
            return None
        refuse_other_accelerators(engine.device)
        exchange = FullShard(self._world, config, self._seed)
        support.refuse_unsupported(engine, exchange.keeps_a_copy)
        return exchange

    def _notes_on(self, exchange: FullShard | None) -> Iterator[str]:
        name = self._config.name
        if exchange is None:
            yield ON_ONE_HOST.format(name=name) if name != "ddp" else "DeepSpeed keeps its own collectives"
            return
        if not support.is_a_known_version():
            yield UNKNOWN_VERSION.format(oldest=support.OLDEST, newest=support.NEWEST, library=support.library())
        if exchange.keeps_errors:
            yield UNSAVED_ERRORS.format(name=name)

    def _tell(self, text: str) -> None:
        if self._announces and logs_for_host(self._world):
            logger.info("%s", text)

    def close(self) -> None:
        """Leaves the engines to DeepSpeed."""
        for attached in list(self._engines):
            attached.close()
        self._engines.clear()
        if self.account is not None:
            self.account.close()

    def log_the_gain(self) -> None:
        """One process may call it alone."""
        if self.account is not None:
            self.account.log_the_gain()
