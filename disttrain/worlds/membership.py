"""A worker's side of the meeting point: its connection, and what it has heard there."""

import json
import os
import secrets
import socket
import threading
import time
from base64 import b64decode, b64encode
from collections import Counter
from collections.abc import Callable, Sequence
from contextlib import suppress
from datetime import timedelta
from io import BufferedReader
from typing import Any

import torch
import torch.distributed as dist
from torch.distributed import ProcessGroup

from disttrain.component import UserError
from disttrain.worlds.meeting_point import BEAT_SECONDS, PATIENCE_SECONDS, place_of, proof
from disttrain.worlds.store import PrefixStore


def connect(address: str) -> tuple[socket.socket, BufferedReader]:
    """Connects to the meeting point at ``SECRET@HOST:PORT``; returns the socket, and a file of what comes from there."""
    secret, _, place = address.rpartition("@")
    host, _, port = place.rpartition(":")
    if not (secret and host and port.isdecimal()):
        raise UserError(f"{address!r} is not SECRET@HOST:PORT, as the run's first host prints it")
    try:
        line = socket.create_connection((host, int(port)), timeout=10)
        lines, challenge = line.makefile("rb"), secrets.token_hex(16)
        theirs = json.loads(lines.readline())["challenge"]
        line.sendall(json.dumps({"proof": proof(secret, theirs), "challenge": challenge}).encode() + b"\n")
        answer = json.loads(lines.readline())["proof"]
    except (OSError, ValueError, KeyError, TypeError) as error:
        raise UserError(f"no run can be reached at {place}: {error or 'it does not answer like one'}") from None
    if answer != proof(secret, challenge):
        raise UserError(f"the run at {place} has another secret: copy the whole line that its first host has printed")
    line.settimeout(PATIENCE_SECONDS)
    line.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    return line, lines


class Membership:
    """The connection of worker number ``own``.

    Attributes:
        members: the workers that take part in exchanges that begin now, lost ones included.
        lost: why each lost worker was lost.
        coming: newcomers of which all members hear before the next step. Each has a guide, and may become a member then.
        guides: the connections to newcomers that this worker guides; ``guided`` is a newcomer's own. See `newcomers.py`.
        began: whether this worker trains. Until then, nobody can be missed.
        submitted: the number of exchanges so far, by lane. It is the same on all members between two steps.
        known: what newcomers will ask for. If the meeting point is lost, the next one hears it from the workers.
    """

    def __init__(self, address: str, own: int, founders: int) -> None:
        self.own, self.members, self.founders = own, list(range(founders)), founders
        self.lost, self.coming, self.began, self.finished = dict[int, str](), dict[int, tuple[int, bool]](), False, False
        self.guides: dict[int, Any] = {}
        self.guided: Any = None
        self.submitted, self.failures, self._counted = Counter[str](), Counter[str](), Counter[str]()  # by lane
        self._let_in, self._newcomers = dict[tuple[str, int], dict[int, tuple[int, bool]]](), dict[str, dict[str, Any]]()
        self._values, self._stores, self._gone = dict[str, Any](), list[_Store](), ""
        self.changed, self._sending, self.known = threading.Condition(), threading.Lock(), dict[str, Any]()
        self.secret, self._successors, self._moves = address.rpartition("@")[0].encode(), list[str](), 0
        self._line, lines = connect(address)
        self.address = self._line.getsockname()[0]
        self.places, self.place, self._point = dict[int, str](), place_of(os.getppid()), ""
        self.say("begin", worker=own, place=self.place)
        threading.Thread(target=self._listen, args=(lines,), name="membership", daemon=True).start()
        threading.Thread(target=self._beat, name="sign of life", daemon=True).start()

    def say(self, do: str, **message: Any) -> None:
        with suppress(OSError), self._sending:  # the listening thread notices a broken line, too
            self._line.sendall(json.dumps({"do": do} | message).encode() + b"\n")

    def wait_for(self, predicate: Callable[[], Any]) -> Any:
        """Waits until what was heard makes ``predicate()`` true; returns its value. Raises RuntimeError if nothing more comes."""
        with self.changed:
            result = self.changed.wait_for(lambda: predicate() or self._gone)
            if self._gone and not predicate():
                raise RuntimeError(self._gone)
            return result

    def _beat(self) -> None:
        while not self._gone:
            self.say("live")
            time.sleep(BEAT_SECONDS)

    def _listen(self, lines: BufferedReader | None) -> None:
        while lines is not None:
            with suppress(OSError):
                for line in lines:
                    message = json.loads(line)
                    with self.changed:
                        getattr(self, f"_hear_{message.pop('do')}")(**message)
                        self.changed.notify_all()
            lines = None if self._gone or self.finished else self._go_on()
        with self.changed:
            self._gone = self._gone or "the run's meeting point is lost, and no other host stands by"
            self.changed.notify_all()

    def _go_on(self) -> BufferedReader | None:
        """Connects to the next meeting point, and tells it what is known here; returns a file of what comes from there."""
        for successor in self._successors if self.began else ():
            with suppress(UserError):
                line, lines = connect(f"{self.secret.decode()}@{successor}")
                with self.changed:
                    self._line, self._moves = line, self._moves + 1
                    with_it = [worker for worker, place in self.places.items() if place == self._point]
                    self.lost = dict.fromkeys(with_it, "it was lost together with the run's meeting point") | self.lost
                    coming = [newcomer for newcomer, (_, joins) in self.coming.items() if joins]
                    members = [member for member in {*self.members, *coming} if member not in self.lost]
                    last = {lane: (self._counted[lane], self._newcomers.get(lane, {})) for lane in self.submitted}
                    self.changed.notify_all()
                about = {"members": members, "last": last, "failures": self.failures, "lost": self.lost}
                self.say("go_on", worker=self.own, place=self.place, **about)
                for key, value in self.known.items():
                    self.set(key, value)
                return lines
        return None

    # --- what the meeting point says ---------------------------------------------------------------------------------

    def _hear_live(self) -> None:
        """A sign of life."""

    def _hear_learn(self, lost: dict[str, str], failures: dict[str, int]) -> None:
        self.lost |= {int(worker): reason for worker, reason in lost.items()}
        self.failures |= failures

    def _hear_resume(self, lost: dict[str, str], failures: dict[str, int], last: dict[str, Any]) -> None:
        """Another meeting point serves the run, and has heard everybody."""
        self._hear_learn(lost, failures)
        for lane, (number, newcomers) in last.items():
            if number > self._counted[lane]:
                self._hear_count(lane, number, newcomers)

    def _hear_locate(self, places: dict[str, str], successors: list[str], point: str) -> None:
        self.places, self._successors = {int(worker): place for worker, place in places.items()}, successors
        self._point = point  # the place whose workers die with the meeting point

    def _hear_lose(self, worker: int, reason: str) -> None:
        self.lost[worker] = reason
        if worker == self.own:
            self._gone = f"{reason}, so the others go on without it"

    def _hear_fail(self, lane: str) -> None:
        self.failures[lane] += 1

    def _hear_count(self, lane: str, number: int, newcomers: dict[str, tuple[int, bool]]) -> None:
        self._counted[lane], self._newcomers[lane] = number, newcomers
        if newcomers:
            self._let_in[lane, number] = {int(newcomer): (guide, joins) for newcomer, (guide, joins) in newcomers.items()}
            self.guide, self.is_let_in = self._let_in[lane, number].get(self.own, (self.guide, self.is_let_in))

    def _hear_value(self, key: str, value: Any) -> None:
        self._values[key] = value

    def _hear_finish(self) -> None:
        self.finished = True

    # --- what a worker needs to know ---------------------------------------------------------------------------------

    guide: int | None = None
    """The worker that guides this newcomer."""
    is_let_in = False
    """Whether the others count on this newcomer."""

    def counts(self, lane: str, number: int) -> bool:
        """Whether an exchange counts: the lane's exchanges are decided in order."""
        return self._counted[lane] >= number

    @property
    def joins(self) -> bool:
        """Whether this is a newcomer that does not train yet."""
        return self.own >= self.founders and not self.began

    def take(self, lane: str, number: int) -> None:
        """Notes that the training thread has taken the result of an exchange, and with it the newcomers that it lets in."""
        with self.changed:
            self.coming |= self._let_in.pop((lane, number), {})

    def set(self, key: str, value: Any) -> None:
        self.say("set", key=key, value=value)

    def get(self, key: str, among: Sequence[int] = ()) -> Any:
        """Returns what somebody has set, now or later. Raises RuntimeError if one of the workers ``among`` is gone before."""
        moves = self._moves
        if key not in self._values:
            self.say("get", key=key)
        self.wait_for(
            lambda: key in self._values or self._moves != moves or any(self.finished or each in self.lost for each in among)
        )
        if key not in self._values:
            raise RuntimeError(f"a worker was lost, or the meeting point, while {sorted(among)} connected")
        return self._values[key]

    def connect(self, name: str, members: Sequence[int], timeout: timedelta | None) -> ProcessGroup:
        """Connects ``members`` by gloo, in a group of their own; ``name`` must be new."""
        self._stores.append(_Store(self, members))  # torch forgets what a store does if nobody in Python holds it
        meeting, rank = PrefixStore(name, self._stores[-1]), members.index(self.own)
        options = dist.ProcessGroupGloo._Options()  # type: ignore[attr-defined]
        options._devices = [dist.ProcessGroupGloo.create_device(hostname=self.address)]  # type: ignore[attr-defined]
        if timeout is not None:
            options._timeout = timeout
        group, kind = ProcessGroup(meeting, rank, len(members)), ProcessGroup.BackendType.GLOO
        group._set_default_backend(kind)
        group._register_backend(torch.device("cpu"), kind, dist.ProcessGroupGloo(meeting, rank, len(members), options))
        return group


class _Store(dist.Store):  # type: ignore[name-defined,misc]
    """Lets gloo exchange the members' addresses at the meeting point."""

    def __init__(self, membership: Membership, members: Sequence[int]) -> None:
        super().__init__()
        self._membership, self._members = membership, members

    def set(self, key: str, value: bytes) -> None:
        self._membership.set(key, b64encode(value).decode())

    def get(self, key: str) -> bytes:
        return b64decode(self._membership.get(key, self._members))

    def wait(self, keys: Sequence[str], timeout: timedelta | None = None) -> None:
        for key in keys:
            self.get(key)

    def set_timeout(self, timeout: timedelta) -> None:
        """Does nothing: a wait ends when the value comes, or when a member is lost."""
