"""Counts the bytes and the time of routes, and compares them with the exchange that their program would make by itself.

A loop under ``disttrain attach``, a loop that calls ``attach()``, a Trainer and a DeepSpeed engine all hold a
:class:`RouteAccount`. `core/summary.py` formats its entries.
"""

import time
from collections.abc import Callable
from contextlib import AbstractContextManager, ExitStack, nullcontext
from typing import Any, NamedTuple

from disttrain.core.formatting import readable_seconds
from disttrain.core.summary import network_lines
from disttrain.routes.base import BaselineTraffic, Route
from disttrain.routes.program_traffic import ProgramTraffic
from disttrain.worlds.traffic import Traffic, compiling

LEAST_STEPS = 10
LEAST_SECONDS = 0.25
"""Fewer steps are mostly warm-up, and a smaller loss of time is noise. Neither gets advice."""
LEAST_RATIO = 0.05
"""A smaller share of the run's time is not worth another setting."""


class ExchangeTimes(NamedTuple):
    """The time of some training ``steps``, and the parts of it that a strategy's exchanges took."""

    steps: int
    seconds: float
    coding_seconds: float
    """The time in which training has waited for compressing, without the compiler's."""
    sending_seconds: float
    """The time that the link has needed for the messages, also if training went on meanwhile."""


class RouteAccount:
    """Counts for all models of a program, and outlives them. Their routes must count into its ``traffic``.

    Attributes:
        steps: the optimizers' steps so far.
    """

    def __init__(self, strategy: str, traffic: Traffic | None = None, on_step: Callable[[], None] = lambda: None) -> None:
        self._on_step = on_step
        self.traffic = traffic or Traffic()
        self.steps = 0
        self._strategy = strategy
        self._baselines: list[BaselineTraffic] = []
        self._program: ProgramTraffic | None = None
        self._undo = ExitStack()
        self._passes = 0
        self._compiled_before = compiling.seconds
        self._started = time.perf_counter()
        self._stepped_at: float | None = self._started

    def add(self, route: Route) -> None:
        """Counts a route from now on. The first says which link the program's own collectives cross."""
        if route.baseline is not None:
            self._baselines.append(route.baseline)
        if self._program is None:
            self._program = route.program_traffic()
        route.report_steps(self.before_pass, self.after_step)

    def counting(self) -> AbstractContextManager[None]:
        """Context in which the program's own collectives count into the traffic."""
        return nullcontext() if self._program is None else self._program.counting()

    @property
    def baseline(self) -> BaselineTraffic:
        """The sum over all routes."""
        counted = [each for each in self._baselines if each.num_bytes] or self._baselines
        counted = [each.times(each.copies) for each in counted]
        names = {each.name for each in counted}
        return BaselineTraffic(
            name=names.pop() if len(names) == 1 else "the program",
            is_estimate=any(each.is_estimate for each in counted),
            num_bytes=sum(each.num_bytes for each in counted),
            cast_bytes=sum(each.cast_bytes for each in counted),
            codes_weights=any(each.codes_weights for each in counted),
        )

    @property
    def has_exchanged(self) -> bool:
        """Whether gradients have passed any route."""
        return any(each.cast_bytes for each in self._baselines)

    def gain(self, baseline: BaselineTraffic, times: ExchangeTimes | None, ratio: float = 1.0) -> dict[str, Any]:
        """Returns the entries of a summary that compare the run with its ``baseline``, and with ``times`` also advice.

        What the program has sent by itself, it sends under any exchange. A resumed run has counted that, and the ``times``, only
        for the last ``ratio`` of its bytes.
        """
        counted = {} if self._program is None else self._program.sources
        sources = {source: round(size / ratio) for source, size in counted.items()}
        program_bytes = sum(sources.values())
        own = {"name": baseline.name, "bytes": baseline.num_bytes + program_bytes, "is_estimate": baseline.is_estimate}
        entries: dict[str, Any] = {"own_exchange": own}
        if program_bytes:
            largest = max(sources, key=sources.__getitem__)
            entries["program"] = {"bytes": program_bytes, "largest_source": largest.name, "its_bytes": sources[largest]}
        optimizer_bytes = sum(size for source, size in sources.items() if source.is_an_optimizer)
        if optimizer_bytes:
            entries["optimizer_bytes"] = optimizer_bytes
        if times is None:
            return entries
        all_bytes = self.traffic.host_bytes if self.traffic.spans_hosts else self.traffic.wire_bytes
        return entries | advice_entries(self._strategy, round((all_bytes - program_bytes) * ratio), baseline.times(ratio), times)

    # --- the clock of a program without a driver -------------------------------------------------------------------------------

    def before_pass(self) -> None:
        """Runs before each forward pass with gradients. The first starts the clock, and the count of the program's bytes."""
        if not self._passes:
            self._started = time.perf_counter()
            self._compiled_before = compiling.seconds
            self._undo.enter_context(self.counting())
            self.traffic.forget_waiting(0.0)
        self._passes += 1
        self._stepped_at = None
        self.traffic.count_stalls()  # which frees their events

    def after_step(self) -> None:
        self.steps += 1
        self._stepped_at = time.perf_counter()
        self._on_step()

    def close(self) -> None:
        self._undo.close()

    def summary(self) -> dict[str, Any]:
        """Returns the totals from the first pass to the last step. Waiting in a library's own collectives is not known."""
        traffic = self.traffic
        traffic.count_stalls()
        seconds = max(0.0, (self._stepped_at or time.perf_counter()) - self._started)
        passes = self._passes // max(1, sum(each.cast_bytes > 0 for each in self._baselines))  # of one model
        compiled = min(compiling.seconds - self._compiled_before, traffic.coding_seconds)  # the lanes' jobs compile
        times = ExchangeTimes(passes, seconds, traffic.coding_seconds - compiled, traffic.compression.sending_seconds())
        return {
            "strategy": self._strategy,
            "steps": self.steps,
            "seconds": seconds,
            "wire_bytes": traffic.wire_bytes,
            "host_bytes": traffic.host_bytes if traffic.spans_hosts else None,
            "exposed_seconds": traffic.exposed_seconds if self.has_exchanged else None,
            "coding_seconds": times.coding_seconds,
            "compiling_seconds": compiled,
        } | self.gain(self.baseline, times)

    def closing_lines(self) -> list[str]:
        """Returns the summary as lines; none unless gradients have passed a route."""
        if not self.has_exchanged:
            return []
        summary = self.summary()
        return [f"trained          for {readable_seconds(summary['seconds'])} with {self._strategy}", *network_lines(summary)]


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
    casting_is_cheaper = strategy != "ddp_cast" and not baseline.codes_weights
    casting_pays = casting_is_cheaper and (baseline.num_bytes - baseline.cast_bytes) * seconds_per_byte >= noticeable
    their_bytes = baseline.cast_bytes if casting_pays else baseline.num_bytes
    saved = max(0.0, (their_bytes - sent_bytes) * seconds_per_byte)
    if times.coding_seconds - saved < max(noticeable, LEAST_SECONDS):
        return {}
    name = "ddp_cast" if casting_pays else "ddp"
    return {"faster_strategy": {"name": name, "coding_seconds": times.coding_seconds, "saved_seconds": saved}}
