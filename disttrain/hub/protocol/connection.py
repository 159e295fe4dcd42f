"""Wraps a store with retries and timeouts, logs outages, and runs the protocol's background threads."""

import itertools
import math
import random
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from typing import Any, Self, TypeVar

from disttrain.core.errors import UserError
from disttrain.core.log import logger
from disttrain.hub.protocol.clock import Clock
from disttrain.hub.protocol.polling import PollSchedule
from disttrain.hub.store.base import SERIES, Damaged, Gone, NobodyListens, Refused, Store, StoreError, Unreachable
from disttrain.hub.store.numbering import first_missing

T = TypeVar("T")
Condition = Callable[[], Any]
READS_OF_DAMAGED = 3
QUIET_ATTEMPTS = 4
"""A call that fails while others succeed, as on a full disk, is reported after this many attempts."""
POLLS_PER_SILENCE = 4
"""A member counts as silent after this many polls in a row that found nothing new."""


@dataclass(frozen=True)
class Timeouts:
    """How long a worker waits, in seconds. None of these decides whether workers agree."""

    silence: float = 10.0
    """The wait for a member that sends neither a piece nor a heartbeat. Then the round closes without it."""
    stuck: float = 300.0
    """The wait for the worker's own next step. Then it stops its heartbeats, so that the others go on."""
    unreachable: float = 1800.0
    """The wait for a store that does not answer. Then the worker gives up."""
    refused: float = math.inf
    """The wait for a hub that cannot come back, while its host refuses connections. Then the worker gives up."""

    @classmethod
    def from_timeout(cls, seconds: float) -> Self:
        """Derives the timeouts from ``launch.timeout``."""
        return cls(min(cls.silence, seconds / 3), seconds, 6 * seconds)

    @property
    def heartbeat(self) -> float:
        """The time between two heartbeats, between two polls for them, and at most between two attempts of a call."""
        return self.silence / POLLS_PER_SILENCE

    @property
    def poll(self) -> float:
        """The timeout of one blocking ``get``; in a bucket, the time between two polls for a notice."""
        return self.silence / 2


class Cancelled(Exception):
    """A call is no longer needed, or its connection has been given up."""


class Forgotten(Cancelled):
    """The run has gone on so far that its hub has deleted a record or a notice. The connection is still good."""


@contextmanager
def as_user_errors() -> Iterator[None]:
    """Turns a failure to reach or read a run into a UserError, for a process that does not train yet."""
    try:
        yield
    except (Cancelled, StoreError) as error:
        raise UserError(str(error)) from None


def never() -> bool:
    return False


class Connection:
    """One process's access to a run's store. A call blocks, and is retried until it succeeds.

    A call raises ``Cancelled`` once its condition ``unless`` holds, or once any thread has called :meth:`give_up`. That also ends
    the threads of :meth:`spawn`, which are never joined.

    Threads: any thread may call any method. All threads of the protocol wait on one reentrant condition, ``changed``.
    :meth:`wait_for` evaluates its predicate with that lock held, so a predicate must not block. The lock guards ``given_up``, the
    logging of outages, and the shared state of ``RunState``, transfers and rounds. Counters and simple flags are written without
    it. A thread that changes what another waits for calls :meth:`wake`, or simply ends.

    Attributes:
        given_up: why this process has stopped using the store; empty while it does.
        failures: the number of failed calls so far.
        lasting_failures: the failures in an outage, or of a call that keeps failing. They may hide others' heartbeats.
        speaks: whether outages are logged.
        trains_on: whether this process goes on training while a round is late.
        folder: the prefix of every object's name, which selects the run's attempt.
    """

    def __init__(self, store: Store, timeouts: Timeouts | None = None, clock: Clock | None = None) -> None:
        self.store = store
        self.timeouts = timeouts or Timeouts()
        self.clock = clock or Clock()
        self.changed = self.clock.condition()
        self.given_up = ""
        self.failures = self.lasting_failures = 0
        self.speaks = True
        self.trains_on = False
        self.folder = ""
        self._has_logged_outage = False  # until that outage ends
        self._stuck_calls = self._answers = 0
        self._answered_at = self.clock.wall()
        self._refused_at: float | None = None

    def create(self, name: str, data: bytes, unless: Condition = never) -> bool:
        """Returns whether it has created the object. False may also mean that an earlier attempt of this call has."""
        attempts = itertools.count()

        def attempt() -> bool:
            # Some buckets answer a race with "try again", and go on doing so for as long as the losers try.
            if next(attempts) and self.store.bills_requests and self._exists(name):
                return False
            return self.store.create(self.folder + name, data)

        return self.repeat(attempt, unless)

    def _exists(self, name: str) -> bool:
        try:
            return self.store.get(self.folder + name) is not None
        except Damaged:
            return True

    def get(self, name: str, wait: float = 0.0, unless: Condition = never, may_be_damaged: bool = False) -> bytes | None:
        """Returns an object, or None if it does not appear within ``wait`` seconds.

        With ``may_be_damaged``, ``Damaged`` is raised after a few attempts. Otherwise it is retried like any other failure.
        """
        return self.repeat(lambda: self.store.get(self.folder + name, wait), unless, may_be_damaged)

    def poll(
        self,
        name: str,
        schedule: PollSchedule,
        unless: Condition = never,
        may_be_damaged: bool = False,
        is_there: Condition = never,
    ) -> bytes | None:
        """Polls once for an object; returns None if it is not there yet.

        A hub holds the request for up to ``timeouts.poll``. A bucket is asked when ``schedule`` is due, or sooner if ``is_there``
        says that the object exists.
        """
        if not self.store.bills_requests:
            return self.get(name, self.timeouts.poll, unless, may_be_damaged)
        self.wait_for(
            lambda: unless() or (is_there() and not schedule.was_hurried), max(0.0, schedule.due - self.clock.monotonic())
        )
        schedule.was_hurried |= bool(is_there())
        asked_at = self.clock.monotonic()
        data = self.get(name, 0.0, unless, may_be_damaged)
        if data is None:
            schedule.note_miss(self.clock.monotonic())
        else:
            schedule.note_find(asked_at)
        return data

    def await_object(
        self,
        name: str,
        unless: Condition = never,
        may_be_damaged: bool = False,
        schedule: PollSchedule | None = None,
        is_there: Condition = never,
    ) -> bytes:
        schedule = schedule or PollSchedule(self.clock.monotonic(), self.timeouts.heartbeat)
        while (data := self.poll(name, schedule, unless, may_be_damaged, is_there)) is None:
            pass
        return data

    def delete(self, prefix: str) -> None:
        self.repeat(lambda: self.store.delete(self.folder + prefix), never)

    def delete_many(self, prefixes: Sequence[str]) -> None:
        self.repeat(lambda: self.store.delete_many([self.folder + prefix for prefix in prefixes]), never)

    def names(self, prefix: str) -> list[str]:
        return [name.removeprefix(self.folder) for name in self.repeat(lambda: self.store.list(self.folder + prefix))]

    def forget(self, name: str) -> None:
        """Deletes one object of a numbered series for good. Only a hub can do that; other stores keep it."""
        if self.store.has_series:
            self.repeat(lambda: self.store.forget(self.folder + name))

    def last(self, series: str) -> int | None:
        """Returns the highest number in a series; None if the store does not keep track of it."""
        is_series = self.store.has_series and SERIES.fullmatch(self.folder + series)
        return self.repeat(lambda: self.store.last(self.folder + series)) if is_series else None

    def first_free(self, prefix: str, start: int) -> int:
        """Returns the number after the last object below ``prefix``, at least ``start``. Only a hub's series may have gaps."""
        if (last := self.last(prefix)) is not None:
            return max(start, last + 1)
        return first_missing(lambda number: self.get(f"{prefix}{number}") is not None, start)

    def spawn(self, work: Callable[..., Any], *arguments: Any) -> None:
        """Runs ``work`` in a daemon thread, and wakes all waiting threads when it ends. An error gives up the connection."""

        def run() -> None:
            try:
                with suppress(Cancelled):
                    work(*arguments)
            except Exception as error:
                self.give_up(str(error) if isinstance(error, Refused) else f"{type(error).__name__}: {error}")
            self.wake()

        self.clock.start_thread(run, f"log: {work.__name__}")

    def wake(self) -> None:
        with self.changed:
            self.changed.notify_all()

    def wait_for(self, condition: Condition, seconds: float | None = None) -> bool:
        """Returns whether ``condition`` came true in time. Raises ``Cancelled`` if the connection is given up before."""
        with self.changed:
            self.changed.wait_for(lambda: condition() or self.given_up, seconds)
            if condition():
                return True
        if self.given_up:
            raise Cancelled(self.given_up)
        return False

    def give_up(self, reason: str) -> None:
        """Cancels all present and later calls and waits of this connection. The first ``reason`` is kept."""
        with self.changed:
            self.given_up = self.given_up or reason
            self.changed.notify_all()

    def repeat(self, call: Callable[[], T], unless: Condition = never, may_be_damaged: bool = False) -> T:
        """Retries ``call`` with exponential backoff. Raises ``Cancelled`` if ``unless`` holds, or the connection is given up."""
        pause = self.timeouts.heartbeat / 32
        lone_failures = damages = 0  # the first counts the attempts that fail although other calls get answers
        failing_since: float | None = None
        answers_before = self._answers
        try:
            while not (self.given_up or unless()):
                try:
                    result = call()
                except Refused as error:
                    self.give_up(str(error))
                except Gone as error:
                    self._note_answer()
                    raise Forgotten(str(error)) from None
                except Unreachable as error:
                    damages += isinstance(error, Damaged)
                    if may_be_damaged and damages >= READS_OF_DAMAGED:
                        raise
                    self.failures += 1
                    if failing_since is None:
                        failing_since, answers_before = self.clock.monotonic(), self._answers
                    self._give_up_in_time(error, self.clock.monotonic() - failing_since)
                    if not self.is_in_touch:
                        self._log_outage(error)
                    elif self._answers > answers_before:
                        lone_failures += 1
                        if lone_failures == QUIET_ATTEMPTS:
                            self._log_stuck_call(error, 1)
                    self.lasting_failures += not self.is_in_touch or lone_failures >= QUIET_ATTEMPTS
                    self.wait_for(unless, _jittered(pause))
                    pause = min(2 * pause, self.timeouts.heartbeat)
                else:
                    self._note_answer()
                    return result
            raise Cancelled(self.given_up)
        finally:
            if lone_failures >= QUIET_ATTEMPTS:
                self._log_stuck_call(None, -1)

    def _give_up_in_time(self, error: Unreachable, seconds: float) -> None:
        now = self.clock.monotonic()
        self._refused_at = (self._refused_at or now) if isinstance(error, NobodyListens) else None
        if (refused_seconds := now - (self._refused_at or now)) > self.timeouts.refused:
            self.give_up(f"the first host has refused connections for {refused_seconds:.0f} s: the run may have ended there")
        if seconds > self.timeouts.unreachable:
            self.give_up(f"{error}, for {seconds:.0f} s")

    @property
    def is_in_touch(self) -> bool:
        """Whether the store has answered any call lately."""
        return self.clock.wall() - self._answered_at < self.timeouts.poll + self.timeouts.heartbeat

    def _note_answer(self) -> None:
        self._answered_at, self._refused_at = self.clock.wall(), None
        self._answers += 1
        if self._has_logged_outage:
            self._log_outage(None)

    def _log_outage(self, error: Unreachable | None) -> None:
        """Logs an outage once, and its end at the first answer. Calls that began during it may fail much later."""
        with self.changed:
            is_news, self._has_logged_outage = self._has_logged_outage != (error is not None), error is not None
            if is_news:
                self._log_failure_or_recovery(error)

    def _log_stuck_call(self, error: Unreachable | None, more: int) -> None:
        """Logs the first call that keeps failing although others succeed, and the end of the last such call."""
        with self.changed:
            self._stuck_calls += more
            if self._stuck_calls == max(more, 0) and not self._has_logged_outage:
                self._log_failure_or_recovery(error, "the store answers all requests again")

    def _log_failure_or_recovery(self, error: Unreachable | None, recovery: str = "the connection is back") -> None:
        if self.speaks and not self.given_up:
            if error is None:
                logger.info(recovery)
            else:
                logger.warning(f"{error}; this worker {'trains on' if self.trains_on else 'waits'}, and tries again")


def _jittered(seconds: float) -> float:
    return random.SystemRandom().uniform(seconds / 2, seconds)  # the global generator is the training's
