"""The lines with which a loop under ``disttrain attach`` ends: its bytes beside the program's own, its waiting, and advice.

They are those of any run's summary, added up over all models of the program.
"""

import time
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any, NamedTuple

import torch.distributed as dist

from disttrain.core.formatting import readable_bytes, readable_seconds
from disttrain.core.summary import DDP, network_lines
from disttrain.routes.program_traffic import CallSite, ProgramTraffic, ranks_by_the_launcher
from disttrain.worlds.traffic import Traffic, compiling

LEAST_OUTSIDE_BYTES = 100_000
LEAST_STEPS = 10
LEAST_SECONDS = 0.25
"""Fewer steps are mostly warm-up, and a smaller loss of time is noise. Neither gets advice."""
LEAST_RATIO = 0.05
"""A smaller share of the run's time is not worth another setting."""


@dataclass
class BaselineTraffic:
    """The bytes that the program would have sent in the same steps: between hosts if there are several, else from a worker."""

    name: str = DDP
    is_estimate: bool = False
    num_bytes: int = 0
    cast_bytes: int = 0
    """The bytes of ``ddp_cast``."""

    def times(self, factor: float) -> "BaselineTraffic":
        counts = {name: round(getattr(self, name) * factor) for name in ("num_bytes", "cast_bytes")}
        return replace(self, **counts)


class ExchangeTimes(NamedTuple):
    """The time of some training ``steps``, and the parts of it that a strategy's exchanges took."""

    steps: int
    seconds: float
    coding_seconds: float
    """The time in which training has waited for compressing, without the compiler's."""
    sending_seconds: float
    """The time that the link has needed for the messages, also if training went on meanwhile."""


def gain_entries(baseline: BaselineTraffic, sources: Mapping[CallSite, int]) -> dict[str, Any]:
    """Returns the comparison of bytes. What the program's ``sources`` have sent by themselves, they send under any exchange."""
    program_bytes = sum(sources.values())
    own = {"name": baseline.name, "bytes": baseline.num_bytes + program_bytes, "is_estimate": baseline.is_estimate}
    entries: dict[str, Any] = {"own_exchange": own}
    if program_bytes:
        largest = max(sources, key=sources.__getitem__)
        entries["program"] = {"bytes": program_bytes, "largest_source": largest.name, "its_bytes": sources[largest]}
    optimizer_bytes = sum(size for source, size in sources.items() if source.is_an_optimizer)
    if optimizer_bytes:
        entries["optimizer_bytes"] = optimizer_bytes
    return entries


def advice_entries(strategy: str, sent_bytes: int, baseline: BaselineTraffic, times: ExchangeTimes) -> dict[str, Any]:
    """Names a faster strategy if compressing has cost more time than it has saved, and otherwise returns nothing.

    ``sent_bytes`` are the strategy's own.

    The estimate of the saving is generous, so that in doubt there is no advice. It lets a message's whole time grow with the
    bytes, although the latency does not, and it supposes that computing would hide none of it.
    """
    if strategy == "ddp" or times.steps < LEAST_STEPS or sent_bytes <= 0 or not times.sending_seconds:
        return {}
    seconds_per_byte = times.sending_seconds / sent_bytes
    noticeable = LEAST_RATIO * times.seconds
    casting_pays = strategy != "ddp_cast" and (baseline.num_bytes - baseline.cast_bytes) * seconds_per_byte >= noticeable
    their_bytes = baseline.cast_bytes if casting_pays else baseline.num_bytes
    saved = max(0.0, (their_bytes - sent_bytes) * seconds_per_byte)
    if times.coding_seconds - saved < max(noticeable, LEAST_SECONDS):
        return {}
    name = "ddp_cast" if casting_pays else "ddp"
    return {"faster_strategy": {"name": name, "coding_seconds": times.coding_seconds, "saved_seconds": saved}}


class Totals(NamedTuple):
    wire_bytes: int = 0
    host_bytes: int = 0
    exposed_seconds: float = 0.0
    coding_seconds: float = 0.0
    sending_seconds: float = 0.0


class ModelAccount:
    """The counters of one model from its first pass on. They outlive the model, which a search replaces many times.

    Attributes:
        baseline: what the program would have sent for the model.
    """

    def __init__(self, baseline: BaselineTraffic) -> None:
        self.baseline = baseline
        self.spans_hosts = False
        self._traffic: Traffic | None = None
        self._totals = Totals()

    def follow(self, traffic: Traffic) -> None:
        """Begins to read a strategy's counters. Its wait for the other workers to start does not count."""
        traffic.forget_waiting(0.0)
        self._traffic = traffic
        self.spans_hosts = traffic.spans_hosts

    def count_stalls(self) -> None:
        """Counts a GPU's waits so far, and so frees their events."""
        if self._traffic is not None:
            self._traffic.count_stalls()

    def totals(self) -> Totals:
        traffic = self._traffic
        if traffic is not None:
            traffic.count_stalls()
            waits = (traffic.exposed_seconds, traffic.coding_seconds, traffic.compression.sending_seconds())
            self._totals = Totals(traffic.wire_bytes, traffic.host_bytes, *waits)
        return self._totals

    def close(self) -> None:
        self.totals()
        self._traffic = None


class LoopClock:
    """Measures the time from the first pass to the last step. Later work, such as an export, is left out."""

    def __init__(self) -> None:
        self.passes = 0
        self._started = 0.0
        self._stepped_at: float | None = None

    def before_pass(self) -> None:
        if not self.passes:
            self._started = time.perf_counter()
        self.passes += 1
        self._stepped_at = None

    def after_step(self) -> None:
        self._stepped_at = time.perf_counter()

    @property
    def seconds(self) -> float:
        return (self._stepped_at or time.perf_counter()) - self._started


def closing_lines(
    strategy: str, accounts: Sequence[ModelAccount], program: ProgramTraffic, optimizers: Traffic, clock: LoopClock
) -> list[str]:
    """Returns the lines for models that have exchanged gradients. ``optimizers`` has the waiting in these."""
    totals = Totals(*map(sum, zip(*(account.totals() for account in accounts), strict=True)))  # type: ignore[arg-type]
    baseline = _sum_of([account.baseline for account in accounts])
    spans_hosts = any(account.spans_hosts for account in accounts)
    summary = {
        "seconds": clock.seconds,
        "wire_bytes": totals.wire_bytes + program.traffic.wire_bytes,
        "host_bytes": totals.host_bytes + program.traffic.host_bytes if spans_hosts else None,
        "exposed_seconds": totals.exposed_seconds + optimizers.exposed_seconds,
        "coding_seconds": totals.coding_seconds,
    }
    coding_seconds = totals.coding_seconds - compiling.seconds
    times = ExchangeTimes(clock.passes // len(accounts), clock.seconds, coding_seconds, totals.sending_seconds)
    summary |= gain_entries(baseline, program.sources)
    summary |= advice_entries(strategy, totals.host_bytes if spans_hosts else totals.wire_bytes, baseline, times)
    return [f"trained          for {readable_seconds(clock.seconds)} with {strategy}", *network_lines(summary)]


class OutsideTraining(ProgramTraffic):
    """Counts while no training does, for example the weights that DDP broadcasts when it is built."""

    def __init__(self) -> None:
        here = ranks_by_the_launcher()
        super().__init__(Traffic(spans_hosts=bool(here)), here or frozenset([dist.get_rank()]))

    def add_of_each_process(self, wire_bytes: int) -> None:
        self.traffic.add(wire_bytes, wire_bytes, wire_bytes * len(self.nearby))

    def lines(self) -> list[str]:
        traffic = self.traffic
        size, sender = (traffic.host_bytes, "host") if traffic.spans_hosts else (traffic.wire_bytes, "worker")
        if size < LEAST_OUTSIDE_BYTES:
            return []
        return [f"outside training {readable_bytes(size)} from this {sender}, such as the first weights"]


def _sum_of(exchanges: Sequence[BaselineTraffic]) -> BaselineTraffic:
    names = {each.name for each in exchanges}
    return BaselineTraffic(
        name=names.pop() if len(names) == 1 else "the program",
        is_estimate=any(each.is_estimate for each in exchanges),
        num_bytes=sum(each.num_bytes for each in exchanges),
        cast_bytes=sum(each.cast_bytes for each in exchanges),
    )
