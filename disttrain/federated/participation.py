"""Client selection, latency, drop-outs and the server's waiting policy, all as pure functions of the seed and the round.

``uniform`` sorts all clients by a hash of (seed, round, client) and takes the first: a fair draw without replacement, which
anybody who knows the members can repeat without a coordinator, as in "Decentralized Learning Made Practical with Client
Sampling" (arXiv 2302.13837), and which changes by one client when one joins or leaves. ``weighted`` does the same with
exponential variables, so that clients come first with probability in proportion to their weight (Efraimidis and Spirakis, 2006).

Nothing here takes real time. A client takes ``seconds · local steps · a factor of its own``, which is log-normal with median 1. A
drop-out is noticed when the client would have answered. A client that answers too late, or not at all, changes nothing: neither
the server nor its own state, as if it had not been asked.
"""

import math
import re
from decimal import Decimal
from functools import cached_property
from pathlib import Path
from typing import ClassVar, Literal, NamedTuple

import torch
from pydantic import Field
from torch import Tensor

from disttrain.core import random
from disttrain.core.component import ComponentConfig, Config, Registry
from disttrain.core.quantities import Duration
from disttrain.tasks.data.rows import TableLine, column_named, read_records

TRACE_COLUMNS = ("client", "from", "until")
NUMBER = re.compile(r"[0-9]{1,18}([.,]00?)?|[0-9]([.,][0-9]{1,17})?[eE]\+?[0-9]{1,2}")  # not 1.000, which may be a thousand


class ParticipationConfig(ComponentConfig):
    counts_samples: ClassVar[bool] = False
    """Whether clients with more samples are asked more often. Then all answers count the same."""

    def cohort(self, clients: Tensor, sizes: Tensor, count: int, seed: int, round: int) -> Tensor:
        """Returns the clients to ask: ``count`` different ones of ``clients [n]``, or all if there are fewer, int64 ``[S]``.

        ``sizes [n]`` are their numbers of samples. Rounds, from 0, may come in any order: the result depends on the arguments
        alone.
        """
        raise NotImplementedError(f"{type(self).__name__} must define cohort()")

    def check(self, num_clients: int) -> None:
        """Raises ValueError if the settings do not fit ``num_clients``, or name a file that cannot be read."""


participations = Registry(ParticipationConfig, "participation")


@participations.register
class UniformConfig(ParticipationConfig):
    """Clients are drawn at random, all with the same probability."""

    name: Literal["uniform"] = "uniform"

    def cohort(self, clients: Tensor, sizes: Tensor, count: int, seed: int, round: int) -> Tensor:
        keys = random.key(seed, random.Stream.COHORT, round, clients)
        return clients[keys.argsort(stable=True)[:count]]


@participations.register
class WeightedConfig(ParticipationConfig):
    """Clients with more samples are asked more often, and all answers count the same."""

    name: Literal["weighted"] = "weighted"
    counts_samples: ClassVar = True

    def cohort(self, clients: Tensor, sizes: Tensor, count: int, seed: int, round: int) -> Tensor:
        keys = random.key(seed, random.Stream.COHORT, round, clients)
        uniform = (random.bits(keys, 1)[:, 0].double() + 0.5) / 2.0**63  # never 0 nor, after rounding, more than 1
        return clients[(-uniform.log() / sizes.double()).argsort(stable=True)[:count]]


@participations.register
class CyclicConfig(ParticipationConfig):
    """Clients take turns."""

    name: Literal["cyclic"] = "cyclic"

    def cohort(self, clients: Tensor, sizes: Tensor, count: int, seed: int, round: int) -> Tensor:
        order = random.key(seed, random.Stream.COHORT, 0, clients).argsort(stable=True)
        count = min(count, len(clients))
        return clients[order[torch.arange(round * count, (round + 1) * count) % len(clients)]]


@participations.register
class TraceConfig(UniformConfig):
    """A file says which clients can be asked in which round. Among these, all have the same probability."""

    name: Literal["trace"] = "trace"  # type: ignore[assignment]
    path: str = Field(min_length=1)
    """A CSV or TSV file with the header client,from,until. Each line names rounds in which a client can be asked."""
    period: int | None = Field(None, ge=1)
    """Rounds after which the trace begins again. null: it does not repeat."""

    @cached_property
    def stretches(self) -> Tensor:
        """Rounds in which clients are present: int64 ``[n, 3]`` of client, first round, and round after the last."""
        records = read_records(Path(self.path).expanduser())
        header = next(records, TableLine(1, [], 0))
        names = [column_named(name, header.cells) for name in TRACE_COLUMNS]
        if None in names:
            got = ",".join(header.cells)[:100] or "an empty file"
            raise ValueError(f"{self.path}:{header.line}: must be the header {','.join(TRACE_COLUMNS)}, got {got}")
        found = []
        for line, cells, _ in records:
            values = dict(zip(header.cells, cells, strict=False))
            numbers = [number for name in names if (number := _whole_number(values.get(name or "", ""))) is not None]
            if len(numbers) < 3 or numbers[1] >= numbers[2] or any(cell.strip() for cell in cells[len(header.cells) :]):
                problem = f"must be a client and rounds, from < until, such as 7,0,100; got {','.join(cells)[:100]}"
                raise ValueError(f"{self.path}:{line}: {problem}")
            found.append(numbers)
        if not found:
            raise ValueError(f"{self.path}: has no line below its header, so no client would ever be there")
        return torch.tensor(found)

    def check(self, num_clients: int) -> None:
        if (last := int(self.stretches[:, 0].max())) >= num_clients:
            raise ValueError(f"participation.path={self.path} names client {last}, and there are clients 0 to {num_clients - 1}")

    def cohort(self, clients: Tensor, sizes: Tensor, count: int, seed: int, round: int) -> Tensor:
        who, start, end = self.stretches.unbind(1)
        now = round if self.period is None else round % self.period
        present = torch.isin(clients, who[(start <= now) & (now < end)])
        return super().cohort(clients[present], sizes[present], count, seed, round)


def _whole_number(cell: str) -> int | None:
    """Reads a whole number as spreadsheets write it, such as 1200, 1200.0 or 1.2E+03; returns None for anything else."""
    if not NUMBER.fullmatch(cell.strip()):
        return None
    number = Decimal(cell.replace(",", "."))
    return int(number) if number < 10**18 and number == int(number) else None


class LatencyConfig(Config):
    seconds: Duration = Field(1.0, ge=0)
    """The median time of one local step, including its share of the transfers."""
    client_spread: float = Field(0.0, ge=0)
    """How much clients differ in speed: the standard deviation of the logarithm. With 1, two thirds are within a factor of
    2.7."""
    round_spread: float = Field(0.0, ge=0)
    """How much one client's speed differs from round to round, in the same unit."""

    def draw(self, clients: Tensor, steps: int, seed: int, round: int = 0) -> Tensor:
        """Returns each client's seconds from being asked to having answered, float64 ``[S]``."""
        own = random.normal(random.key(seed, random.Stream.LATENCY, 0, clients), 1)[:, 0]
        now = random.normal(random.key(seed, random.Stream.LATENCY, round + 1, clients), 1)[:, 0] if self.round_spread else 0.0
        return self.seconds * steps * (self.client_spread * own + self.round_spread * now).exp()


class Arrivals(NamedTuple):
    """The outcome of the server's wait for a cohort."""

    used: Tensor  # booleans [S], whose replies the server takes
    seconds: float  # how long the round takes, in virtual time


class WaitingConfig(ComponentConfig):
    def invited(self, cohort: int) -> int:
        """Returns how many clients are asked, if ``cohort`` replies are wanted."""
        return cohort

    def decide(self, answers: Tensor, seconds: Tensor, cohort: int) -> Arrivals:
        """Returns which replies are taken and how long the server waits, if it wants ``cohort`` replies.

        ``answers``, booleans ``[S]``, says who answers at all, and ``seconds``, float64 ``[S]``, when.
        """
        raise NotImplementedError(f"{type(self).__name__} must define decide()")


waitings = Registry(WaitingConfig, "waiting")


@waitings.register
class WaitForAllConfig(WaitingConfig):
    """The server waits for everybody who answers."""

    name: Literal["all"] = "all"

    def decide(self, answers: Tensor, seconds: Tensor, cohort: int) -> Arrivals:
        return Arrivals(answers, float(seconds.max()) if len(seconds) else 0.0)


@waitings.register
class DeadlineConfig(WaitingConfig):
    """The server waits for a fixed time."""

    name: Literal["deadline"] = "deadline"
    seconds: Duration = Field(60.0, gt=0)
    """The time after which the server stops waiting. In a simulation, it is virtual."""

    def decide(self, answers: Tensor, seconds: Tensor, cohort: int) -> Arrivals:
        in_time = answers & (seconds <= self.seconds)
        return Arrivals(in_time, min(float(seconds.max()), self.seconds) if len(seconds) else 0.0)


@waitings.register
class OvercommitConfig(WaitingConfig):
    """The server asks more clients than it needs, and takes the first answers. Fast clients then count more often."""

    name: Literal["overcommit"] = "overcommit"
    factor: float = Field(1.3, ge=1)
    """How many clients are asked, as a multiple of the cohort."""

    def invited(self, cohort: int) -> int:
        return math.ceil(round(self.factor * cohort, 9))

    def decide(self, answers: Tensor, seconds: Tensor, cohort: int) -> Arrivals:
        order = torch.where(answers, seconds, torch.inf).argsort(stable=True)
        used = torch.zeros_like(answers)
        used[order[:cohort]] = True
        used &= answers
        enough = int(used.sum()) == cohort
        return Arrivals(used, float((seconds[used] if enough else seconds).max()) if len(seconds) else 0.0)


def answering(clients: Tensor, dropout: float, seed: int, round: int) -> Tensor:
    """Returns which clients answer at all, booleans ``[S]``, when each drops out with probability ``dropout``."""
    keys = random.key(seed, random.Stream.DROPOUT, round, clients)
    return random.uniform(keys, 1)[:, 0] >= dropout
