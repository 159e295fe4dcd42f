"""Follows the public state of a run: its spec, the notices, and the newest record. Workers and launchers both read it."""

import secrets
import socket
from collections.abc import Callable, Sequence
from contextlib import ExitStack, suppress
from dataclasses import replace
from typing import Any, NamedTuple, Self

from disttrain.core.errors import UserError
from disttrain.hub.protocol import rules, sites
from disttrain.hub.protocol.clock import Clock
from disttrain.hub.protocol.connection import (
    POLLS_PER_SILENCE,
    Cancelled,
    Condition,
    Connection,
    Forgotten,
    Timeouts,
    as_user_errors,
)
from disttrain.hub.protocol.messages import PROTOCOL, READABLE, Notice, Record, RunSpec, RunTerms, Summary
from disttrain.hub.protocol.notices import Notices
from disttrain.hub.protocol.polling import PollSchedule, pause_after
from disttrain.hub.store.base import MAX_OBJECT_BYTES, Store

EARLY_STEPS = 32
"""A run whose sites have all ended within this many steps begins again with the next site that comes."""
SILENCES_BETWEEN_POLLS = 3
"""A process that does not train, such as a launcher, polls a bucket for records this seldom, unless a notice has come."""
NOTICES_IN_A_SUMMARY = 32
"""A summary is written after this many more notices, so no process that enters reads more than that."""
SUMMARIES_KEPT = 8
"""A hub keeps this many summaries, and their notices."""
HAS_A_GAP = "the hub has lost a part of this run, as it may if its folder was copied while it ran"


def new_spec(founders: int, **terms: Any) -> RunSpec:
    """Returns the spec of a run that begins on this host."""
    return RunSpec(protocol=PROTOCOL, founders=founders, place=secrets.token_hex(8), host=socket.gethostname(), **terms)


def read_spec(
    store: Store,
    timeouts: Timeouts,
    proposal: RunSpec | None,
    clock: Clock | None,
    only_reads: bool = False,
    attempt: int | None = None,
) -> tuple[RunSpec, int]:
    """Returns the run's spec, which follows ``proposal`` if it has had none, and the number of attempts that have failed.

    It reads the newest attempt, unless an ``attempt`` is given. An unreachable store raises a UserError after a short timeout.
    """
    connection = Connection(store, Timeouts(timeouts.silence, timeouts.stuck, unreachable=timeouts.silence), clock)
    with as_user_errors():
        failed = connection.first_free("attempt/", 0) if attempt is None else attempt
        name = name_of_spec(failed)
        if proposal is not None:
            if terms := connection.get("terms"):
                proposal = proposal.model_copy(update={"least": RunTerms.decode(terms).least})
            connection.create(name, proposal.model_copy(update={"host": store.site_name or proposal.host}).encode())
        data = connection.get(name)
        if data is None:
            raise UserError(
                "there is no run for this line: copy the whole line that the run has printed when it last started, or wait "
                "until its first host has begun it"
            )
        spec = RunSpec.decode(data)
    if store.is_private and spec.protocol < PROTOCOL and not (only_reads or spec.config):
        raise UserError("an earlier version of disttrain has begun this run: its owner lets it go on by `disttrain continue-run`")
    check_protocol(spec, only_reads)
    return spec, failed


def check_protocol(spec: RunSpec, only_reads: bool = False) -> None:
    if spec.protocol not in (READABLE if only_reads else [PROTOCOL]):
        versions = f"the run speaks version {spec.protocol} of the protocol, and this host version {PROTOCOL}"
        raise UserError(f"{versions}: install the same version of disttrain on all hosts")


def has_begun(store: Store) -> bool:
    """Returns whether any log of the run has a spec. It makes one attempt, and raises the store's errors."""
    if store.get("run") is not None:
        return True
    last = store.last("attempt/") if store.has_series else None  # a hub that has lost the run lacks its first log
    return last is not None and store.get(name_of_spec(last + 1)) is not None


def name_of_spec(failed_attempts: int) -> str:
    return f"{_folder_after(failed_attempts)}run"


def heartbeat_name_of(coordinator: int) -> str:
    """Returns the name under which a coordinator sends heartbeats, as a worker does under its number."""
    return f"c{coordinator}"


def _folder_after(failed_attempts: int) -> str:
    return f"again/{failed_attempts - 1}/" if failed_attempts else ""


class _HeartbeatCount(NamedTuple):
    round: int
    heartbeats: int
    asked_at: float


class RunState:
    """One process's view of a run, which background threads keep up to date.

    Threads: :meth:`open` starts one thread that follows the notices, and one that follows the records. A third writes summaries,
    except at a site of a private run. Any thread may post a notice or note a record. ``notices`` and ``newest`` are immutable,
    and are replaced under ``connection.changed``, so readers need no lock.

    Attributes:
        notices: the notices so far.
        newest: the newest record that is known. Records before it may have been skipped.
        answers_for: the workers that this process is, or has started.
        worker: the worker that goes through the rounds in this process, if there is one.
        coordinates: whether this process is a coordinator, which must soon learn of the rounds that sites have closed.
        closing: the resources that :meth:`close` releases.
        is_far_behind: says whether the thread that follows records may skip to the newest.
        on_notice: is called in the thread that has added a notice, with the lock held. It must not block.
    """

    def __init__(self, connection: Connection, spec: RunSpec, failed_attempts: int = 0) -> None:
        self.connection, self.spec = connection, spec
        self.failed_attempts = failed_attempts
        connection.folder = _folder_after(failed_attempts)
        self.closing = ExitStack()
        self.answers_for: set[int] = set()
        self.worker: int | None = None
        self.coordinates = False
        self._site_slots = (0, sites.site_slots(spec, []))  # a cache, with the number of notices that it covers
        self._heartbeat_counts: dict[int | str, _HeartbeatCount] = {}  # the last one, by sender
        self.notices = Notices()
        self.newest = rules.first_record(spec)
        self.is_far_behind: Callable[[], bool] = lambda: True
        self.on_notice: Callable[[], None] = lambda: None

    @classmethod
    def open(
        cls,
        store: Store,
        timeouts: Timeouts | None = None,
        proposal: RunSpec | None = None,
        clock: Clock | None = None,
        only_reads: bool = False,
        attempt: int | None = None,
    ) -> Self:
        """Reads the run's state, and starts to follow it. With a ``proposal``, starts the run unless somebody else has."""
        connection = Connection(store, timeouts, clock)
        run_state = cls(connection, *read_spec(store, connection.timeouts, proposal, clock, only_reads, attempt))
        run_state.set_timeouts(connection.timeouts)
        with as_user_errors():
            run_state._skip_to_newest()
            num_summaries = run_state.follow_notices()
        if run_state.spec.protocol == PROTOCOL and store.site_name is None:  # no private site may write summaries
            connection.spawn(run_state._write_summaries, num_summaries)
        connection.spawn(run_state._poll_records if store.bills_requests else run_state._follow_records)
        return run_state

    @property
    def is_private(self) -> bool:
        return self.connection.store.is_private

    @property
    def is_federated(self) -> bool:
        return bool(self.spec.config) and not self.spec.founders

    @property
    def step(self) -> int:
        return self.step_of(self.newest)

    def step_of(self, record: Record) -> int:
        """Returns the run's step at a record. A federated run counts rounds, also those whose records have no contributor."""
        if not self.is_federated:
            return record.step
        return record.number if record.stop_at is None else record.stop_at

    def folder_of(self, topic: str, worker: int | None) -> str:
        """Returns the folder into which a worker writes. In a private run, each has its own."""
        return f"{topic}/from/{worker}/" if self.is_private else f"{topic}/"

    def set_timeouts(self, timeouts: Timeouts) -> None:
        """Sets the connection's timeouts. A hub that the first host serves cannot come back, so refusals get a limit."""
        self.connection.timeouts = replace(timeouts, refused=timeouts.stuck) if self.spec.serves_hub else timeouts

    def close(self) -> None:
        self.stop_following()
        self.connection.store.close()

    def stop_following(self) -> None:
        """Ends this view of the run, and leaves the store open."""
        self.connection.give_up("this process has left the run")
        self.closing.close()

    @property
    def may_begin_again(self) -> bool:
        """Whether so little would be lost that the join line may serve another attempt. A launcher makes a new line instead."""
        is_early = self.newest.step <= EARLY_STEPS or (bool(self.newest.refused) and not (self.newest.usual or self.is_private))
        return is_early and not self.is_over and not self.spec.config

    @property
    def has_been_deserted(self) -> bool:
        """Whether some worker has come when all earlier ones had ended. All who read the same notices answer alike."""
        living = set(range(self.spec.founders))
        number = len(living)
        for notice in self.notices:
            if notice.kind == "hello":
                if not living:
                    return True
                living.add(number)
                number += 1
            elif notice.kind == "gone":
                living -= {notice.worker}
        return False

    def end_attempt(self) -> None:
        """Ends this attempt's log, so that the run can begin again in a new one."""
        self._at_the_root().create(f"attempt/{self.failed_attempts}", b"")

    def await_next_attempt(self) -> None:
        """Waits until the run begins again. Raises ``Cancelled`` if this view of it ends before."""
        connection = self.connection
        schedule = PollSchedule(connection.clock.monotonic(), connection.timeouts.silence, shortest=connection.timeouts.heartbeat)
        with suppress(Forgotten):  # a continued run leaves out numbers
            self._at_the_root().await_object(f"attempt/{self.failed_attempts}", lambda: connection.given_up, schedule=schedule)

    def _at_the_root(self) -> Connection:
        """Returns a connection whose names lack the prefix of this attempt."""
        at_the_root = Connection(self.connection.store, self.connection.timeouts, self.connection.clock)
        at_the_root.speaks = False
        return at_the_root

    # --- notices -----------------------------------------------------------------------------------------------------

    def post(self, kind: Any, worker: int | None = None, text: str = "", place: str = "", **more: Any) -> int:
        """Appends a notice, and returns its number. Only one that later ones have made needless may be appended twice."""
        if self.connection.store.site_name and kind == "gone" and text not in (rules.LEFT, rules.REPLACED, rules.UNSOUND):
            text = rules.FAILED
        notice = Notice(kind=kind, nonce=secrets.token_hex(8), worker=worker, text=text, place=place, **more)
        while True:
            number = len(self.notices)
            if self.connection.create(f"notice/{number}", notice.encode()):
                self._add(number, notice)
                return number
            while len(self.notices) <= number:
                self._read_notice(number, self.connection.timeouts.poll)
            if self.notices.get(number) == notice:
                return number

    def post_briefly(self, kind: Any, worker: int | None, text: str = "") -> None:
        """Appends a notice, but waits at most ``timeouts.poll``. If it is lost, the others find out by their timeouts."""
        posted: list[int] = []
        self.connection.spawn(lambda: posted.append(self.post(kind, worker, text)))
        with self.connection.changed:
            self.connection.changed.wait_for(lambda: posted or self.connection.given_up, self.connection.timeouts.poll)

    def enrol(self, place: str, **site: Any) -> int:
        """Returns the number of a new worker, which nobody else has had. ``site`` has further fields of its hello."""
        number = self.post("hello", text=self.connection.store.site_name or socket.gethostname(), place=place, **site)
        worker = len(rules.places(self.spec, self.notices.before(number)))
        self.answers_for = self.answers_for | {worker}
        return worker

    @property
    def site_slots(self) -> list[sites.SiteSlot]:
        """The site of every worker so far."""
        notices = self.notices
        if self._site_slots[0] != len(notices):
            self._site_slots = (len(notices), sites.site_slots(self.spec, notices))
        return self._site_slots[1]

    def label(self, worker: int) -> str:
        """Names a worker in a message. A record may be read before the hello of one of its workers."""
        site_slots = self.site_slots
        return site_slots[worker].label if worker < len(site_slots) else "a new site"

    @property
    def ended(self) -> dict[int, Notice]:
        """The workers whose processes have ended, with the first notice of it."""
        last = (each for each in reversed([*self.notices]) if each.kind in ("gone", "done", "halt"))
        return {each.worker: each for each in last if each.worker is not None}

    def lost_by(self, record: Record) -> dict[int, str]:
        return rules.lost(self.spec, record, self.notices)

    @property
    def living(self) -> list[int]:
        """Each site's latest worker, unless it is known to have ended."""
        return list(sites.holders(self.site_slots).values() - self.ended.keys())

    @property
    def is_ending(self) -> bool:
        """Whether a worker says that it is done, and the records bear that out."""
        has_an_end = self.newest.is_near_the_end or self.newest.stop_at is not None or not self.living
        return has_an_end and any(each.kind == "done" for each in self.notices)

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
        """The kind of the notice that has ended the run. A private run ends only by the owner's, which names no worker."""
        counting = (each for each in self.notices if each.worker is None or not self.is_private)
        return next((each.kind for each in counting if each.kind in ("done", "halt", "abandoned")), None)

    def is_deserted(self, but: int) -> bool:
        """Returns whether all workers have ended, except the worker ``but``."""
        ended = self.ended
        return all(worker in ended or worker == but for worker in range(len(self.site_slots)))

    @property
    def present(self) -> list[int]:
        """The workers that the open round waits for, the longest-serving first."""
        return rules.awaited(self.newest, self.notices)

    @property
    def coordinator(self) -> int | None:
        """The coordinator that is to close the open round."""
        return rules.coordinator(self.newest, self.notices)

    def host_of_coordinator(self, number: int) -> str:
        host = notice.text if (notice := self.notices.get(number)) else ""
        return host if host.isprintable() and host else "another host"

    def follow_notices(self) -> int:
        """Reads all notices so far, and starts the thread that follows them. Returns the number of summaries."""
        found = self._read_the_summary()
        while self._read_notice(len(self.notices), 0.0):
            pass
        self.connection.spawn(self._follow_notices)
        return found

    def _follow_notices(self) -> None:
        while True:
            self._await_notice(len(self.notices))

    def _await_notice(self, number: int) -> None:
        """Waits for a notice. A bucket is polled more often at first, because one notice often answers another."""
        connection = self.connection
        schedule = PollSchedule(
            connection.clock.monotonic(), connection.timeouts.poll, shortest=connection.timeouts.heartbeat / 4
        )

        def is_there() -> bool:
            return max(len(self.notices), self.newest.notices) > number

        while len(self.notices) <= number:
            self._take_notice(number, lambda name: connection.poll(name, schedule, is_there=is_there))

    def _read_notice(self, number: int, wait: float) -> bool:
        return self._take_notice(number, lambda name: self.connection.get(name, wait))

    def _take_notice(self, number: int, fetch: Callable[[str], bytes | None]) -> bool:
        """Returns whether the notice is there, or a summary that stands for it."""
        try:
            data = fetch(f"notice/{number}")
        except Forgotten:
            self._read_the_summary()
            if len(self.notices) <= number:
                self.connection.give_up(f"{HAS_A_GAP}: notice {number} is missing")
                raise Cancelled(self.connection.given_up) from None
            return True
        if data is not None:
            self._add(number, Notice.decode(data))
        return data is not None

    def _add(self, number: int, notice: Notice) -> None:
        with self.connection.changed:
            if len(self.notices) == number:
                self._set_notices(self.notices.with_next(notice))
                if notice.kind == "call" and notice.text in map(str, self.answers_for - self.ended.keys()):
                    self.connection.spawn(self.post, "here", None, notice.text)

    def _set_notices(self, notices: Notices) -> None:
        with self.connection.changed:
            if len(notices) > len(self.notices):
                self.notices = notices
                self.connection.changed.notify_all()
                self.on_notice()

    def _read_the_summary(self) -> int:
        """Reads the last summary, if it has new notices. Returns the number of summaries."""
        known = len(self.notices) // NOTICES_IN_A_SUMMARY
        while (count := self.connection.first_free("summary/", known)) > known:
            with suppress(Forgotten):
                self._set_notices(Notices(Summary.decode(self.connection.await_object(f"summary/{count - 1}"))))
                break
        return count

    def _write_summaries(self, number: int) -> None:
        while True:
            self._write_summary(number)
            number += 1

    def _write_summary(self, number: int) -> None:
        """Writes a summary once it is due. All processes try, so any may die. The winner also deletes old notices."""
        connection = self.connection
        connection.wait_for(lambda: len(self.notices) >= (number + 1) * NOTICES_IN_A_SUMMARY)
        data = self.notices.summary.encode()
        if len(data) > MAX_OBJECT_BYTES // 2 or not connection.create(f"summary/{number}", data):
            return
        if (old := number - SUMMARIES_KEPT) >= 0:
            for each in range(old * NOTICES_IN_A_SUMMARY, (old + 1) * NOTICES_IN_A_SUMMARY):
                connection.forget(f"notice/{each}")
            connection.forget(f"summary/{old}")

    # --- records -----------------------------------------------------------------------------------------------------

    def record(self, number: int) -> Record:
        """Returns a record, and waits for it if necessary. Raises ``Forgotten`` if it is long past."""
        if number == self.spec.start:
            return rules.first_record(self.spec)
        record = Record.decode(self.connection.await_object(f"record/{number}"))
        self.note(record)
        return record

    def note(self, record: Record) -> None:
        with self.connection.changed:
            if record.number > self.newest.number:
                self.newest = record
                self.connection.changed.notify_all()

    def count_heartbeats(self, round: int, worker: int | str, known: int = 0) -> int:
        """Returns the number of a worker's heartbeats in a round, and at least ``known``.

        Old heartbeats are deleted (`store/numbering.py`). So the search goes on from the last count only if that is recent.
        """
        connection = self.connection
        now = connection.clock.wall()  # it goes on while a laptop sleeps
        last = self._heartbeat_counts.get(worker)
        start = 0
        if last is not None and last.round == round and 0 <= now - last.asked_at < connection.timeouts.silence:
            start = last.heartbeats
        count = connection.first_free(f"round/{round}/alive/{worker}/", start)
        self._heartbeat_counts[worker] = _HeartbeatCount(round, count, now)
        return max(known, count)

    def is_answered_by(self, workers: Sequence[int]) -> bool:
        """Pings ``workers`` by notices, and returns whether one answers within the time after which it would be lost."""
        first = min(self.post("call", text=str(worker)) for worker in workers)

        def has_answer() -> bool:
            return any(each.kind == "here" and each.text in map(str, workers) for each in self.notices.since(first).values())

        timeouts = self.connection.timeouts  # in a bucket, a call may lie unread for a poll
        return self.connection.wait_for(has_answer, timeouts.silence + timeouts.poll * self.connection.store.bills_requests)

    def wait_while_anybody_lives(self, condition: Condition, silences: int) -> bool:
        """Returns True once ``condition`` holds, or False if no member has shown life for ``silences`` × ``Timeouts.silence``."""
        connection = self.connection
        seen: tuple[int, int, dict[int, int]] = (0, 0, {})
        quiet_polls = 0
        while not connection.wait_for(condition, connection.timeouts.heartbeat):
            round = self.newest.number + 1
            known = seen[2] if seen[0] == round else {}
            heartbeats = {
                worker: self.count_heartbeats(round, worker, known.get(worker, 0))
                for worker in (*self.present, *self.newest.paused)
            }
            now = (round, connection.lasting_failures, heartbeats)
            quiet_polls = quiet_polls + 1 if now == seen else 0
            seen = now
            if quiet_polls >= silences * POLLS_PER_SILENCE:
                return False
        return True

    def _follow_records(self) -> None:
        while True:
            with suppress(Forgotten):
                self.record(self.newest.number + 1)
                if not self.is_far_behind():
                    continue
            self._skip_to_newest()

    def _poll_records(self) -> None:
        """Follows the records in a bucket. A member reads them in its rounds anyway, and polls only if none comes for long."""
        clock = self.connection.clock
        noticed_at = known_at = clock.monotonic()
        while True:
            number, notices = self.newest.number, len(self.notices)
            pause = pause_after(known_at - noticed_at, self.connection.timeouts.heartbeat / 4, self._longest_pause)
            if not self._await_news(number, notices, known_at + pause - clock.monotonic()):
                self._skip_to_newest()
                known_at = clock.monotonic()
            elif len(self.notices) > notices:
                noticed_at = clock.monotonic()
            elif self.worker in self.newest.members:
                known_at = clock.monotonic()

    @property
    def _longest_pause(self) -> float:
        timeouts = self.connection.timeouts
        if self.coordinates:
            return timeouts.heartbeat / 4
        if self.worker is None:
            return SILENCES_BETWEEN_POLLS * timeouts.silence if self.newest.number else timeouts.heartbeat
        return timeouts.silence if self.worker in self.newest.members else timeouts.heartbeat / 2

    def _await_news(self, number: int, notices: int, seconds: float) -> bool:
        return self.connection.wait_for(lambda: self.newest.number > number or len(self.notices) > notices, max(0.0, seconds))

    def _skip_to_newest(self) -> None:
        known = self.newest.number
        newest = self.connection.first_free("record/", known + 1) - 1
        if newest > known:
            with suppress(Forgotten):  # this process has slept meanwhile, and polls again
                self.record(newest)
