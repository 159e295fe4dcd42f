"""The public state of a run: its spec, the notices, and the newest record. Workers and launchers both read it."""

import secrets
import socket
from collections.abc import Callable
from dataclasses import replace
from typing import Any, Self

from disttrain.elastic.protocol import rules
from disttrain.elastic.protocol.clock import Clock
from disttrain.elastic.protocol.connection import LOOKS, Condition, Connection, Patience, as_user_errors
from disttrain.elastic.protocol.messages import PROTOCOL, Notice, Record, RunSpec
from disttrain.elastic.store.base import Store
from disttrain.errors import UserError


def new_spec(founders: int, **terms: Any) -> RunSpec:
    """Returns the spec of a run that begins on this host."""
    return RunSpec(protocol=PROTOCOL, founders=founders, place=secrets.token_hex(8), host=socket.gethostname(), **terms)


def read_spec(store: Store, patience: Patience, proposal: RunSpec | None, clock: Clock | None) -> RunSpec:
    """Returns the run's spec, which is ``proposal`` if it has had none. Raises a UserError soon if that fails."""
    connection = Connection(store, Patience(patience.silence, patience.stuck, unreachable=patience.silence), clock)
    with as_user_errors():
        if proposal is not None:
            connection.create("run", proposal.encode())
        data = connection.get("run")
        if data is None:
            raise UserError("there is no run for this line: copy the whole line that the run has printed when it last started")
        spec = RunSpec.decode(data)
    if spec.protocol != PROTOCOL:
        versions = f"the run speaks version {spec.protocol} of the protocol, and this host version {PROTOCOL}"
        raise UserError(f"{versions}: install the same version of disttrain on all hosts")
    return spec


class RunState:
    """Follows a run in two threads.

    Attributes:
        notices: all notices so far, in order.
        newest: the newest record that is known. Records before it may have been skipped.
    """

    def __init__(self, connection: Connection, spec: RunSpec) -> None:
        self.connection, self.spec = connection, spec
        self.notices: list[Notice] = []
        self.newest = rules.first_record(spec)
        self.is_far_behind: Callable[[], bool] = lambda: True
        self.on_notice: Callable[[], None] = lambda: None

    @classmethod
    def open(
        cls, store: Store, patience: Patience | None = None, proposal: RunSpec | None = None, clock: Clock | None = None
    ) -> Self:
        """Reads all that there is, and goes on reading. With a ``proposal``, starts the run unless somebody else has."""
        connection = Connection(store, patience, clock)
        run_state = cls(connection, read_spec(store, connection.patience, proposal, clock))
        run_state.set_patience(connection.patience)
        with as_user_errors():
            run_state._skip_to_newest()
            while run_state._read_notice(len(run_state.notices), 0.0):
                pass
        connection.spawn(run_state._follow_notices)
        connection.spawn(run_state._follow_records)
        return run_state

    def set_patience(self, patience: Patience) -> None:
        """Sets the connection's patience. A hub that the first host serves cannot come back, so refusals get a limit."""
        self.connection.patience = replace(patience, refused=patience.stuck) if self.spec.serves_hub else patience

    def close(self) -> None:
        self.connection.give_up("this process has left the run")
        self.connection.store.close()

    # --- notices -----------------------------------------------------------------------------------------------------

    def post(self, kind: Any, worker: int | None = None, text: str = "", place: str = "") -> int:
        """Appends a notice, exactly once; returns its number."""
        notice = Notice(kind=kind, nonce=secrets.token_hex(8), worker=worker, text=text, place=place)
        number = len(self.notices)
        while True:
            if self.connection.create(f"notice/{number}", notice.encode()):
                self._add(number, notice)
            while len(self.notices) <= number:
                self._read_notice(number, self.connection.patience.poll)
            if self.notices[number] == notice:
                return number
            number += 1

    def post_briefly(self, kind: Any, worker: int, text: str = "") -> None:
        """Appends a notice, but does not wait long for that. The others do without it, only more slowly."""
        posted: list[int] = []
        self.connection.spawn(lambda: posted.append(self.post(kind, worker, text)))
        with self.connection.changed:
            self.connection.changed.wait_for(lambda: posted or self.connection.given_up, self.connection.patience.poll)

    def enrol(self, place: str) -> int:
        """Returns the number of a new worker, which nobody else has had."""
        number = self.post("hello", text=socket.gethostname(), place=place)
        return len(rules.places(self.spec, self.notices[:number]))

    @property
    def ended(self) -> dict[int, Notice]:
        """The workers whose processes have ended, with the first notice of it."""
        last = (each for each in reversed(self.notices) if each.kind in ("gone", "done", "halt"))
        return {each.worker: each for each in last if each.worker is not None}

    @property
    def is_over(self) -> bool:
        """Whether some worker has reached the end of the run, or has stopped it."""
        return self._end in ("done", "halt")

    @property
    def is_abandoned(self) -> bool:
        """Whether the first host, which served the hub, is known to have died before the run's end."""
        return self._end == "abandoned"

    @property
    def _end(self) -> str | None:
        return next((each.kind for each in self.notices if each.kind in ("done", "halt", "abandoned")), None)

    def is_deserted(self, but: int) -> bool:
        """Whether all workers except one have ended."""
        return len(self.ended.keys() | {but}) == len(rules.places(self.spec, self.notices))

    @property
    def present(self) -> list[int]:
        """The workers that the open round waits for, the longest-serving first."""
        return rules.awaited(self.newest, self.notices)

    def _follow_notices(self) -> None:
        while True:
            self._read_notice(len(self.notices), self.connection.patience.poll)

    def _read_notice(self, number: int, wait: float) -> bool:
        data = self.connection.get(f"notice/{number}", wait)
        if data is not None:
            self._add(number, Notice.decode(data))
        return data is not None

    def _add(self, number: int, notice: Notice) -> None:
        with self.connection.changed:
            if len(self.notices) == number:
                self.notices = [*self.notices, notice]  # a new list, so that readers need no lock
                self.connection.changed.notify_all()
                self.on_notice()

    # --- records -----------------------------------------------------------------------------------------------------

    def record(self, number: int) -> Record:
        """Returns a record, and waits for it if necessary."""
        if number == 0:
            return rules.first_record(self.spec)
        record = Record.decode(self.connection.await_object(f"record/{number}"))
        self.note(record)
        return record

    def note(self, record: Record) -> None:
        with self.connection.changed:
            if record.number > self.newest.number:
                self.newest = record
                self.connection.changed.notify_all()

    def count_beats(self, round: int, worker: int, known: int = 0) -> int:
        return self.connection.first_free(f"round/{round}/alive/{worker}/", known)

    def wait_while_anybody_lives(self, condition: Condition, silences: int) -> bool:
        """Returns True once ``condition`` holds, or False if no member has shown life for so many times the grace."""
        connection = self.connection
        seen: tuple[int, int, dict[int, int]] = (0, 0, {})
        quiet_looks = 0
        while not connection.wait_for(condition, connection.patience.beat):
            round = self.newest.number + 1
            known = seen[2] if seen[0] == round else {}
            beats = {worker: self.count_beats(round, worker, known.get(worker, 0)) for worker in self.present}
            now = (round, connection.lasting_failures, beats)
            quiet_looks = quiet_looks + 1 if now == seen else 0
            seen = now
            if quiet_looks >= silences * LOOKS:
                return False
        return True

    def _follow_records(self) -> None:
        while True:
            self.record(self.newest.number + 1)
            if self.is_far_behind():
                self._skip_to_newest()

    def _skip_to_newest(self) -> None:
        known = self.newest.number
        newest = self.connection.first_free("record/", known + 1) - 1
        if newest > known:
            self.record(newest)
