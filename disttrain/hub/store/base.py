"""The interface of a store, which keeps named objects that never change. It is all that the workers of an elastic run share.

- **One store holds one run.** Names are relative to the run. They are parts of ``[a-z0-9_-]+`` joined by ``/``, of at most
  ``MAX_NAME_LENGTH`` characters. No name is the folder of another. A prefix is empty, or ends in ``/``.
- **Calls block, and any number of threads may call at once.** Some thirty do, and most of them wait in ``get``. A call that
  waits must not hold up another, and transfers must run in parallel.
- **A call is one attempt.** The store never retries: ``Unreachable`` says "try again", ``Refused`` says "never". The caller
  retries, since only it knows the timeout. After ``Unreachable``, a ``create`` or ``delete`` may have happened.
- **A call fails for lack of progress, never for its total time**: when no byte has moved for ``STALL_SECONDS``, beyond ``wait``.
- **Progress and bytes** are both reported by ``traffic``, which grows while a transfer is under way.
- **A series** is a folder of ``SERIES``, whose objects are numbered in the order of their creation. A store that can tell a
  deleted one from one that is yet to come, as a hub can, may forget old ones. It never lets anybody create them again.

A store is opened by ``disttrain.hub.store.joining``, of which the protocol needs::

    new_line(hub: str) -> JoinLine          # a new run with a new secret, on a hub, in a bucket or folder; checks the store
    JoinLine.parse(text: str) -> JoinLine   # raises UserError; ``line.text()`` holds the secret, ``str(line)`` does not
    open_store(line: JoinLine) -> Store   # sealed; it does not connect yet
    OwnHub(listen: str, folder: Path)       # a hub in this process; ``.address`` is for ``new_line``; ``.close()``
"""

import re
import threading
from abc import ABC, abstractmethod
from collections.abc import Sequence
from typing import Protocol, Self

from disttrain.hub.store.hub_requests import DiskSpace

MAX_NAME_LENGTH = 200
MAX_OBJECT_BYTES = 4 * 2**20  # what a caller may pass; sealing adds a few bytes to it
MAX_WAIT_SECONDS = 20.0  # proxies end requests that are silent for longer
STALL_SECONDS = 15.0

SERIES = re.compile(r"(?:again/[0-9]+/)?(?:record|notice|summary|call|attempt)/")

_NAME = re.compile(r"[a-z0-9_-]+(/[a-z0-9_-]+)*")


class StoreError(Exception):
    """A failed call. Its message is for the user: it names the place and the cause, and holds no secret."""


class Unreachable(StoreError):
    """A transient failure: no connection, no progress, a busy or full store."""


class Damaged(Unreachable):
    """An object that is not what a member wrote under that name. Reading it again may succeed."""


class NobodyListens(Unreachable):
    """The hub's host has refused the connection. So the network works, and the hub is not running."""


class KeyChanged(Unreachable):
    """A private run's hub has turned down an object that was sealed before the latest revocation."""


class Refused(StoreError):
    """A permanent failure: a wrong token or certificate, a limit, or a store that has been closed."""


class Lost(Refused):
    """The hub has lost objects that this process has seen. A store that has raised this refuses all later calls."""


class Gone(StoreError):
    """An object of a series is missing, although a later one exists."""


def check_name(name: str) -> None:
    """Raises ``Refused`` unless an object may have this name."""
    if len(name) > MAX_NAME_LENGTH or not _NAME.fullmatch(name):
        raise Refused(
            f"{name[:MAX_NAME_LENGTH]!r} is no name for an object: it must be parts of a-z, 0-9, _ and - between slashes"
        )


def check_prefix(prefix: str) -> None:
    """Raises ``Refused`` unless ``prefix`` is empty, or a name and a slash."""
    if prefix and not prefix.endswith("/"):
        raise Refused(f"the prefix {prefix[:MAX_NAME_LENGTH]!r} does not end in a slash")
    if prefix:
        check_name(prefix[:-1])


class StoreTraffic:
    """The bytes that one store has moved, with headers and retransmissions where known. Any thread may add, under a lock."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self.sent_bytes = 0
        self.received_bytes = 0

    def add(self, *, sent: int = 0, received: int = 0) -> None:
        with self._lock:
            self.sent_bytes += sent
            self.received_bytes += received


class Boxes(Protocol):
    """Encrypts a part of an object for fewer readers: the members that may read an object called ``name``."""

    def box(self, name: str, data: bytes) -> bytes: ...

    def unbox(self, name: str, box: bytes) -> bytes | None:
        """Returns None if the box is for somebody else."""


class Store(ABC):
    """The operations on write-once objects, all thread-safe. A store that wraps another copies that store's attributes."""

    piece_bytes = 2**20  # the size of object that it carries best
    bills_requests = False  # whether each request costs money, and a ``get`` that waits makes many
    has_series = False  # whether ``last``, ``forget`` and ``room`` may be of use
    has_lost = False  # whether it has raised ``Lost``
    is_private = False  # whether each member may write and read only some names: see `access.py`
    site_name: str | None = None  # in a private run, the name under which this site was invited; None for the owner
    boxes: Boxes | None = None  # only a private run has them

    def __init__(self) -> None:
        self.traffic = StoreTraffic()

    @abstractmethod
    def create(self, name: str, data: bytes) -> bool:
        """Stores ``data`` unless the name is taken, and returns whether it did.

        Of any number of concurrent calls, exactly one succeeds. From then on, every ``get`` returns all of that call's data,
        also after a restart of the store.
        """

    @abstractmethod
    def get(self, name: str, wait: float = 0.0) -> bytes | None:
        """Returns the object as soon as it exists, or None after about ``wait`` seconds, at most ``MAX_WAIT_SECONDS``."""

    @abstractmethod
    def list(self, prefix: str) -> list[str]:
        """Returns the whole names that begin with ``prefix``, sorted. The listing may be stale, and is not authenticated."""

    @abstractmethod
    def delete(self, prefix: str) -> None:
        """Deletes all objects that begin with ``prefix``, if there are any. It need not be atomic."""

    def delete_many(self, prefixes: Sequence[str]) -> None:
        """Deletes as :meth:`delete` does for each of one or more prefixes, in fewer requests where those are billed."""
        for prefix in prefixes:
            self.delete(prefix)

    def last(self, series: str) -> int | None:
        """Returns the highest number in a series, which is -1 if it is empty. Returns None if the store forgets nothing."""
        return None

    def forget(self, name: str) -> None:  # noqa: B027
        """Deletes one object that is not the last of a series, or does nothing. Without series, its name is then free again."""

    def room(self) -> DiskSpace | None:
        """Returns the store's used and free space, or None if it does not report that."""
        return None

    def close(self) -> None:  # noqa: B027
        """Frees connections and threads. Calls that are under way end soon, and later ones raise ``Refused``."""

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()
