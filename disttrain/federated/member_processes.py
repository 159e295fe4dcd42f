"""Runs each member of a federated run without a server in a process of its own. Members exchange messages over TCP.

The process that has started them is their *observer*: it records, validates and saves, and takes no part in the rounds. Where a
run spans several hosts, each has an observer. It sees only the models that its own members get, so whoever has made the run's
result sends it to all.
"""

import asyncio
import hmac
import pickle
import signal
import socket
import time
from collections import defaultdict
from collections.abc import Callable, Collection, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import dataclass, field, replace
from multiprocessing import get_context
from queue import Empty, SimpleQueue
from threading import Thread
from typing import Any

import torch

from disttrain.federated.decentralized import SimulatedMembers, train
from disttrain.federated.member import HEADER, OBSERVER, Kind, Member, MemberMessage
from disttrain.federated.member_addresses import Address, AddressBook, on_this_host
from disttrain.federated.rounds import BlockEngine, Counts, EngineFailed
from disttrain.federated.work import Plan
from disttrain.worlds.process.shutdown import STOP_SIGNALS, stop_with_parent
from disttrain.worlds.process.start import start_cpu

POLL_SECONDS = 0.02


class MemberProcesses(SimulatedMembers):
    """The observer of the members that the address ``book`` gives to this process; by default, of all.

    This class inherits the simulation's counting, and replaces its events by real messages. Once ``is_stopping`` holds, it gives
    up the open round.

    Each member copies its messages and results into a pipe. In the observer, one daemon thread for each pipe puts them into a
    queue, followed by None when the pipe closes. The run's thread takes them from that queue, and alone changes the counts.
    """

    processes: tuple[Any, ...] = ()
    _closed_pipes = 0

    def __init__(
        self, *arguments: Any, book: AddressBook | None = None, is_stopping: Callable[[], bool] = lambda: False, **more: Any
    ) -> None:
        super().__init__(*arguments, **more)
        self._book, self._is_stopping = book or on_this_host(len(self.sizes)), is_stopping

    def step(self) -> Counts:
        """Between hosts, a round is known to be lost only if its model and the next one have both come here."""
        had_the_model, totals = self._begun.round == self.round or not self.processes, self.totals
        counts = super().step()
        if not (self._book.has_all_members or (had_the_model and self._begun.round == self.round)):
            counts = replace(counts, void_rounds=0)
            self.totals = totals + counts
        return counts

    def wait_for_round(self) -> float:
        started = time.monotonic()
        if not self.processes:
            self._start()
        is_last = self.round + 1 == self.config.rounds
        while self._begun.round <= self.round and (is_last or not self._is_stopping()):
            with suppress(Empty):
                self._take(self._inbox.get(timeout=POLL_SECONDS))
        if is_last:
            self.close()
        return time.monotonic() - started

    def _take(self, event: Any) -> None:
        if event is not None:
            self.note(event)
            return
        self._closed_pipes += 1  # a process may still count as alive for a moment
        if self._closed_pipes == len(self.processes):
            raise EngineFailed("all members are lost" if self._book.has_all_members else "all members of this host are lost")

    def close(self) -> None:
        for process in self.processes:
            process.kill()
        for listener in self._book.listeners.values():
            listener.close()

    def _start(self) -> None:
        """Starts the members, and lets them begin once all are ready. Otherwise the first would take the others for lost."""
        context, book, self._inbox = get_context("forkserver"), self._book, SimpleQueue[Any]()
        context.set_forkserver_preload([__name__, "disttrain.training.federated.simulated.run", "torch._dynamo"])
        self._begun = self._begun._replace(round=self.round, x=self.x)  # which a checkpoint may have replaced
        plans, pipes = [self.plan(number) for number in range(self.config.rounds + 1)], []
        for number, listener in book.listeners.items():
            pipe, child_end = context.Pipe()
            # Pickled here, because multiprocessing would put the tensors into shared memory.
            member = MemberProcess(self.member(number), self.engine, plans, book.addresses, book.secret, [*book.listeners])
            job = pickle.dumps(member)
            self.processes += (context.Process(target=run_member, args=(job, listener, child_end), daemon=True),)
            self.processes[-1].start()
            child_end.close()
            listener.close()
            pipes.append(pipe)
        for pipe in pipes:
            with suppress(EOFError, OSError):
                pipe.recv_bytes()
        book.await_others()
        for pipe in pipes:
            Thread(target=self._follow, args=(pipe,), daemon=True).start()

    def _follow(self, pipe: Any) -> None:
        """Tells a member to begin, and passes on what it reports."""
        with suppress(EOFError, OSError):
            pipe.send_bytes(b"")
            while True:
                self._inbox.put(pickle.loads(pipe.recv_bytes()))
        self._inbox.put(None)


def run_member(job: bytes, listener: socket.socket, observer: Any) -> None:
    """The entry point of a member's process. ``job`` is a pickled :class:`MemberProcess`, and ``observer`` a pipe."""
    for number in STOP_SIGNALS:  # they are for the observer, which saves first
        signal.signal(number, signal.SIG_IGN)
    stop_with_parent(signal.SIGKILL)
    start_cpu(1, 1)
    member = pickle.loads(job)
    observer.send_bytes(b"")
    observer.recv_bytes()
    asyncio.run(member.run(listener, observer))


@dataclass
class MemberProcess:
    """Drives one member in an asyncio event loop, and exchanges its messages over TCP. Each is signed with the run's secret.

    Only the event loop's thread touches the member, so there is no lock. Local training runs in one executor thread, so that the
    member still answers meanwhile.
    """

    member: Member
    engine: BlockEngine
    plans: list[Plan]  # of all rounds, and of the one that has the result
    addresses: list[Address]  # of all members
    secret: bytes
    neighbours: Collection[int] = ()  # the members that have the same observer
    idle_connections: dict[int, list[asyncio.StreamWriter]] = field(default_factory=lambda: defaultdict(list))  # by member
    has_result: bool = False

    async def run(self, listener: socket.socket, observer: Any) -> None:
        self._observer, self._began = observer, time.monotonic()
        asyncio.get_running_loop().set_default_executor(ThreadPoolExecutor(1))  # the thread that trains
        await asyncio.start_server(self._serve, sock=listener)
        async with asyncio.TaskGroup() as self._tasks:
            while not observer.poll():  # it sends nothing more, but its end may close
                self._dispatch(self.member.tick(self._now))
                await asyncio.sleep(POLL_SECONDS)

    @property
    def _now(self) -> float:
        return time.monotonic() - self._began

    def _is_result(self, message: MemberMessage) -> bool:
        return message.kind == Kind.MODEL and message.round >= len(self.plans) - 1

    def _dispatch(self, messages: Iterator[MemberMessage]) -> None:
        for message in list(messages):
            if self.has_result:
                return
            if self._is_result(message):
                self.has_result = True
                self._tasks.create_task(self._spread(message))
            else:
                self._tasks.create_task(self._train(message) if message.kind == Kind.TRAIN else self._send(message))

    def _receive(self, message: MemberMessage) -> None:
        if message.kind == Kind.MODEL and not self.has_result:
            self.has_result = self._is_result(message)
            if message.sender not in self.neighbours:
                self._report(message._replace(to=OBSERVER))
        self._dispatch(self.member.receive(self._now, message))

    def _report(self, event: object) -> None:
        self._observer.send_bytes(pickle.dumps(event))

    async def _train(self, job: MemberMessage) -> None:
        result = (await asyncio.to_thread(train, self.engine, self.plans[job.round], job.x, [job.to]))[0]
        assert result is not None, "only Ray loses blocks"  # of all engines, only Ray's returns None
        self._report(result)
        self._dispatch(self.member.trained(self._now, job, result.sums["delta"]))

    async def _send(self, message: MemberMessage) -> None:
        """Sends a message, or drops it if the receiver is gone. A member that waits for the answer then times out."""
        if message.to == message.sender:
            return self._receive(message)
        self._report(message)
        if message.to != OBSERVER:
            with suppress(OSError):
                idle = self.idle_connections[message.to]
                writer = idle.pop() if idle else await self._connect(message.to)
                writer.write(message.signed(self.secret))
                await writer.drain()
                idle.append(writer)
        return None

    async def _connect(self, member: int) -> asyncio.StreamWriter:
        """Raises an OSError if the member does not answer in time, as when its host has lost power."""
        async with asyncio.timeout(self.member.config.patience):
            return (await asyncio.open_connection(*self.addresses[member]))[1]

    async def _spread(self, result: MemberMessage) -> None:
        """Sends the last model to all members, and only then to the observer, which ends this process."""

        async def send(member: int) -> None:
            with suppress(OSError):
                writer = await self._connect(member)
                self._report(message := result._replace(to=member))
                writer.write(message.signed(self.secret))
                writer.close()
                await asyncio.wait_for(writer.wait_closed(), self.member.config.patience)

        await asyncio.gather(*(send(member) for member in range(len(self.addresses)) if member != self.member.number))
        self._report(result._replace(to=OBSERVER))

    async def _serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with suppress(OSError, EOFError, ValueError):  # a broken connection, or a wrong signature
            while True:
                self._receive(await self._read(reader))
        writer.close()

    async def _read(self, reader: asyncio.StreamReader) -> MemberMessage:
        signature, header = await reader.readexactly(32), await reader.readexactly(HEADER.size)
        kind, sender, round, weight = HEADER.unpack(header)
        members, d = len(self.member.last_seen), len(self.member.x) * (kind >= Kind.MODEL)  # pings carry no model
        body = await reader.readexactly(4 * (members + d))
        if not hmac.compare_digest(signature, hmac.digest(self.secret, header + body, "sha256")):
            raise ValueError("a message of another run, or of another size")
        last_seen, x = torch.frombuffer(bytearray(body), dtype=torch.int32).tensor_split([members])
        return MemberMessage(self.member.number, Kind(kind), sender, round, last_seen, x.view(torch.float32), weight)
