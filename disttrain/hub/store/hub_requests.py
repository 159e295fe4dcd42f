"""The HTTP API of a hub, which its server and its clients share. All requests carry ``Authorization: Bearer TOKEN``.

Paths begin with ``ROOT``, after whatever a reverse proxy puts before it.

============================  =========  ======================================================
request                       token of   answer
============================  =========  ======================================================
``POST RUN/``                 the hub    201: the hub keeps this run from now on
``POST RUN/private``          the hub    201: likewise, as a private run
``PUT RUN/NAME``              the run    201: created. 412: the name is taken
``GET RUN/NAME?wait=SECONDS`` the run    200: the object. 404: it did not appear in time
``GET RUN/PREFIX/``           the run    200: the names, one in each line
``DELETE RUN/PREFIX/``        the run    204
``DELETE RUN/NAME``           the run    204
``GET RUN/SERIES/last``       the run    200: the highest number in that folder, or -1
``GET RUN/room``              the run    200: a ``DiskSpace``, as words
``DELETE RUN/revoked/``       the run    204: the uploads of a private run's revoked sites are gone
``GET runs/``                 the hub    200: a ``KeptRun`` in each line, as words
``DELETE runs/RUN``           the hub    204: the run and its token are gone. 404: no such run
============================  =========  ======================================================

In a private run, the run's token is the owner's. Each site has its own, for the requests that `hub/server/access_control.py`
allows it. There a ``PUT`` may get 409: the object is sealed with an old key.

The ``PUT`` of a heartbeat deletes those of its sender that `numbering.py` calls needless.

Every answer has the random id of the hub's present start in ``START_HEADER``. A client sends the last id for which it has found
the run complete, and gets 428 if the hub has restarted since. A client or a hub without this header is refused as too old.

A missing object that is not the last of its series (see `base.py`) gets 410 for a ``GET``, and 412 for a ``PUT``.

Other answers have a sentence for the user as their body. 408, 428, 429 and those from 500 on are transient, the others permanent.
"""

from typing import NamedTuple, Self

ROOT = "/disttrain.v1/"
ALL_RUNS = "runs"
HUB_HEADER = "Disttrain-Hub"
"""Marks the hub's own answers. A proxy's 404 must not be taken for a missing object."""
PROGRESS_HEADER = "Disttrain-Progress"
"""Asks for interim answers while an upload arrives. A proxy that buffers would otherwise hide that it moves."""
START_HEADER = "Disttrain-Start"
ANY_START = "any"
LAST = "last"
ROOM = "room"
OF_THE_REVOKED = "revoked/"
MAX_LISTING_BYTES = 64 * 2**20
AS_PRIVATE = "private"
NO_SUCH_RUN = "it has no run with this secret: the line is for another hub, or the run was deleted"
USED = "this invitation has been used already"
HAS_REVOKED = "the run's owner has revoked site"
"""Sites recognise ``NO_SUCH_RUN``, ``USED`` and this text in a hub's answers, so the three must stay as they are."""
MAKE_ROOM = "make room on the hub, by `disttrain remove-run` or a larger --max-disk"


class Declined(Exception):
    """Raised inside the hub to answer a request with an error ``status`` and a ``reason`` for the user."""

    def __init__(self, status: int, reason: str) -> None:
        super().__init__(reason)
        self.status = status


class KeptRun(NamedTuple):
    """A run as its hub lists it. Age and idle time are counted by the hub's clock, since the oldest and the newest object."""

    name: str
    num_objects: int
    size_bytes: int
    age_seconds: int
    idle_seconds: int

    def text(self) -> str:
        return " ".join(map(str, self))

    @classmethod
    def parse(cls, text: str) -> Self:
        """Parses :meth:`text`, or raises ``ValueError``. Later hubs may add words."""
        name, objects, size, age, idle, *_ = text.split()
        return cls(bytes.fromhex(name).hex(), int(objects), int(size), int(age), int(idle))


class DiskSpace(NamedTuple):
    """A hub's disk space, as one run sees it. The run's ``own_bytes`` are not among the free ones."""

    capacity_bytes: int
    free_bytes: int
    own_bytes: int
    is_full: bool
    """Whether an upload of this run has just been refused for lack of space. That shows that a worker is alive, and waits."""

    def text(self) -> str:
        return " ".join(str(int(each)) for each in self)

    @classmethod
    def parse(cls, text: str) -> Self:
        """Parses :meth:`text`, or raises ``ValueError``. Later hubs may add words."""
        capacity, free, own, is_full = map(int, text.split()[:4])
        return cls(capacity, free, own, bool(is_full))


def is_transient(status: int) -> bool:
    """Returns whether an HTTP status is a transient failure, which is worth a retry."""
    return status in (408, 428, 429) or status >= 500
