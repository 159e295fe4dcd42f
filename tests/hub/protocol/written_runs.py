"""The logs of runs, written without any training."""

import itertools
import threading
from contextlib import contextmanager

from disttrain.hub.protocol.connection import Timeouts
from disttrain.hub.protocol.messages import PROTOCOL, Contribution, Notice, Progress, Record, RunSpec
from tests.hub.store.memory import MemoryStore

PATIENT = Timeouts(silence=1)


def written(notices=(), rounds=(), **newest):
    """Returns the store of a run of three founders that nobody runs. ``rounds`` lists each round's contributors."""
    store = MemoryStore()
    store.create("run", RunSpec(protocol=PROTOCOL, founders=3, place="p", host="office").encode())
    for number, (kind, worker, text) in enumerate(notices):
        store.create(f"notice/{number}", Notice(kind=kind, nonce="n", worker=worker, text=text).encode())
    for number, workers in enumerate(rounds, 1):
        parts = [Contribution(worker=each, step=8 * number, size=0, progress=Progress(loss=2 + each)) for each in workers]
        record = Record(number=number, contributions=parts, members=workers, notices=len(notices), tokens=100 * number, **newest)
        store.create(f"record/{number}", record.encode())
    return store


def record_of(number, counted=(0, 1, 2), steps=0, **fields):
    """Returns a record of payloads of 1 MB, in which worker W has the loss 2 + W."""
    parts = [Contribution(worker=each, step=8 * number, size=10**6, progress=Progress(loss=2 + each)) for each in counted]
    return Record(**{"number": number, "contributions": parts, "members": (0, 1, 2), "steps": steps} | fields)


def with_records(store, records):
    for record in records:
        store.create(f"record/{record.number}", record.encode())
    return store


@contextmanager
def beating(store, round, workers=(0, 1, 2)):
    """Lets these workers show life in an open round."""
    ended = threading.Event()

    def heartbeat():
        for count in itertools.takewhile(lambda _: not ended.wait(0.01), itertools.count()):
            for worker in workers:
                MemoryStore(store.shared).create(f"round/{round}/alive/{worker}/{count}", b"")

    thread = threading.Thread(target=heartbeat)
    thread.start()
    try:
        yield
    finally:
        ended.set()
        thread.join()


def pause_often(state, times, worker=0):
    for _ in range(times):
        state.post("pause", worker)
        state.post("ready", worker)
