"""Follows a run's log for ``disttrain status``, with few requests.

It reads the notices, and each record at most once. It polls the workers' heartbeats only while a round stays open for long.
"""

import random
from bisect import bisect_left
from collections import Counter, deque
from collections.abc import Callable, Iterable
from contextlib import suppress
from functools import partial
from itertools import pairwise

from disttrain.hub.protocol import cleanup, disk_space, private_metrics
from disttrain.hub.protocol.connection import Forgotten
from disttrain.hub.protocol.messages import Record
from disttrain.hub.protocol.pieces import STREAMS
from disttrain.hub.protocol.run_state import RunState
from disttrain.recording.status.history import RECENT_ROUNDS, History


class LogReader:
    """Keeps ``run_state`` and ``history`` up to date. The ``run_state`` must not follow the records by itself.

    The newest records are read first. Of the earlier ones, at most ``most_earlier`` are read, evenly spread.

    After :meth:`start`, one thread follows the notices and one the records. Each batch of earlier records gets a further thread,
    and short-lived threads make requests in parallel. ``connection.changed`` guards ``history``, ``num_backlogs`` and the notices
    and newest record of ``run_state``. Only one thread may call :meth:`poll_liveness`, which sets ``is_alive``, ``is_full`` and
    ``silent`` without the lock.

    Attributes:
        is_alive: whether rounds close or some worker sends heartbeats; None until that is known.
        is_full: whether no round closed during the last poll, and the hub refuses the run's uploads.
        silent: the workers without a heartbeat for so long that they count as lost.
        num_backlogs: how many batches of earlier records are being read.
    """

    def __init__(self, run_state: RunState, most_earlier: int) -> None:
        self.run_state, self.connection = run_state, run_state.connection
        self.history = History(validate_together=bool(run_state.spec.config))
        self.is_alive: bool | None = None
        self.is_full = False
        self.silent: set[int] = set()
        self.num_backlogs = 0
        self._most_earlier = most_earlier
        self._round = 0
        self._heartbeats: dict[int, int] = {}
        self._quiet_seconds: dict[int, float] = {}

    def start(self) -> None:
        """Reads the notices and the recent records, and then goes on reading in background threads."""
        self.run_state.follow_notices()
        self._catch_up()
        self._round = self.run_state.newest.number + 1
        self.connection.spawn(self._follow_records)

    # --- records -----------------------------------------------------------------------------------------------------

    def _follow_records(self) -> None:
        while True:
            self._read(self.run_state.newest.number + 1)
            self._catch_up()

    def _catch_up(self) -> None:
        known = self.run_state.newest.number
        found = self._search(known)
        newest = max(found, default=known)
        recent = range(max(known, newest - RECENT_ROUNDS) + 1, newest + 1)
        self._in_parallel(partial(self._read, number, found.get(number)) for number in reversed(recent))
        if earlier := range(known + 1, recent.start):
            chosen = self._replace_deleted(_spread(earlier, 1 if self.num_backlogs else self._most_earlier), earlier)
            with self.connection.changed:
                self.num_backlogs += 1
            self.connection.spawn(self._read_backlog, chosen, found)

    def _replace_deleted(self, chosen: list[tuple[int, int]], among: range) -> list[tuple[int, int]]:
        """Replaces each chosen record that a hub has deleted by the record that the hub keeps in its place."""
        start, weights = self.run_state.spec.start, Counter[int]()
        past = cleanup.past_of(self.run_state.newest, start) if self.connection.store.has_series else 0
        for number, weight in chosen:
            weights[start + 1 + cleanup.stand_in(number - start - 1, past)] += weight
        return [(number, weight) for number, weight in weights.items() if number in among]

    def _search(self, known: int) -> dict[int, bytes | None]:
        """Finds the newest record in few requests. Returns all records that it fetched, so that none is fetched again."""
        if (last := self.connection.last("record/")) is not None:
            return {last: None} if last > known else {}
        found: dict[int, bytes | None] = {}

        def is_missing(number: int) -> bool:
            if (data := self.connection.get(f"record/{number}")) is not None:
                found[number] = data
            return data is None

        stride = 1
        while not is_missing(known + stride):
            known += stride
            stride *= 2
        bisect_left(range(known + 1, known + stride), True, key=is_missing)
        return found

    def _read_backlog(self, chosen: list[tuple[int, int]], found: dict[int, bytes | None]) -> None:
        self._in_parallel(partial(self._read, number, found.get(number), weight) for number, weight in chosen)
        with self.connection.changed:
            self.num_backlogs -= 1

    def _read(self, number: int, data: bytes | None = None, weight: int = 1) -> None:
        try:
            record = Record.decode(data or self.connection.await_object(f"record/{number}"))
        except Forgotten:
            return
        self.connection.wait_for(lambda: len(self.run_state.notices) >= record.notices)  # notices name the record's workers
        record = private_metrics.restored(self.connection, record)
        with self.connection.changed:
            self.history.add(record, self.run_state.site_slots, weight)
        self.run_state.note(record)

    def _in_parallel(self, jobs: Iterable[Callable[[], object]]) -> None:
        """Runs the jobs in at most ``STREAMS`` threads, and waits until all are done."""
        waiting = deque(jobs)
        num_threads = min(STREAMS, len(waiting))
        ended: list[bool] = []

        def work() -> None:
            while job := _next_of(waiting):
                job()
            ended.append(True)

        for _ in range(num_threads):
            self.connection.spawn(work)
        self.connection.wait_for(lambda: len(ended) == num_threads)

    # --- liveness ----------------------------------------------------------------------------------------------------

    def poll_liveness(self, seconds: float) -> None:
        """Waits ``seconds`` for a round to close, and counts the workers' heartbeats if none does.

        Records alone cannot tell a long round from a run whose workers have all died.
        """
        run_state = self.run_state
        self.connection.wait_for(lambda: run_state.newest.number >= self._round or run_state.is_over, seconds)
        if run_state.newest.number >= self._round:
            self._round = run_state.newest.number + 1
            self._heartbeats, self._quiet_seconds = {}, {}
            self.is_alive, self.is_full, self.silent = True, False, set()
            return
        self.is_full = not run_state.is_over and disk_space.is_full(self.connection)
        if self.is_full:  # a full hub may refuse heartbeats too, so their absence means nothing
            self._quiet_seconds, self.silent = {}, set()
            return
        workers = set() if run_state.is_over else set(range(len(run_state.site_slots))) - run_state.ended.keys()
        alive: list[int] = []
        self._in_parallel(partial(self._count_heartbeats, worker, seconds, alive) for worker in workers)
        self.silent = {worker for worker in workers if self._quiet_seconds[worker] > self.connection.timeouts.silence}
        if alive or self.silent == workers:
            self.is_alive = bool(alive)

    def _count_heartbeats(self, worker: int, seconds: float, alive: list[int]) -> None:
        known = self._heartbeats.get(worker)
        self._heartbeats[worker] = self.run_state.count_heartbeats(self._round, worker, known or 0)
        if known is not None and self._heartbeats[worker] > known:
            alive.append(worker)
        self._quiet_seconds[worker] = seconds + (0.0 if worker in alive else self._quiet_seconds.get(worker, 0.0))


def _next_of(jobs: deque[Callable[[], object]]) -> Callable[[], object] | None:
    with suppress(IndexError):
        return jobs.popleft()
    return None


def _spread(numbers: range, most: int) -> list[tuple[int, int]]:
    """Samples at most ``most`` of the numbers, one from each equal interval. Returns each with the size of its interval.

    A fixed stride could hit the same fragment of the model every time. The order is random, so that a curve fills in everywhere
    at once.
    """
    count, generator = min(most, len(numbers)), random.Random(0)
    edges = [numbers.start + len(numbers) * index // count for index in range(count + 1)]
    chosen = [(generator.randrange(start, stop), stop - start) for start, stop in pairwise(edges)]
    generator.shuffle(chosen)
    return chosen
