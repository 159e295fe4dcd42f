"""Workers in threads, whose whole model is a hash of the payloads that they have applied."""

import hashlib
import math
import time
from collections import Counter, deque
from functools import reduce

from disttrain.core.errors import UserError
from disttrain.hub.protocol import snapshots
from disttrain.hub.protocol.clock import Clock
from disttrain.hub.protocol.connection import Cancelled, Timeouts
from disttrain.hub.protocol.coordinator import Coordinator
from disttrain.hub.protocol.guards import Guard
from disttrain.hub.protocol.log import Log
from disttrain.hub.protocol.messages import CodecSpec, Progress, Record
from disttrain.hub.protocol.notices import Notices
from disttrain.hub.protocol.run_state import RunState, new_spec
from disttrain.hub.store.joining import OwnHub, new_line, open_store
from tests.hub.protocol.simulated_clock import SimulatedClock
from tests.hub.store.backups import back_up, put_back
from tests.hub.store.memory import FaultyStore, MemoryBucket, MemoryObjects, MemoryStore
from tests.waiting import wait_until

QUICK = Timeouts(silence=0.2, stuck=30, unreachable=30)


NORMS = (1.0, math.nan, math.inf, 1e30, 1e4)
"""The length of the delta in a payload, by its first byte. Only the first is sound."""
GUARD = Guard(fragment=0, scale=10.0, norm_of=lambda payload: NORMS[payload[0]])


def notices_of(*notices):
    return reduce(Notices.with_next, notices, Notices())


def payload_of(worker, round, size, loads=0, broken=0.0):
    """A worker that has loaded a snapshot would send something else in the same round. A share of the payloads is ``broken``."""
    dice, kind, *rest = hashlib.shake_128(f"{worker} {round} {loads}".encode()).digest(size + 1)
    return bytes([1 + kind % (len(NORMS) - 1) if dice < 256 * broken else 0, *rest])


MEAN_BYTES = 900
RECIPE = CodecSpec(vectors=((1, 1),), mean_bytes=MEAN_BYTES)


def mean_of(payloads, salt):
    """Each coordinator has errors of its own to feed back, for which the salt stands."""
    return b"\0" + hashlib.shake_128(bytes([salt]) + b"".join(payloads)).digest(MEAN_BYTES - 1)


class Hashing:
    """A coordinator in a thread, and its averager."""

    is_robust = False

    def __init__(self, run, salt, faults=None, seed=0):
        self.the_run, self.salt = run, salt
        self.store = FaultyStore(run.new_store(), faults, seed)
        self.coordinator, self.error, self.commits = None, None, 0
        self.is_alive = True
        run.clock.start_thread(self.run, f"coordinator {salt}")

    def run(self):
        try:
            run_state = RunState.open(self.store, self.the_run.timeouts, clock=self.the_run.clock)
            try:
                self.coordinator = Coordinator(run_state, lambda recipe: self if recipe == RECIPE else None)
                self.coordinator.run()
            finally:
                run_state.close()
        except (Cancelled, UserError):
            pass
        except Exception as error:
            self.error = error
        self.is_alive = False

    def norm_of(self, payload):
        return GUARD.norm_of(payload)

    def mean(self, payloads):
        self.the_run.salts[self.coordinator.number] = self.salt
        return mean_of(payloads, self.salt), None

    def commit(self):
        self.commits += 1


class RealClock(Clock):
    """Lets timeouts race with the work, for tests whose outcome must not depend on who wins."""

    sleep = staticmethod(time.sleep)


class Worker:
    """``ending`` is what has ended it early in a way that the protocol foresees; ``error`` is any other exception."""

    def __init__(self, run, number, faults=None, seed=0):
        self.the_run, self.number = run, number
        self.store = FaultyStore(run.new_store(), faults, seed)
        self.states, self.loads, self.error, self.log = {0: bytes(32)}, 0, None, None
        self.ending = None
        self.has_ended_before_a_loss = False
        self.is_alive = False
        self.before_round = lambda round: None
        self.recipe = lambda round: RECIPE
        self.progress = lambda round: Progress(steps=self.loads, tokens=1, span=1)

    def start(self):
        self.is_alive = True
        self.the_run.clock.start_thread(self.run, f"worker {self.number}")

    def run(self):
        try:
            run_state = RunState.open(self.store, self.the_run.timeouts, clock=self.the_run.clock)
            try:
                self.number = run_state.enrol("elsewhere") if self.number is None else self.number
                self.log = Log(run_state, self.number)
                self.train(self.log)
            finally:
                run_state.close()
        except (Cancelled, UserError, snapshots.NobodyLeft) as ending:
            self.ending = ending
        except Exception as error:
            self.error = error
        self.is_alive = False

    def train(self, log):
        """Keeps ``ahead`` rounds open beyond the one that it waits for."""
        sent = deque()
        while log.last.number < (last := log.last.stop_at or self.the_run.rounds) and not log.connection.given_up:
            if log.has_lost_track:
                while sent:
                    assert log.receive(sent.popleft()) is None
                state = snapshots.load(log)
                self.states[log.last.number] = bytes(state[-32:])
                self.loads += 1
                continue
            while len(sent) <= self.the_run.ahead and (round := log.last.number + len(sent) + 1) <= last:
                self.before_round(round)
                payload = payload_of(self.number, round, self.the_run.size, self.loads, self.the_run.broken)
                sent.append(log.send(round, payload, self.progress(round), 0, GUARD, self.recipe(round)))
            round, state = log.last.number + 1, self.states[log.last.number]
            if outcome := log.receive(sent.popleft(), GUARD):
                assert not any(payload[0] for payload in outcome.payloads), "a delta that is not sound has landed"
                self.states[round] = hashlib.sha256(state + b"".join(outcome.payloads)).digest()
                snapshots.write(log, bytes(1000) + self.states[round])
        log.run_state.post_briefly("done", self.number)

    @property
    def finished(self):
        return self.the_run.rounds in self.states


class Run:
    silence = 0.04
    """The patience under which faults make this kind of store lose members now and then."""
    ahead = 0
    broken = 0.0

    def __init__(self, founders, rounds, size=1000, timeouts=QUICK, clock=None, **terms):
        self.shared, self.rounds, self.size, self.timeouts = MemoryObjects(), rounds, size, timeouts
        self.clock = clock or SimulatedClock()
        self.shared.changed = self.clock.condition()
        self.begin(new_spec(founders, **terms))
        self.workers = [Worker(self, number) for number in range(founders)]
        self.coordinators, self.salts = [], {}

    def begin(self, spec):
        MemoryStore(self.shared).create("run", spec.encode())

    def new_store(self):
        return MemoryStore(self.shared, piece_bytes=400)

    def between_faults(self, draw):
        """Lets the store itself suffer something."""

    def going_on(self):
        """Returns the workers whose states must follow from the records that the store has now."""
        return self.workers

    def start(self):
        for worker in self.workers:
            worker.start()
        return self

    def join(self, *arguments):
        self.workers.append(Worker(self, None, *arguments))
        self.workers[-1].start()
        return self.workers[-1]

    def coordinate(self, *arguments):
        self.coordinators.append(Hashing(self, len(self.coordinators), *arguments))
        return self.coordinators[-1]

    def records(self):
        objects, records = self.shared.objects, []
        while data := objects.get(f"record/{len(records) + 1}"):
            records.append(Record.decode(data))
        return records

    def wait_until(self, condition):
        wait_until(condition, clock=self.clock)

    def open(self, timeouts, store=None):
        """Returns the run's state, as one more process would follow it."""
        return RunState.open(store or MemoryStore(self.shared), timeouts, clock=self.clock)

    def end(self):
        """Waits for all workers, and checks their states against those that follow from the records alone."""
        self.wait_until(lambda: not any(worker.is_alive for worker in self.workers))
        states = [bytes(32)]
        for record in self.records():
            assert len(set(record.contributors)) == len(record.contributors)
            assert record.contributors or record.refused
            assert self.broken or not record.refused
            parts = record.contributions
            payloads = [payload_of(each.worker, record.number, self.size, each.progress.steps, self.broken) for each in parts]
            if record.mean is not None:
                payloads = [mean_of(payloads, self.salts[record.mean.by])]
            states.append(hashlib.sha256(states[-1] + b"".join(payloads)).digest())
        for each in self.coordinators:
            each.store.crashed = True  # the workers may all have died
        self.wait_until(lambda: not any(each.is_alive for each in self.coordinators))
        for each in self.coordinators:
            assert each.error is None
            assert each.coordinator is None or "Error: " not in each.coordinator.connection.given_up, "a thread has failed"
            assert each.commits <= sum(self.salts[record.mean.by] == each.salt for record in self.records() if record.mean)
        for worker in self.workers:
            assert worker.error is None
        for worker in self.going_on():
            assert worker.states == {round: states[round] for round in worker.states}
        return self.records()


class BucketRun(Run):
    """A run through a bucket, in which each request takes ``latency`` seconds. ``requests`` counts those of all workers."""

    def __init__(self, *arguments, latency=0.0, piece_bytes=400, **options):
        self.requests, self.latency, self.piece_bytes = Counter(), latency, piece_bytes
        super().__init__(*arguments, **options)

    def new_store(self):
        return MemoryBucket(self.shared, self.piece_bytes, lambda: self.latency and self.clock.sleep(self.latency), self.requests)


class HubRun(Run):
    """A run through a real hub in ``folder``. Between other faults, that is put back to any earlier time."""

    silence = 0.4

    def __init__(self, *arguments, folder, clock=None, **options):
        self.place, self.folder = folder, folder / "hub"
        self.hub = OwnHub("127.0.0.1", self.folder)
        self.line = new_line(self.hub.address)
        self.backups, self.stores = [], []
        self.rounds_at_loss = {}  # by worker, the last round that it may have heard of from a hub that has lost it
        super().__init__(*arguments, clock=RealClock(), **options)

    def begin(self, spec):
        self.new_store().create("run", spec.encode())

    def new_store(self):
        self.stores.append(open_store(self.line))
        return self.stores[-1]

    def records(self):
        with self.new_store() as store:
            return [Record.decode(store.get(f"record/{number}")) for number in range(1, len(store.list("record/")) + 1)]

    def between_faults(self, draw):
        """One worker sleeps through some rounds, so it may not notice that they are lost, and go on from the backup."""
        sleeper = draw.choice([each for each in self.workers if self._trains(each)] or self.workers).store
        for _ in range(3):
            goal = self._count() + draw.randint(1, 2)
            self.wait_until(lambda goal=goal: self._count() >= goal or not any(map(self._trains, self.workers)))
            sleeper.down = True
            time.sleep(0.03)
            self.backups.append(back_up(self.hub, self.folder, self.place / f"backup{len(self.backups)}"))
        self.hub.close()
        time.sleep(0.1)  # for those that have all that they need
        for each in self.workers:
            self.rounds_at_loss[each] = max(self._count(), self.rounds_at_loss.get(each, 0))
            each.has_ended_before_a_loss = not each.is_alive or each.finished
        self.hub = put_back(self.hub, self.folder, draw.choice([draw.choice(self.backups), *self.backups[-3:]]))
        sleeper.down = False

    def _count(self):
        return len(list(self.folder.glob("runs/*/record/*")))

    @staticmethod
    def _trains(worker):
        return worker.is_alive and not worker.store.down and not (worker.log and worker.log.has_lost_track)

    def going_on(self):
        """Whoever has seen what the hub has lost must have stopped there."""
        stopped = [each for each in self.workers if each.store.inner.inner.has_lost or each.store.crashed]
        assert all(max(each.states) <= self.rounds_at_loss[each] for each in stopped if not each.store.crashed)
        return [each for each in self.workers if each not in stopped and not each.has_ended_before_a_loss]

    def close(self):
        for each in (*self.stores, self.hub):
            each.close()
