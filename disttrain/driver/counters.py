"""Measures a run's time and tokens, and reads the byte counters of a network interface."""

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any, Literal

from disttrain.routes.account import ExchangeTimes
from disttrain.worlds.timer import StepTimer
from disttrain.worlds.traffic import compiling


class RunClock:
    """Measures training time from :meth:`start` on, and adds what earlier starts of the run have counted.

    Attributes:
        tokens: the tokens on which all workers together have trained.
        overhead_seconds: the time of evaluations and checkpoints, without the time that the worker waited for others.
    """

    def __init__(self, timer: StepTimer) -> None:
        self._timer = timer
        self._traffic = timer.traffic
        self.tokens = 0
        self.overhead_seconds = {"evaluation_seconds": 0.0, "checkpoint_seconds": 0.0}
        # The totals of the run's earlier starts: all time, waiting for others, compressing, and the waiting by its cause.
        self._seconds_before = 0.0
        self._exposed_before = 0.0
        self._coding_before = 0.0
        self._causes_before: dict[str, float] = {}
        self._bytes_before = 0
        self.start(0)

    def start(self, step: int) -> None:
        """Starts the clock after ``step``. Earlier waiting for other workers does not count."""
        self._traffic.forget_waiting(self._exposed_before, self._coding_before)
        self._traffic.causes = dict(self._causes_before)
        self._started = self._logged_at = self._timer.clock()
        self._logged_step = step
        self._logged_tokens = self.tokens
        self._compiled_before = compiling.seconds

    @property
    def ratio_of_this_start(self) -> float:
        """The share of the run's bytes that were sent since this process has started."""
        sent = self._traffic.wire_bytes
        return 1 - self._bytes_before / sent if sent > self._bytes_before else 1.0

    @property
    def compiling_seconds(self) -> float:
        """The part of this start's waiting for the lanes' jobs in which those have compiled their kernels."""
        return min(compiling.seconds - self._compiled_before, self._traffic.coding_seconds - self._coding_before)

    def exchange_times(self, steps: int) -> ExchangeTimes:
        """Returns the times of this start of the run alone, in which it has made so many ``steps``."""
        coding_seconds = self._traffic.coding_seconds - self._coding_before - self.compiling_seconds
        return ExchangeTimes(
            steps, self.seconds - self._seconds_before, coding_seconds, self._traffic.compression.sending_seconds()
        )

    @property
    def seconds(self) -> float:
        """The training time, including validation and checkpoints."""
        return self._seconds_before + self._timer.clock() - self._started

    def lap(self, step: int) -> tuple[float, float]:
        """Returns tokens per second and seconds per step since the last call, without the time for validation.

        The count of tokens is an estimate and may fall, so the rate is clamped at 0.
        """
        now = self._timer.clock()
        seconds = now - self._logged_at
        tokens = self.tokens - self._logged_tokens
        steps = step - self._logged_step
        self._logged_at = now
        self._logged_step = step
        self._logged_tokens = self.tokens
        return max(0, tokens) / seconds, seconds / max(1, steps)

    @contextmanager
    def during(self, what: Literal["evaluation", "checkpoint"]) -> Iterator[None]:
        """Counts the time inside the context as time for ``what``, and keeps it out of this worker's measured speed."""
        self._traffic.count_stalls()
        start = self._timer.clock()
        waited = self._traffic.exposed_seconds
        try:
            with self._traffic.during("validation and checkpoints", what):
                yield
        finally:
            self._traffic.count_stalls()
            seconds = self._timer.clock() - start
            busy = seconds - (self._traffic.exposed_seconds - waited)
            self.overhead_seconds[f"{what}_seconds"] += busy
            self._timer.set_aside(busy)
            if what == "evaluation":
                self._logged_at += seconds  # so that lap() leaves it out

    def state(self) -> dict[str, Any]:
        return {"traffic": self._traffic.state(), "aside": self.overhead_seconds, "waits": dict(self._traffic.causes)}

    def jump_to(self, seconds: float) -> None:
        """Sets the time while the clock runs."""
        self._seconds_before += seconds - self.seconds

    def resume_totals(self, tokens: int, seconds: float) -> None:
        """Takes the totals of the run's earlier starts from a checkpoint. :meth:`restore` takes the rest, from :meth:`state`."""
        self.tokens = tokens
        self._seconds_before = seconds

    def restore(self, state: dict[str, Any]) -> None:
        self._traffic.restore(state["traffic"])
        self._bytes_before = state["traffic"]["wire_bytes"]
        self._exposed_before = state["traffic"]["exposed_seconds"]
        self.overhead_seconds = state["aside"]
        self._coding_before = state["traffic"].get("coding_seconds", 0.0)
        self._causes_before = state.get("waits", {})
        self._traffic.causes = dict(self._causes_before)


# This file shows the process's own network namespace; /sys/class/net shows the one in which it was mounted.
COUNTERS = Path("/proc/self/net/dev")
# The columns of that file that count bytes:
RECEIVED = 0
SENT = 8


class InterfaceCounter:
    """Counts the bytes through an interface, such as ``eth0``, since this object was created.

    All processes of the machine or container count together. Frame headers are included; a large segment that the kernel hands
    over in one piece has one. Nothing is counted without a name, for an unknown one, or on a system without :data:`COUNTERS`.
    """

    def __init__(self, name: str | None) -> None:
        self._name = name
        self._before = self._read()

    def counts(self) -> dict[str, int]:
        """Returns ``interface_sent_bytes`` and ``interface_received_bytes``, or an empty dict if nothing is counted."""
        return {key: now - self._before.get(key, now) for key, now in self._read().items()}

    def restore(self, counts: dict[str, int]) -> None:
        """Goes on from saved :meth:`counts`, by lowering the baseline that is subtracted from the kernel's counters."""
        self._before = {key: before - counts.get(key, 0) for key, before in self._before.items()}

    def _read(self) -> dict[str, int]:
        if self._name is None or not COUNTERS.exists():
            return {}
        for line in COUNTERS.read_text().splitlines():
            name, _, columns = line.partition(":")
            if name.strip() == self._name:
                values = columns.split()
                return {"interface_sent_bytes": int(values[SENT]), "interface_received_bytes": int(values[RECEIVED])}
        return {}
