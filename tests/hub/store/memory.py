"""A store in memory, and a wrapper that makes any store fail as networks do."""

import random
import threading
import time
from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import TypeVar

from disttrain.hub.store.base import MAX_OBJECT_BYTES, Refused, Store, Unreachable, check_name, check_prefix

T = TypeVar("T")
_SEAL_BYTES = 1024  # room for what a wrapper adds to an object


class MemoryObjects:
    """The objects that several ``MemoryStore`` share."""

    def __init__(self) -> None:
        self.objects: dict[str, bytes] = {}
        self.changed = threading.Condition()


class MemoryStore(Store):
    """One worker's access to a ``MemoryObjects``."""

    def __init__(self, shared: MemoryObjects | None = None, piece_bytes: int = Store.piece_bytes) -> None:
        super().__init__()
        self.shared = shared or MemoryObjects()
        self.piece_bytes = piece_bytes
        self._closed = False

    def create(self, name: str, data: bytes) -> bool:
        self._check_open()
        check_name(name)
        if len(data) > MAX_OBJECT_BYTES + _SEAL_BYTES:
            raise Refused(f"{name} has {len(data)} bytes, and an object may have {MAX_OBJECT_BYTES}")
        self.traffic.add(sent=len(data))
        with self.shared.changed:
            if name in self.shared.objects:
                return False
            self.shared.objects[name] = bytes(data)
            self.shared.changed.notify_all()
        return True

    def get(self, name: str, wait: float = 0.0) -> bytes | None:
        check_name(name)
        with self.shared.changed:
            self.shared.changed.wait_for(lambda: self._closed or name in self.shared.objects, wait)
            data = self.shared.objects.get(name)
        self._check_open()
        self.traffic.add(received=len(data or b""))
        return data

    def list(self, prefix: str) -> list[str]:
        self._check_open()
        check_prefix(prefix)
        with self.shared.changed:
            return sorted(name for name in self.shared.objects if name.startswith(prefix))

    def delete(self, prefix: str) -> None:
        with self.shared.changed:
            for name in self.list(prefix):
                del self.shared.objects[name]

    def forget(self, name: str) -> None:
        self._check_open()
        with self.shared.changed:
            self.shared.objects.pop(name, None)

    def close(self) -> None:
        with self.shared.changed:
            self._closed = True
            self.shared.changed.notify_all()

    def _check_open(self) -> None:
        if self._closed:
            raise Refused("the store has been closed")


class MemoryBucket(MemoryStore):
    """Counts ``requests`` as S3 bills them. Each calls ``delay`` first. A ``get`` that waits looks once more, at the end."""

    bills_requests = True

    def __init__(
        self,
        shared: MemoryObjects,
        piece_bytes: int = MAX_OBJECT_BYTES,
        delay: Callable[[], object] = lambda: None,
        requests: Counter[str] | None = None,
    ) -> None:
        super().__init__(shared, piece_bytes)
        self._delay = delay
        self.requests = Counter[str]() if requests is None else requests

    def create(self, name: str, data: bytes) -> bool:
        self._request("write")
        return super().create(name, data)

    def get(self, name: str, wait: float = 0.0) -> bytes | None:
        self._request("read")
        if (data := super().get(name)) is not None or not wait:
            return data
        with self.shared.changed:
            self.shared.changed.wait_for(lambda: self._closed, wait)
        return self.get(name)

    def delete(self, prefix: str) -> None:
        self.delete_many([prefix])

    def delete_many(self, prefixes: Sequence[str]) -> None:
        for kind in ("list", "delete"):
            self._request(kind)
        for prefix in prefixes:
            super().delete(prefix)

    def _request(self, kind: str) -> None:
        with self.shared.changed:
            self.requests[kind] += 1
        self._delay()


@dataclass(frozen=True)
class Faults:
    """The probability of each fault, for every call."""

    lost_request: float = 0.0
    lost_answer: float = 0.0
    repeat: float = 0.0  # the request arrives twice, and the second answer comes back
    sleep: float = 0.0  # before the request, and again before the answer
    crash: float = 0.0  # this and all later calls are refused, and this one may have happened
    sleep_seconds: float = 0.01  # the longest sleep


class FaultyStore(Store):
    """Passes calls on to ``inner``, with seeded faults. While ``down`` is set, nothing gets through."""

    def __init__(self, inner: Store, faults: Faults | None = None, seed: int = 0) -> None:
        self.inner = inner
        self.traffic = inner.traffic
        self.piece_bytes = inner.piece_bytes
        self.bills_requests = inner.bills_requests
        self.has_series = inner.has_series
        self.faults = faults or Faults()
        self.down = False
        self.crashed = False
        self._random = random.Random(seed)

    def create(self, name: str, data: bytes) -> bool:
        return self._attempt(lambda: self.inner.create(name, data))

    def get(self, name: str, wait: float = 0.0) -> bytes | None:
        return self._attempt(lambda: self.inner.get(name, wait))

    def list(self, prefix: str) -> list[str]:
        return self._attempt(lambda: self.inner.list(prefix))

    def delete(self, prefix: str) -> None:
        self._attempt(lambda: self.inner.delete(prefix))

    def delete_many(self, prefixes: Sequence[str]) -> None:
        self._attempt(lambda: self.inner.delete_many(prefixes))

    def last(self, series: str) -> int | None:
        return self._attempt(lambda: self.inner.last(series))

    def forget(self, name: str) -> None:
        self._attempt(lambda: self.inner.forget(name))

    def close(self) -> None:
        self.inner.close()

    def _attempt(self, call: Callable[[], T]) -> T:
        self._cross(self.faults.lost_request, "request")
        if self._happens(self.faults.repeat):
            call()
        answer = call()
        self._cross(self.faults.lost_answer, "answer")
        return answer

    def _cross(self, loss: float, what: str) -> None:
        if self._happens(self.faults.sleep):
            time.sleep(self._random.uniform(0, self.faults.sleep_seconds))
        if self._happens(self.faults.crash / 2):
            self.crashed = True
        if self.crashed:
            raise Refused("the worker has crashed")
        if self.down or self._happens(loss):
            raise Unreachable(f"the {what} was lost")

    def _happens(self, probability: float) -> bool:
        return self._random.random() < probability
