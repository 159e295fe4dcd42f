"""Keeps the engines in a site's processes in step. The first one's follows the timetable, and the others do as it does."""

from collections.abc import Callable
from typing import Any

import torch
from torch import Tensor

from disttrain.driver.sharded.division import FILLER, Piece
from disttrain.driver.sharded.part import ShardedPart
from disttrain.strategies.base import Strategy, StrategyConfig
from disttrain.strategies.local_updates.engine import LocalUpdates
from disttrain.strategies.local_updates.thin_link import ThinLink
from disttrain.strategies.needs import OUR_BEST, SHARDED, refuse_unmet

OF_A_FRAGMENT = ("close", "land", "note_changes", "refine")
OF_THE_MODEL = ("open", "settle", "finish", "join", "rejoin", "recover")
"""The engine's methods that read or move the parameters."""
VECTORS = ("anchor", "momentum", "landed")
"""The entries of the shared state of which a process has its part. It has all of the others."""


def engine_for(config: StrategyConfig) -> LocalUpdates:
    """Returns a strategy without what decides its timetable. Raises a ValueError if it cannot work on parts of a model."""
    refuse_unmet(config.needs(), SHARDED)
    strategy = config.build()
    if not isinstance(strategy, LocalUpdates):
        raise ValueError(f"name={config.name} has no rounds, in which sharded sites would exchange: {OUR_BEST}")
    engine = strategy.config.build()
    assert isinstance(engine, LocalUpdates)
    if isinstance(engine, ThinLink) and isinstance(strategy, ThinLink):
        engine.may_retime, engine.fewest_steps_to_refine = strategy.may_retime, strategy.fewest_steps_to_refine
    return engine


def small_state(strategy: Strategy) -> dict[str, Tensor]:
    """Returns the entries of the shared state that do not grow with the model."""
    return {name: state for name, state in strategy.shared.items() if name not in VECTORS}


class Engines:
    """Makes tasks of the methods of this process's ``engine``, which has begun with the ``part``."""

    def __init__(self, engine: LocalUpdates, part: ShardedPart) -> None:
        self._engine, self._part, self._crew = engine, part, part.crew
        self._is_live = False
        crew = part.crew
        crew.brief, crew.hear = engine.clock, engine.set_clock
        for name in (*OF_A_FRAGMENT, *OF_THE_MODEL):
            if hasattr(engine, name):
                setattr(engine, name, self._in_all(name, getattr(engine, name)))
        self.read, self.write = crew.task("read", part.read), crew.task("write", part.write)
        self.take_evaluation = self._in_all("take", lambda: part.x.copy_(engine.evaluation()))
        self.sample_anchor = crew.task("sample", self._sample_anchor)
        self.whole_state = crew.task("collect", self._whole_state)
        self._keep_small_state = crew.task("small", self._copy_small_state)
        self._spread_state, self._whole = crew.task("spread", self._keep_own_state), dict[str, Tensor]()

    def _in_all(self, name: str, method: Callable[..., Any]) -> Callable[..., Any]:
        """Returns ``method`` as a task in which the vector equals the parameters, and these get its changes."""
        part = self._part

        @torch.no_grad()
        def work(number: int | None, *more: Any) -> Any:
            arguments = more if number is None else (self._engine.fragments[number], *more)
            if self._is_live:
                return method(*arguments)
            part.read(number)
            version, self._is_live = part.x._version, True
            result = method(*arguments)
            self._is_live = False
            if self._crew.any(part.x._version != version):
                part.write(number)
            return result

        task = self._crew.task(name, work)
        if name in OF_A_FRAGMENT:
            return lambda fragment, *more: task(fragment.number, *more)
        return lambda *more: task(None, *more)

    def _sample_anchor(self, *places: int | None) -> Tensor:
        """Only the first process needs to know the ``places``, which are those of a slice."""
        return self._part.entries(self._engine.anchor, slice(*self._crew.agreed(places)))

    def pieces(self) -> dict[str, Tensor]:
        """Returns views of all state that this process keeps for parameters, by names that no division changes."""
        engine, pieces = self._engine, dict[str, Tensor]()
        vectors = self._vectors() | {name: own for name, own in engine.local.items() if "." not in name}  # not the errors
        for fragment in engine.fragments:
            for unit, inside in zip(fragment.units, fragment.layout.units, strict=True):
                states = {kind: unit.flat(vector) for kind, vector in vectors.items()} | engine.errors_of(fragment, inside)
                if unit.name != FILLER:
                    pieces |= {f"{kind} of {unit.name} in fragment {fragment.number}": each for kind, each in states.items()}
        return pieces

    # --- snapshots ---------------------------------------------------------------------------------------------------

    def _vectors(self) -> dict[str, Tensor]:
        shared = self._engine.shared
        return {name: shared[name] for name in VECTORS if name in shared and shared[name].numel()}

    def _place(self, name: str, piece: Piece, whole: Tensor) -> Tensor:
        if name != "landed":
            return piece.in_model.flat(whole)
        earlier = sum(fragment.layout.d for fragment in self._part.division.whole[: piece.fragment])
        return piece.in_fragment.flat(whole[:, earlier:])

    def _whole_state(self) -> dict[str, Tensor]:
        """Returns the shared state of a whole model in the first process, with copies of the vectors in the host's memory."""
        self._part.model.reshard()  # or only the first process would, when it looks at the module's buffers
        crew, division, state = self._crew, self._part.division, self._engine.shared
        for name, own in self._vectors().items():
            if not crew.is_first:
                for piece in division.pieces_of(keeper=crew.rank):
                    crew.send(piece.at_keeper.flat(own), 0)
                continue
            state[name] = own.new_zeros(1, division.layout.d, device="cpu")
            for piece in division.pieces:
                values = crew.receive(piece.keeper) if piece.keeper else piece.at_keeper.flat(own)
                self._place(name, piece, state[name]).copy_(values)
        return state

    def spread_state(self, whole: dict[str, Tensor]) -> None:
        """Gives every engine its part of a :meth:`whole_state` that the first process has overwritten."""
        self._whole = whole
        self.spread_small_state()
        self._spread_state()
        self._whole = {}

    def spread_small_state(self) -> None:
        self._keep_small_state(small_state(self._engine))

    def _copy_small_state(self, small: dict[str, Tensor]) -> None:
        for name, state in small_state(self._engine).items():
            state.copy_(small[name])

    def _keep_own_state(self) -> None:
        crew = self._crew
        for name, own in self._vectors().items():
            for piece in self._part.division.pieces_of(keeper=None if crew.is_first else crew.rank):
                values = self._place(name, piece, self._whole[name]) if crew.is_first else crew.receive(0)
                if piece.keeper == crew.rank:
                    piece.at_keeper.flat(own).copy_(values)
                else:
                    crew.send(values, piece.keeper)
