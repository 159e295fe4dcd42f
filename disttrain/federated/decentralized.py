"""Simulates federated rounds without a server, by driving one :class:`~disttrain.federated.member.Member` for each client.

A ``Member`` is a client that also does the server's work when its turn comes: it samples a cohort, and averages the results. This
is a discrete-event simulation in virtual time, on one thread. `member_processes.py` has real processes.
"""

from collections import Counter
from collections.abc import Callable, Iterator
from dataclasses import replace
from functools import partial
from heapq import heappop, heappush
from itertools import count
from typing import Any

import torch
from torch import Tensor

from disttrain.core.errors import UserError
from disttrain.federated.member import HEADER_BYTES, OBSERVER, Kind, Member, MemberMessage
from disttrain.federated.rounds import Block, BlockEngine, BlockResult, Counts, Federation, cost_of
from disttrain.federated.work import Plan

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
