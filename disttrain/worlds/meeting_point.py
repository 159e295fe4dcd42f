"""The meeting point of an elastic run: it knows who takes part, and decides whether an exchange counts.

Every worker keeps one connection to it. One thread makes all decisions, one after another, and every worker hears them in that
order. So all workers always agree on who is lost and on which exchanges took place, whatever the network does in between.

An exchange counts once all its members have said that they have its result. If one of them is lost before that, it does not, and
the others repeat it among themselves. A worker is lost when its connection ends, or when it has been silent for too long.

Newcomers are let in with the decision that an exchange counts. All members take its result at the same place in their program, so
they let the newcomers in at the same step.

If the meeting point is lost, the workers go on at the next one: each host that has joined stands by with one. It waits until all
have come over, or have had the time, and learns from them what was decided last. The exchanges that were open are repeated.

Messages are JSON objects, one in a line; ``do`` names the method that hears them. Tensors never pass through here.
"""

import asyncio
import hmac
import json
import os
import secrets
import socket
import sys
import threading
import time
from asyncio import StreamReader, StreamWriter
from collections import Counter, defaultdict
from collections.abc import Callable
from typing import Any

SILENT_SECONDS = 2.5
"""A worker that is silent for longer is lost."""
PATIENCE_SECONDS = 10.0
"""A meeting point that is silent for longer is lost."""
BEAT_SECONDS = 0.4
LONGEST_LINE = 2**24


def place_of(launcher: int) -> str:
    """Names the workers that the process ``launcher`` of this host has started. They die with it."""
    return f"{socket.gethostname()}, launched by {launcher}"


def proof(secret: str, challenge: str) -> str:
    """Shows that one knows the secret, without sending it."""
    return hmac.new(secret.encode(), challenge.encode(), "sha256").hexdigest()


class MeetingPoint:
    """Serves a run in a thread of its own, at ``address`` and ``port`` (0: the system chooses one).

    Args:
        founders: the number of workers that begin the run, numbered from 0. Newcomers get the numbers after them.
        secret: what everybody who connects must know.
        least: training waits while fewer workers are there.
        values: what whoever connects can ask for by name.
        stands_by: whether another meeting point serves the run; becomes false when that one is lost.
        stopping: whether the run is to stop. It then no longer waits for ``least`` workers, or nobody could save.
    """

    def __init__(
        self,
        founders: int,
        address: str = "127.0.0.1",
        port: int = 0,
        secret: str = "",
        least: int = 1,
        values: dict[str, Any] | None = None,
        stands_by: bool = False,
        stopping: Callable[[], bool] = lambda: False,
    ) -> None:
        self.stands_by, self._successors, self._stopping = stands_by, dict[StreamWriter, str](), stopping
        self._expected, self._expected_until = set[int](), 0.0
        self._last = dict[str, tuple[int, Any]]()  # the last exchange of each lane that counted, and who came with it
        self.lost, self.finished, self._begun = dict[int, str](), False, set[int]()
        self._founders, self._secret, self._least, self._next = founders, secret, least, founders
        self._lines, self._heard_at, self._ticked_at = dict[int, StreamWriter](), dict[int, float](), time.monotonic()
        self._places = dict[int, str]()
        self._values, self._asked = values or {}, defaultdict[str, list[StreamWriter]](list)
        self._have: dict[tuple[str, int, tuple[int, ...], int], set[int]] = {}
        self._failures = Counter[str]()  # by lane
        self._taking_part, self._ready = set[int](), dict[int, tuple[int | None, bool]]()
        self._guides = set[int]()  # those that have newcomers to meet
        self._arrived = set[int]()  # newcomers count towards the least number, for they can only catch up if training goes on
        loop = asyncio.new_event_loop()
        server = loop.run_until_complete(asyncio.start_server(self._serve, address, port, limit=LONGEST_LINE))
        self.port = int(server.sockets[0].getsockname()[1])
        self._watching = loop.create_task(self._watch())
        threading.Thread(target=loop.run_forever, name="meeting point", daemon=True).start()

    @property
    def began(self) -> bool:
        """Whether all that begin the run have begun to train. Until then, it cannot go on without any of them."""
        return len(self._begun) >= self._founders

    @property
    def present(self) -> list[int]:
        return sorted(self._begun & self._lines.keys())

    # --- connections -------------------------------------------------------------------------------------------------

    async def _serve(self, reader: StreamReader, writer: StreamWriter) -> None:
        worker = -1  # a launcher, until it says otherwise
        try:
            if not await self._is_admitted(reader, writer):
                return
            async for line in reader:
                message = json.loads(line)
                worker = message.pop("worker", worker)
                self._heard_at[worker] = time.monotonic()
                getattr(self, f"_hear_{message.pop('do')}")(writer, worker, **message)
        except OSError:
            pass  # the connection is broken, which is said below
        except Exception as error:  # a stranger, or a version that speaks otherwise
            print(f"disttrain: a connection to this run made no sense, and was closed: {error!r}", file=sys.stderr)
        finally:
            writer.close()
            self._successors.pop(writer, None)
            if self._lines.get(worker) is writer:
                self._lose(worker, "its connection has ended")

    async def _is_admitted(self, reader: StreamReader, writer: StreamWriter) -> bool:
        """Lets both sides show that they know the secret."""
        challenge = secrets.token_hex(16)
        _send(writer, challenge=challenge)
        answer = json.loads(await asyncio.wait_for(reader.readline(), SILENT_SECONDS))
        knows = hmac.compare_digest(answer["proof"], proof(self._secret, challenge))
        _send(writer, proof=proof(self._secret, answer["challenge"]) if knows else "")
        return knows

    async def _watch(self) -> None:
        while True:
            await asyncio.sleep(BEAT_SECONDS)
            now, before = time.monotonic(), self._ticked_at
            longest = SILENT_SECONDS if self.began else PATIENCE_SECONDS  # workers that still import much can be slow to answer
            self._ticked_at = now
            self._tell_all(do="live")
            if self._stopping() and self._least > 1:
                self._least = 1
                self._decide()
            if self._expected:
                self._await_all(now)
            for worker in list(self._lines):
                if now - before > 2 * BEAT_SECONDS:  # this process was held up itself, and has heard nobody
                    self._heard_at[worker] = now
                elif now - self._heard_at[worker] > longest:
                    self._lose(worker, f"it did not answer for {longest:g} s")

    def _tell_all(self, **message: Any) -> None:
        for writer in (*self._lines.values(), *self._successors):
            _send(writer, **message)

    def _lose(self, worker: int, reason: str) -> None:
        if not self.finished:
            self.lost[worker] = reason
            self._tell_all(do="lose", worker=worker, reason=reason)
            is_own = self._places[worker] == place_of(os.getpid())  # the launcher, which is this process, says more about it
            if worker in self._begun and not (is_own or self.stands_by):
                _say(f"worker {worker} is gone: {reason}")
            if self.began and 0 < len((self._taking_part | self._arrived) - {worker}) < self._least:
                _say(f"training waits until --min-workers {self._least} are there again")
        self._lines.pop(worker).close()
        self._taking_part.discard(worker)
        self._arrived.discard(worker)
        self._ready.pop(worker, None)
        self._guides.discard(worker)
        self._have = {attempt: have for attempt, have in self._have.items() if worker not in attempt[2]}
        self._decide()

    # --- what workers and launchers say ------------------------------------------------------------------------------

    def _hear_begin(self, writer: StreamWriter, worker: int, place: str) -> None:
        self._lines[worker], self._places[worker] = writer, place
        if worker < self._founders:
            self._taking_part.add(worker)
        _send(writer, do="learn", lost=self.lost, failures=self._failures)
        self._locate()

    def _locate(self) -> None:
        successors = list(self._successors.values())
        self._tell_all(do="locate", places=self._places, successors=successors, point=place_of(os.getpid()))

    def _hear_live(self, writer: StreamWriter, worker: int) -> None:
        """A sign of life."""

    def _hear_number(self, writer: StreamWriter, worker: int) -> None:
        """A launcher wants to start another worker."""
        _send(writer, number=self._next)
        self._next += 1

    def _hear_set(self, writer: StreamWriter, worker: int, key: str, value: Any) -> None:
        self._values[key] = value
        for asking in self._asked.pop(key, []):
            _send(asking, do="value", key=key, value=value)

    def _hear_get(self, writer: StreamWriter, worker: int, key: str) -> None:
        """Answers at once, or as soon as somebody has set this key."""
        if key in self._values:
            _send(writer, do="value", key=key, value=self._values[key])
        else:
            self._asked[key].append(writer)

    def _hear_ready(self, writer: StreamWriter, worker: int, joins: bool, guide: int | None = None) -> None:
        """A newcomer needs a guide, or has one. It ``joins`` if it wants to become a member now."""
        self._ready[worker] = guide, joins
        self._arrived.add(worker)
        self._decide()

    def _hear_met(self, writer: StreamWriter, worker: int) -> None:
        self._guides.discard(worker)

    def _hear_joined(self, writer: StreamWriter, worker: int) -> None:
        self._begun.add(worker)
        if worker >= self._founders:
            _say(f"worker {worker} joins; {len(self.present)} take part")

    def _hear_leave(self, writer: StreamWriter, worker: int) -> None:
        """A launcher is about to end this worker, because the user wants it."""
        if worker in self._lines:
            self._lose(worker, "it has left the run")
        _send(writer)

    def _hear_finish(self, writer: StreamWriter, worker: int) -> None:
        self.finished = True
        self._tell_all(do="finish")

    def _hear_have(self, writer: StreamWriter, worker: int, lane: str, number: int, members: list[int], failures: int) -> None:
        if failures == self._failures[lane] and not self.lost.keys() & set(members):
            self._have.setdefault((lane, number, tuple(members), failures), set()).add(worker)
            self._decide()

    def _hear_fail(self, writer: StreamWriter, worker: int, lane: str, failures: int) -> None:
        """A member has no result, although nobody is known to be lost: all try again, over new connections."""
        if failures == self._failures[lane]:
            self._failures[lane] += 1
            self._have = {attempt: have for attempt, have in self._have.items() if attempt[0] != lane}
            self._tell_all(do="fail", lane=lane)

    def _decide(self) -> None:
        """Lets every exchange count that all its members have, unless there are too few workers.

        Exchanges of all members also say which newcomers come, one group at a time. A guide that meets a newcomer waits for
        exchanges before the others do. So these must not announce anybody else. Nor do exchanges of losses announce anybody:
        they come in the middle of a round, where the state is larger and has less time to arrive.
        """
        for attempt, have in list(self._have.items()):
            lane, number, members, _ = attempt
            if len(have) < len(members) or (self.began and len(self._taking_part | self._arrived) < self._least):
                continue
            del self._have[attempt]
            newcomers = dict[int, tuple[int, bool]]()
            if lane != "facts" and not self._guides and self._taking_part <= set(members):
                ready, self._ready = self._ready.items(), {}
                newcomers = {each: (max(members) if guide is None else guide, joins) for each, (guide, joins) in ready}
                self._guides = {guide for guide, _ in newcomers.values()} - self.lost.keys()
                self._taking_part |= {each for each, (_, joins) in newcomers.items() if joins}
            self._last[lane] = number, newcomers
            self._tell_all(do="count", lane=lane, number=number, newcomers=newcomers)

    # --- when the run's meeting point is lost ------------------------------------------------------------------------

    def _hear_stand_by(self, writer: StreamWriter, worker: int, address: str) -> None:
        """Another launcher would serve the run at ``address``."""
        self._successors[writer] = address
        self._locate()

    def _hear_go_on(
        self,
        writer: StreamWriter,
        worker: int,
        place: str,
        members: list[int],
        last: dict[str, Any],
        failures: dict[str, int],
        lost: dict[str, str],
    ) -> None:
        """A worker comes over from the meeting point that is lost, and says what it knows."""
        if worker in self.lost:
            _send(writer, do="lose", worker=worker, reason=self.lost[worker])
            return
        if not self._lines:
            self._expected, self._expected_until = set(members), time.monotonic() + SILENT_SECONDS
        self._lines[worker], self._places[worker] = writer, place
        self._taking_part.add(worker)
        self._begun.add(worker)
        self.lost |= {int(number): reason for number, reason in lost.items()}
        self._next = max(self._next, *(number + 1 for number in (*members, *self.lost)))
        for lane, (number, newcomers) in last.items():
            self._last[lane] = max(self._last.get(lane, (0, {})), (number, newcomers), key=lambda each: each[0])
            self._failures[lane] = max(self._failures[lane], failures.get(lane, 0))

    def _await_all(self, now: float) -> None:
        """Begins to serve when everybody is here who may still come."""
        missing = self._expected - self._lines.keys()
        if (missing and now < self._expected_until) or (self.stands_by and now < self._expected_until + SILENT_SECONDS):
            return
        self._expected = set()
        if self.stands_by:  # the other one still serves the run, and these workers cannot reach it
            for writer in self._lines.values():
                writer.close()
            return
        self.lost |= dict.fromkeys(missing, "it was lost together with the run's meeting point")
        self._failures.update(self._last.keys())  # which lets all repeat what does not count
        self._tell_all(do="resume", lost=self.lost, failures=self._failures, last=self._last)
        self._locate()


def _say(text: str) -> None:
    print(f"disttrain: {text}", file=sys.stderr, flush=True)


def _send(writer: StreamWriter, **message: Any) -> None:
    writer.write(json.dumps(message).encode() + b"\n")
