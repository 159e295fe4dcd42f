"""A world whose workers come and go. They share nothing but a log in a hub or bucket; see `elastic/protocol/`.

Its one primitive is the gather, from which the mean and the broadcast follow. Who has contributed is known only afterwards.

- A gather on a lane is a round of the log. All lanes are one, so every worker goes through the same rounds in the same order.
  Jobs that were started beside each other send their payloads without waiting for the earlier rounds to close.
- A gather on the world itself is for what does not enter the model. It is named by its step, so a worker that skips steps may
  skip it too.

A worker that is cut off hears only itself. So it always reaches the end of its step, where it can save or load a snapshot.
"""

import hashlib
from collections.abc import Sequence
from datetime import timedelta
from typing import Any, Self

import torch

from disttrain.elastic.protocol import rules
from disttrain.elastic.protocol.connection import Patience, as_user_errors
from disttrain.elastic.protocol.log import Log, Outcome
from disttrain.elastic.protocol.messages import Facts, Record
from disttrain.elastic.protocol.run_state import RunState, new_spec
from disttrain.elastic.store.base import Store
from disttrain.forwarding import legacy
from disttrain.log import logger
from disttrain.worlds.gathering_world import GatheringWorld
from disttrain.worlds.round_lane import RoundLane
from disttrain.worlds.traffic import Traffic
from disttrain.worlds.world import CPU, Lane

SILENCES_TO_START = 6
LEFT = "it has left the run"
"""The reason of a worker that goes of its own accord."""


class ElasticWorld(GatheringWorld):
    """The workers of an elastic run. ``size`` is the number that began it, and ``rank`` this worker's own number.

    :meth:`enter` makes one. ``membership`` is this worker's ``Log``, and a ``timeout`` replaces the patience of its connection.
    """

    def __init__(
        self,
        membership: Log,
        timeout: timedelta | None = None,
        debug: bool = False,
        traffic: Traffic | None = None,
        device: torch.device = CPU,
        name: str = "world",
    ) -> None:
        log: Log = getattr(membership, "log", membership)  # a Membership of version 0.1 has one
        super().__init__(log, traffic or Traffic(), device, debug)
        self.name = name
        self.timeout = timeout
        if timeout is not None:
            log.run_state.set_patience(Patience.from_timeout(timeout.total_seconds()))
        self.rounds: RoundLane | None = None
        self._first_step: int | None = None
        self._has_waited = self._has_waited_in_vain = False
        self._ended_step = 0
        self._moment, self._calls_in_moment = "", 0
        self._last_members = log.last.members
        log.on_record = self._note
        if log is not membership:
            legacy("api_elastic").adopt(self, membership)

    @classmethod
    def enter(cls, medium: Store, timeout_seconds: float, worker: int | None = None, debug: bool = False) -> Self:
        """Enters a run as ``worker``. Without a number, it starts the run alone, or gets a number if somebody has started it."""
        proposal = new_spec(1) if worker is None else None
        run_state = RunState.open(medium, Patience.from_timeout(timeout_seconds), proposal)
        if proposal is not None:
            with as_user_errors():
                worker = 0 if run_state.spec == proposal else run_state.enrol(proposal.place)
        assert worker is not None
        return cls(Log(run_state, worker), debug=debug)

    def lane(self, name: str, ranks: Sequence[int] | None = None, in_step: bool = False) -> Lane:
        if ranks is not None or in_step:
            raise ValueError("an elastic run has no lanes for groups of workers or for gradients")
        self.rounds = self.rounds or RoundLane(self)
        return self.rounds

    # --- who is there ------------------------------------------------------------------------------------------------

    def note_members(self, record: Record) -> None:
        if not self.participant.is_leaving:  # otherwise one neighbour after the other would take the lead
            self._last_members = record.members

    def _note(self, record: Record) -> None:
        self.note_members(record)
        self.participant.note_record(record)

    @property
    def members(self) -> list[int]:
        """This worker, and those that took part in its last round."""
        return sorted({self.log.worker, *self._last_members} - self._dead)

    @property
    def _dead(self) -> set[int]:
        ended = self.log.run_state.ended
        return {worker for worker, notice in ended.items() if notice.kind == "gone" and notice.text != LEFT} - {self.log.worker}

    def neighbours(self) -> list[int]:
        """Returns the workers that save into this host's folder together. The first one writes for all."""
        run_state, dead = self.log.run_state, self._dead
        everybody = range(len(rules.places(run_state.spec, run_state.notices)))
        alive = [worker for worker in everybody if self.log.is_neighbour(worker) and worker not in dead]
        here = [worker for worker in self._last_members if worker in alive] or alive[:1]
        return here[:1] if self.log.is_cut_off else here  # the others may be at other steps

    @property
    def leads(self) -> bool:
        """Whether this worker writes for its host."""
        return self.neighbours()[0] == self.log.worker

    @property
    def lost(self) -> dict[int, str]:
        """The workers that have been there and are not any more, with the reason."""
        gone = {worker: notice.text for worker, notice in self.log.run_state.ended.items() if notice.kind == "gone"}
        return {worker: reason for worker, reason in sorted((self.log.last.lost | gone).items()) if worker != self.log.worker}

    # --- exchanges that do not enter the model -----------------------------------------------------------------------

    def begin(self) -> None:
        """Notes that training begins after the present step."""
        self._first_step = self._ended_step = self.participant.step

    def end_step(self) -> None:
        self._ended_step = self.participant.step

    @property
    def is_starting(self) -> bool:
        """Whether this worker has not trained yet. Founders then wait for each other without limit, and newcomers for nobody."""
        return self._first_step is None or self.participant.step == self._first_step

    def _meet(self, payload: memoryview) -> Outcome | None:
        starts, step = self.is_starting, self.participant.step
        if starts and (self.size == 1 or not self.log.is_founder):
            return None
        moment = "start" if starts else f"{step}-{'after' if step == self._ended_step else 'in'}"
        self._calls_in_moment = self._calls_in_moment + 1 if moment == self._moment else 0
        self._moment = moment
        outcome = self.log.exchange_aside(f"{moment}-{self._calls_in_moment}", 0 if starts else step, payload, needs_all=starts)
        self.count_sent_bytes()
        if self._first_step is None and (outcome is None or len(outcome.contributors) < self.size):
            raise RuntimeError(self.log.connection.given_up or "a worker was lost before all had begun to train")
        return outcome

    def exchange_facts(self, facts: dict[str, Any]) -> list[dict[str, Any]]:
        """Before training, a newcomer hears what the founders have said with the same keys, followed by its own facts."""
        if not self.is_starting:
            return super().exchange_facts(facts)
        name = f"start/{hashlib.sha256(' '.join(facts).encode()).hexdigest()[:16]}"
        with as_user_errors():
            if not self.log.is_founder:
                return [*self._founders_facts(name), facts]
            everybody = super().exchange_facts(facts)
            if self.rank == 0:
                self.log.connection.create(name, Facts(everybody=everybody).encode())
        return everybody

    def _founders_facts(self, name: str) -> list[dict[str, Any]]:
        """Waits for them while the first worker is still starting. Returns none if that one has not said them."""
        run_state, connection = self.log.run_state, self.log.connection
        data = connection.get(name)
        if data is None and not (run_state.newest.number or 0 in run_state.ended or self._has_waited_in_vain):
            if not self._has_waited:
                logger.info("waiting for the run's first worker, which is still starting")
            self._has_waited = True
            found: list[bytes] = []
            connection.spawn(lambda: found.append(connection.await_object(name, unless=lambda: run_state.newest.number > 0)))
            run_state.wait_while_anybody_lives(
                lambda: found or run_state.newest.number or 0 in run_state.ended, SILENCES_TO_START
            )
            data = connection.get(name)
            self._has_waited_in_vain = data is None
        return [] if data is None else Facts.decode(data).everybody
