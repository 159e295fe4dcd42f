"""A member of a federated run without a server: a state machine, which neither sends, nor waits, nor trains itself.

"Decentralized Learning Made Practical with Client Sampling" (arXiv 2302.13837), called MoDeST and Plexus there. All members sort
themselves by the same hash of the round, so nobody has to be told who does what::

    round k    the first S of order(k) that answer train the round's model
               the first A of order(k + 1) that answer get the results. Their mean is the model of round k + 1

Every message says in which round each member was last heard of. Who was not for ``forget_after`` rounds is not asked any more. In
the paper, this also happens to members that are only not drawn for so long. Here each is asked now and then if it is there.

A member that hears of no new round for long begins one with the newest model that it has, unless somebody has a newer one. This
starts the run, makes newcomers known, and goes on after any loss. Rounds that were lost count, and change nothing.
"""

import hmac
import math
import struct
from collections.abc import Iterator
from enum import IntEnum
from typing import NamedTuple

import torch
from pydantic import Field
from torch import Tensor

from disttrain.core import random
from disttrain.core.component import Config
from disttrain.core.quantities import Duration
from disttrain.federated.participation import UniformConfig
from disttrain.federated.work import Count, Sum

WATCHER = -1
"""Gets the model of every round that begins, and is no member."""


class DecentralizedConfig(Config):
    """How members find each other."""

    aggregators: Count = 1
    """Members that aggregate a round. If all of them die, the round is lost."""
    enough: float = Field(0.8, gt=0, le=1)
    """The share of the cohort's models that an aggregator waits for."""
    answer_within: Duration = Field(1.0, gt=0)
    """The time after which others are asked in place of members that do not answer."""
    patience: Duration = Field(60.0, gt=0)
    """The time without a new round after which members begin one themselves. It must be longer than a round."""
    forget_after: int = Field(50, ge=4)
    """Rounds after which a member that does not answer is no longer asked."""


class Kind(IntEnum):
    ASK = 0  # are you there?
    HERE = 1  # the answer
    MODEL = 2  # a round's, to be trained
    TRAINED = 3  # the sender's, after its local steps
    TRAIN = 4  # to oneself: take local steps, and call `Member.trained`


HEADER = struct.Struct("<BIid")
HEADER_BYTES = 32 + HEADER.size  # with the signature


class MemberMessage(NamedTuple):
    to: int
    kind: Kind
    sender: int
    round: int  # the model's; without one, that of the newest which the sender has
    heard: Tensor  # int32 [N]: the last round in which each member was heard of
    x: Tensor  # float32 [d], or [0] without a model
    weight: float = 0.0

    def signed(self, secret: bytes) -> bytes:
        header = HEADER.pack(self.kind, self.sender, self.round, self.weight)
        data = header + self.heard.numpy().tobytes() + self.x.numpy().tobytes()
        return hmac.digest(secret, data, "sha256") + data


class Member:
    """Member ``number`` of ``len(heard)``. ``x [d]`` is the model of the newest round in ``heard``.

    Whoever drives this object delivers the messages that its methods return, also those to itself, and calls :meth:`tick` when it
    is ``due``. Tensors that come in or go out are never changed.
    """

    def __init__(
        self, number: int, config: DecentralizedConfig, cohort: int, seed: int, heard: Tensor, x: Tensor, now: float, is_new: bool
    ) -> None:
        self.number, self.heard, self.x = number, heard, x
        self.x_round = self._trains = self.newest
        self._config, self._cohort, self._seed = config, cohort, seed
        self._updates = dict[int, MemberMessage]()  # models of the newest round, by sender
        self._search: MemberMessage | None = None  # for the first `_wanted` of `_order` who answer; the first `_asked` were asked
        self._wanted, self._order, self._asked, self._answered = 0, list[int](), 0, set[int]()
        self._wait(now)
        if is_new or self.order(self.newest + 1)[0] == number:
            self.due = now

    @property
    def newest(self) -> int:
        """The newest round that this member knows of. Models of older ones are ignored."""
        return int(self.heard.max())

    def order(self, round: int) -> list[int]:
        there = (self.heard >= round - self._config.forget_after).nonzero()[:, 0]
        return UniformConfig().cohort(there, there, len(there), self._seed, round).tolist()

    def hear(self, now: float, message: MemberMessage) -> Iterator[MemberMessage]:
        before, self.heard = self.newest, torch.maximum(self.heard, message.heard)
        self.heard[[self.number, message.sender]] = self.newest
        if self.newest > before:
            self._turn_to(self.newest, now)
        if message.kind == Kind.ASK:
            yield self._to(message.sender, Kind.HERE)
        elif message.kind == Kind.HERE and self._search and message.sender in self._order[: self._asked]:
            self._answered.add(message.sender)
            if message.round > self.x_round:  # it has a newer model, and will begin a round with that if need be
                self._wait(now)
            elif len(self._answered) == self._asked:
                yield from self._deliver(now, self._search)
        elif message.kind == Kind.MODEL and message.round == self.newest > self._trains:
            self._trains = self.x_round = message.round
            self.x, self._search, self.due = message.x, None, math.inf
            yield message._replace(kind=Kind.TRAIN)
        elif message.kind == Kind.TRAINED and message.round == self.newest:
            self._updates[message.sender] = message
            if len(self._updates) >= self._config.enough * min(self._cohort, len(self.order(self.newest))):
                yield from self._aggregate(now)
            elif len(self._updates) == 1 and not self._search:
                self._wait(now)

    def trained(self, now: float, job: MemberMessage, moved: Sum | None) -> Iterator[MemberMessage]:
        """Takes the result of local steps: how far they have moved the model. None, or a weight of 0: they are of no use."""
        if job.round == self.newest:
            self._wait(now)
            if moved and moved.weight:
                update = self._to(self.number, Kind.TRAINED)._replace(x=job.x + moved.mean, weight=moved.weight)
                yield from self._find(now, update)

    def tick(self, now: float) -> Iterator[MemberMessage]:
        """Goes on after a time without an answer, or without a new round."""
        if now < self.due:
            return
        if self._search:
            enough = len(self._answered) >= self._wanted or (self._answered and self._asked == len(self._order))
            yield from self._deliver(now, self._search) if enough else self._ask(now)
        else:
            yield from self._aggregate(now) if self._updates else self._begin(now, self.newest + 1)

    def _aggregate(self, now: float) -> Iterator[MemberMessage]:
        updates = [self._updates[member] for member in sorted(self._updates)]
        total = sum(update.weight for update in updates)
        self.x = torch.stack([update.x * (update.weight / total) for update in updates]).sum(0)
        self.x_round = turn = self.newest + 1
        self._turn_to(turn, now)
        yield from (self._to(update.sender, Kind.HERE) for update in updates)  # who need not wait any longer
        every = self._config.forget_after // 2
        yield from (self._to(other, Kind.ASK) for other in self.order(turn) if (other + turn) % every == 0)
        yield from self._begin(now, turn)

    def _begin(self, now: float, round: int) -> Iterator[MemberMessage]:
        return self._find(now, self._to(WATCHER, Kind.MODEL)._replace(round=round, x=self.x))

    def _find(self, now: float, message: MemberMessage) -> Iterator[MemberMessage]:
        """Asks members whether they are there, to send them the message."""
        self._search, self._asked, self._answered = message, 0, set()
        self._wanted = self._cohort if message.kind == Kind.MODEL else self._config.aggregators
        self._order = self.order(message.round + (message.kind == Kind.TRAINED))
        return self._ask(now)

    def _ask(self, now: float) -> Iterator[MemberMessage]:
        before, self.due = self._asked, now + self._config.answer_within
        self._asked = min(3 * before or self._wanted, len(self._order))
        yield from (self._to(member, Kind.ASK) for member in self._order[before : self._asked])

    def _deliver(self, now: float, message: MemberMessage) -> Iterator[MemberMessage]:
        to = [member for member in self._order if member in self._answered][: self._wanted]
        self._wait(now)
        if to and message.kind == Kind.MODEL:
            self.x_round, to = message.round, [*to, WATCHER]
            self._turn_to(message.round, now)
        yield from (message._replace(to=member, heard=self.heard) for member in to)

    def _turn_to(self, round: int, now: float) -> None:
        self._updates, self.heard = {}, self.heard.clone()
        self.heard[self.number] = round
        self._wait(now)

    def _wait(self, now: float) -> None:
        """Goes on by itself if nothing happens: aggregators first, then those with the newest models, one after another."""
        place = random.key(self._seed, random.Stream.COHORT, self.newest, self.number) / 2**63
        patience = 0.5 if self._updates else 1 + min(self.newest - self.x_round, 9) + place
        self._search, self.due = None, now + self._config.patience * patience

    def _to(self, member: int, kind: Kind) -> MemberMessage:
        return MemberMessage(member, kind, self.number, self.x_round, self.heard, self.x[:0])
