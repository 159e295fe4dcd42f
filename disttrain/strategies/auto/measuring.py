"""Summarizes the workers' reports of their times (`local_updates/reports.py`), and probes the link's bandwidth and latency.

A worker's measurements count only after all workers have gathered them, as integers. Times are in microseconds.
"""

from collections import deque
from typing import NamedTuple

import torch
from torch import Tensor

from disttrain.strategies.local_updates.reports import SECOND as SECOND, Report
from disttrain.worlds.timer import StepTimer
from disttrain.worlds.traffic import Traffic
from disttrain.worlds.world import CPU, World

FIRST_PROBE = 2**12
"""The bytes that a worker sends in the first message of a probe, to all others together."""
LARGEST_PROBE = 2**24
LONG_ENOUGH = SECOND // 5
"""Probes grow until one takes this long, besides its latency. So the thinnest link is measured in about a second, too."""
MOST_GROWTH = 4
"""The maximum factor from one message's size to the next."""
LATEST_STEPS = 8
"""The steps in which compressing is told from waiting. A way's earlier steps may have compiled its kernels."""


class Measures(NamedTuple):
    """The summary of all workers' reports."""

    step: int = 0
    """The time of the slowest worker's step, for which the others wait."""
    fastest_step: int = 0
    waiting: int = 0
    """The least that a worker waits in a step. Whoever waits longer, waits for another worker and not for the link."""
    exchange: int = 0
    latency: int = 0
    speed: int = 0
    """The sum of the workers' speeds, in thousandths of the fastest one's."""
    workers: int = 0
    fingerprints: int = 0
    """The number of different hashes in the reports. It is 1 if the workers' weights, or their optimizers' layouts, are equal."""


def summarize_reports(rows: Tensor) -> Measures:
    """Returns the measures for the workers' reports ``[workers, k]``."""
    reports = [Report(*row) for row in rows.tolist()]
    steps = [report.step for report in reports if report.step] or [0]
    speeds = [report.work * SECOND**2 // report.step for report in reports if report.step and report.work]
    untimed = sum(not report.step for report in reports)  # they have just joined or caught up, and count as the slowest
    if speeds:
        speeds += [min(speeds)] * untimed
    else:
        speeds = [1] * len(reports)
    return Measures(
        step=max(steps),
        fastest_step=min(steps),
        waiting=min(report.waiting for report in reports),
        exchange=max(report.exchange for report in reports),
        latency=min((report.latency for report in reports if report.latency), default=0),
        speed=1000 * sum(speeds) // max(speeds),
        workers=len(reports),
        fingerprints=len({report.fingerprint for report in reports}),
    )


class CompressingShare:
    """Measures how much of this worker's waiting in its latest steps was for its own compressing, and not for the link."""

    def __init__(self, traffic: Traffic) -> None:
        self._traffic = traffic
        self._began: tuple[float, float] | None = None
        self._steps = deque[tuple[float, float]](maxlen=LATEST_STEPS)  # the seconds of compressing, and of all waiting

    def begin_step(self) -> None:
        self._began = (self._traffic.coding_seconds, self._traffic.exposed_seconds)

    def end_step(self) -> None:
        if self._began is not None:
            compressing, waiting = self._began
            self._steps.append((self._traffic.coding_seconds - compressing, self._traffic.exposed_seconds - waiting))
        self._began = None

    @property
    def percent(self) -> int:
        """The share in percent; -1 if no step is timed, as after a resume."""
        if not self._steps:
            return -1
        compressing, waiting = map(sum, zip(*self._steps, strict=True))
        return round(100 * compressing / waiting) if waiting > 0 else 0


class LinkSpeed(NamedTuple):
    bytes_per_second: int
    latency: int


def probe(world: World, timer: StepTimer, enough_bytes: int, device: torch.device = CPU) -> LinkSpeed:
    """Measures the slowest link with messages that grow up to ``enough_bytes``. All workers call it, and get the same result."""
    rows = len(world.ids)
    byte = torch.zeros(rows, 1, dtype=torch.uint8, device=CPU)
    _timed(world, timer, byte)  # all begin together
    latency = min(_timed(world, timer, byte) for _ in range(2))
    copies = max(1, world.size - 1)  # a gather sends the message to every other worker
    max_size = max(1, min(enough_bytes, LARGEST_PROBE) // copies)
    first = min(max_size, max(1, FIRST_PROBE // copies))
    size = first
    noise = torch.Generator().manual_seed(0)
    while True:
        message = torch.randint(256, (rows, size), dtype=torch.uint8, generator=noise, device=CPU)  # a tunnel may compress zeros
        taken = max(1, _timed(world, timer, message.to(device)) - latency)
        is_conclusive = size > first and taken >= max(LONG_ENOUGH, 2 * latency)  # an idle link lets the first bytes pass at once
        if is_conclusive or size == max_size:
            # A time below a quarter of the latency is lost in the latency's noise.
            return LinkSpeed(size * copies * SECOND // max(taken, latency // 4), latency)
        growth = 3 * LONG_ENOUGH // (2 * taken)  # aims at 1.5 times the time that is long enough
        size = min(max_size, size * max(2, min(MOST_GROWTH, growth)))


def _timed(world: World, timer: StepTimer, message: Tensor) -> int:
    """Returns the longest time that a worker needs to gather ``message``. The second gather is also a barrier."""
    start = timer.now()
    world.gather(message)[0, :, -1].tolist()  # a GPU has the message only when it is read
    own_time = torch.full((len(message), 1), timer.now() - start, device=CPU)
    return int(world.gather(own_time).max())
