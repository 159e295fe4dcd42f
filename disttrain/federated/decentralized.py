"""Runs federated rounds without a server, by driving one :class:`~disttrain.federated.member.Member` for each client.

A *member* is a client that also does the server's work when its turn comes: it samples a cohort, and averages the results.

:class:`SimulatedMembers` is a discrete-event simulation in virtual time, on one thread. :class:`MemberProcesses` gives each
member a process, in which a :class:`MemberProcess` exchanges messages over loopback TCP.
"""

import asyncio
import hmac
import pickle
import secrets
import signal
import socket
import time
from collections import Counter, defaultdict
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import dataclass, field, replace
from functools import partial
from heapq import heappop, heappush
from itertools import count
from multiprocessing import get_context
from queue import SimpleQueue
from threading import Thread
from typing import Any

import torch
from torch import Tensor

from disttrain.core.errors import UserError
from disttrain.federated.member import HEADER, HEADER_BYTES, OBSERVER, Kind, Member, MemberMessage
from disttrain.federated.rounds import Block, BlockEngine, BlockResult, Counts, EngineFailed, Federation, cost_of
from disttrain.federated.work import Plan
from disttrain.worlds.process.shutdown import stop_with_parent
from disttrain.worlds.process.start import start_cpu

MESSAGE_SECONDS = 0.05
"""The latency of a message in virtual time. Transfers of models are part of the time that local steps take."""

Event = Callable[[Member, float], Iterator[MemberMessage]]
"""A call on a member at a virtual time. It returns the messages that the member sends."""


def train(engine: BlockEngine, plan: Plan, x: Tensor, members: list[int]) -> list[BlockResult | None]:
    """Takes local steps from ``x [d]`` for each of the ``members``, one by one: a block is a batch of clients."""
    return list(engine.run([Block(torch.tensor([member]), {"x": x}, {}, plan) for member in members]))


class SimulatedMembers(Federation):
    """Simulates all members in virtual time, with a heap of events. It takes the server's place in a run.

    This object only observes: a :meth:`step` ends when some member has begun a later round. A checkpoint has the model, but not
    the messages in flight. Members join and leave as ``participation`` says; ``members`` has the present ones, by number.
    """

    def __init__(self, *arguments: Any, **more: Any) -> None:
        super().__init__(*arguments, **more)
        self._initial, self._now, self._done, self._sent = self.x, 0.0, list[BlockResult](), Counter[Kind]()
        # The message with the model of the newest round that has begun.
        self._begun = MemberMessage(OBSERVER, Kind.MODEL, OBSERVER, 0, torch.empty(0), self.x)
        # An event is (time, serial number, member, call). The serial numbers break ties, and are also the keys of training jobs.
        self.members, self._events, self._numbers = dict[int, Member](), list[tuple[float, int, int, Event]](), count()
        self._jobs, self._results = dict[int, MemberMessage](), dict[int, BlockResult | None]()
        self._seconds = self.config.latency.draw(torch.arange(len(self.sizes)), self.config.local_steps, self.plan(0).seed)

    def step(self) -> Counts:
        before, seconds = self.x, self.wait_for_round()
        # The base class reads the run's model from `server`.
        self.server, (spent, self.loss) = {"x": self._begun.x}, cost_of(self._done)
        counts = replace(
            spent,
            bytes_up=self._sent.pop(Kind.TRAINED, 0),
            bytes_down=self._sent.total(),
            clients_refused=len(self._done) - spent.clients_used,
            void_rounds=int(torch.equal(self.x, before)),
            virtual_seconds=seconds,
        )
        self._done, self._sent, self.round, self.totals = [], Counter(), self.round + 1, self.totals + counts
        return counts

    def note(self, event: MemberMessage | BlockResult) -> None:
        """Counts a finished local training or a sent message. A message to ``OBSERVER`` carries the model of a new round."""
        if isinstance(event, BlockResult):
            self._done.append(event)
        elif event.to == OBSERVER:
            self._begun = max(self._begun, event, key=lambda message: message.round)
        elif event.to != event.sender:
            self._sent[event.kind] += HEADER_BYTES + event.last_seen.nbytes + event.x.nbytes

    def member(self, number: int, is_new: bool = False) -> Member:
        """Returns a member that begins the run, or, if ``is_new``, a newcomer that has only the initial model."""
        round, x = (0, self._initial) if is_new else (self.round, self.x)
        # A client without samples counts as last seen long ago, so nobody samples it.
        last_seen, config = torch.where(self.sizes > 0, round - 1, -(2**30)).int(), self.config
        assert config.decentralized is not None
        return Member(number, config.decentralized, config.cohort_size, self.plan(0).seed, last_seen, x, self._now, is_new)

    def wait_for_round(self) -> float:
        """Processes events until a later round than ``round`` has begun; returns the seconds that this took."""
        self._update_membership()
        started = self._now
        while self._begun.round <= self.round:
            self._now, _, number, event = heappop(self._events)
            if member := self.members.get(number):
                self._dispatch(member, event)
        return self._now - started

    def _update_membership(self) -> None:
        plan, before, has_begun = self.plan(self.round), self.members, bool(self._events)
        clients, sizes = self.clients, self.sizes[self.clients]
        present = self.config.participation.cohort(clients, sizes, len(clients), plan.seed, plan.round).tolist()
        if not present:
            raise UserError(f"federated.participation: nobody is there in round {self.round}")
        self.members = {number: before.get(number) or self.member(number, is_new=has_begun) for number in present}
        for number in self.members.keys() - before.keys():
            self._at(self.members[number].due, number, Member.tick)  # the new member's first timeout

    def _at(self, time: float, number: int, event: Event) -> None:
        heappush(self._events, (time, next(self._numbers), number, event))

    def _dispatch(self, member: Member, event: Event) -> None:
        due = member.due
        for message in event(member, self._now):
            if message.kind == Kind.TRAIN:
                self._jobs[key := next(self._numbers)] = message
                self._at(self._now + float(self._seconds[message.to]), message.to, partial(self._finish, key, message))
            else:
                self.note(message)
                self._at(self._now + MESSAGE_SECONDS, message.to, partial(Member.receive, message=message))
        if member.due not in (due, float("inf")):
            self._at(member.due, member.number, Member.tick)

    def _finish(self, key: int, job: MemberMessage, member: Member, now: float) -> Iterator[MemberMessage]:
        """Ends a member's local training. All pending jobs from the same model are computed together, when the first one ends."""
        if key in self._jobs:
            together = [each for each, other in self._jobs.items() if other.x is job.x and other.round == job.round]
            members = [self._jobs.pop(each).to for each in together]
            self._results |= zip(together, train(self.engine, self.plan(job.round), job.x, members), strict=True)
        result = self._results.pop(key)
        if result:
            self.note(result)
        return member.trained(now, job, result.sums["delta"] if result else None)


class MemberProcesses(SimulatedMembers):
    """Runs each member in a process of this host. The parent process observes them, and takes no part in the rounds.

    This class inherits the simulation's counting, and replaces its events by real messages.

    Each member copies its messages and results into a pipe. In the parent, one daemon thread for each pipe puts them into a
    queue, followed by None when the pipe closes. The run's thread takes them from that queue, and alone changes the counts.
    """

    processes: tuple[Any, ...] = ()
    _closed_pipes = 0

    def wait_for_round(self) -> float:
        started = time.monotonic()
        if not self.processes:
            self._start()
        while self._begun.round <= self.round:
            if (event := self._inbox.get()) is not None:
                self.note(event)
                continue
            self._closed_pipes += 1  # a process may still count as alive for a moment
            if self._closed_pipes == len(self.processes):
                raise EngineFailed("all members are lost")
        if self.round + 1 == self.config.rounds:
            for process in self.processes:
                process.kill()
        return time.monotonic() - started

    def _start(self) -> None:
        context, self._now, self._inbox = get_context("forkserver"), time.monotonic(), SimpleQueue[Any]()
        context.set_forkserver_preload([__name__, "disttrain.training.simulation.federated", "torch._dynamo"])
        secret, listeners = secrets.token_bytes(), [socket.create_server(("127.0.0.1", 0)) for _ in self.sizes]
        ports = [listener.getsockname()[1] for listener in listeners]
        plans = [self.plan(number) for number in range(self.config.rounds + 1)]
        for number, listener in enumerate(listeners):
            pipe, child_end = context.Pipe(duplex=False)
            # Pickled here, because multiprocessing would put the tensors into shared memory.
            job = pickle.dumps(MemberProcess(self.member(number), self.engine, plans, ports, secret))
            self.processes += (context.Process(target=run_member, args=(job, listener, child_end), daemon=True),)
            self.processes[-1].start()
            child_end.close()
            Thread(target=self._read_pipe, args=(pipe,), daemon=True).start()

    def _read_pipe(self, pipe: Any) -> None:
        with suppress(EOFError, OSError):
            while True:
                self._inbox.put(pickle.loads(pipe.recv_bytes()))
        self._inbox.put(None)


def run_member(job: bytes, listener: socket.socket, parent: Any) -> None:
    """The entry point of a member's process. ``job`` is a pickled :class:`MemberProcess`, and ``parent`` a pipe to the parent."""
    signal.signal(signal.SIGINT, signal.SIG_IGN)  # Ctrl-C is for the parent
    stop_with_parent(signal.SIGKILL)
    start_cpu(1, 1)
    asyncio.run(pickle.loads(job).run(listener, parent))


@dataclass
class MemberProcess:
    """Drives one member in an asyncio event loop, and exchanges its messages over TCP. Each is signed with the run's secret.

    Only the event loop's thread touches the member, so there is no lock. Local training runs in one executor thread, so that the
    member still answers meanwhile.
    """

    member: Member
    engine: BlockEngine
    plans: list[Plan]  # of all rounds
    ports: list[int]  # of all members
    secret: bytes
    idle_connections: dict[int, list[asyncio.StreamWriter]] = field(default_factory=lambda: defaultdict(list))  # by member

    async def run(self, listener: socket.socket, parent: Any) -> None:
        self._parent = parent
        asyncio.get_running_loop().set_default_executor(ThreadPoolExecutor(1))  # the thread that trains
        await asyncio.start_server(self._serve, sock=listener)
        async with asyncio.TaskGroup() as self._tasks:
            while True:
                self._dispatch(self.member.tick(time.monotonic()))
                await asyncio.sleep(0.02)

    def _dispatch(self, messages: Iterator[MemberMessage]) -> None:
        for message in list(messages):
            self._tasks.create_task(self._train(message) if message.kind == Kind.TRAIN else self._send(message))

    async def _train(self, job: MemberMessage) -> None:
        plan = self.plans[min(job.round, len(self.plans) - 1)]
        result = (await asyncio.to_thread(train, self.engine, plan, job.x, [job.to]))[0]
        assert result is not None, "only Ray loses blocks"  # of all engines, only Ray's returns None
        self._parent.send_bytes(pickle.dumps(result))
        self._dispatch(self.member.trained(time.monotonic(), job, result.sums["delta"]))

    async def _send(self, message: MemberMessage) -> None:
        """Sends a message, or drops it if the receiver is gone. A member that waits for the answer then times out."""
        if message.to == message.sender:
            return self._dispatch(self.member.receive(time.monotonic(), message))
        self._parent.send_bytes(pickle.dumps(message))
        if message.to != OBSERVER:
            with suppress(OSError):
                idle = self.idle_connections[message.to]
                writer = idle.pop() if idle else (await asyncio.open_connection("127.0.0.1", self.ports[message.to]))[1]
                writer.write(message.signed(self.secret))
                await writer.drain()
                idle.append(writer)
        return None

    async def _serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with suppress(OSError, EOFError, ValueError):  # a broken connection, or a wrong signature
            while True:
                self._dispatch(self.member.receive(time.monotonic(), await self._read(reader)))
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
