"""The time of a step under each way of averaging gradients, and the best of these ways, for ``auto`` and ``disttrain plan``.

A step computes, compresses (`compressing.py`), and waits for those messages that backward does not hide (`timeline.py`).
The model's arithmetic rounds alike on every host, so workers with the same measurements get the same times.
"""

from collections.abc import Mapping
from functools import lru_cache
from typing import NamedTuple

from disttrain.compression.means.grouped_mean import group_wire_bytes
from disttrain.core.parameters import Layout
from disttrain.strategies.auto.compressing import Senders, compressing_seconds, messages_of
from disttrain.strategies.auto.gradients import CONFIGS, SHARES, Gradients
from disttrain.strategies.auto.speedup import NEARLY, speedup_of_gradients
from disttrain.strategies.auto.timeline import ComputeEvent, Event, Link, SendEvent, WaitEvent, in_portions, replay
from disttrain.strategies.compressed import CompressedConfig
from disttrain.worlds.traffic import all_reduce_wire_bytes

TIE = 1.02
"""Ways whose speeds of learning are within this factor count as equal, and the more exact one is taken."""


class StepTime(NamedTuple):
    """The seconds of a step's three parts."""

    computing: float
    compressing: float
    waiting: float
    """The time in which a worker only waits for the link."""

    @property
    def busy(self) -> float:
        return self.computing + self.compressing

    @property
    def total(self) -> float:
        return self.busy + self.waiting


class StepModel(NamedTuple):
    """Predicts the steps in which ``senders`` average the gradients of a ``layout``."""

    layout: Layout
    entry_bytes: int
    senders: Senders
    passes: int = 1
    """The backward passes of a step. Gradients are sent only during the last."""

    def compressing(self, way: Gradients, computing: float) -> float:
        """Estimates the seconds that compressing adds to a step, for callers that have not measured them."""
        return compressing_seconds(CONFIGS[way], self.layout, self.senders, computing)

    def time(self, way: Gradients, link: Link, computing: float, compressing: float | None = None) -> StepTime:
        """Returns the time of a step, if each sender has this ``link``."""
        if compressing is None:
            compressing = self.compressing(way, computing)
        busy = computing + compressing
        return StepTime(computing, compressing, max(0.0, replay(_events(self, way), busy, link) - busy))

    def wire_bytes(self, way: Gradients) -> int:
        """Returns what a sender sends in a step."""
        senders = self.senders
        config = CONFIGS[way]
        if isinstance(config, CompressedConfig):
            return group_wire_bytes(config, self.layout, senders.parts, senders.number)
        if way == Gradients.CAST:
            return all_reduce_wire_bytes(2 * self.layout.numel, senders.number)
        is_a_tree = senders.has_gpus and senders.number == 2  # as nccl takes between two hosts; otherwise a ring of all workers
        ring = senders.number if is_a_tree else senders.number * senders.group_size
        return all_reduce_wire_bytes(self.entry_bytes * self.layout.numel, ring)


@lru_cache(maxsize=32)
def _events(model: StepModel, way: Gradients) -> tuple[Event, ...]:
    """Returns the events of one step, as a dry run of the way's strategy would record them."""
    senders = model.senders
    messages = messages_of(CONFIGS[way], model.layout, senders)
    if way == Gradients.EXACT:
        hops = 2 * (senders.number - 1)
    else:
        hops = 2 if way == Gradients.CAST or messages.has_two_phases else 1
    whole = SendEvent(0, model.wire_bytes(way), hops)
    if way == Gradients.LATE:
        return whole._replace(hops=hops * len(messages.portions)), ComputeEvent(1.0), WaitEvent(0)
    overlap = senders.backward_share / model.passes
    return ComputeEvent(1 - overlap), *in_portions(whole, messages.portions, overlap), WaitEvent(0)


def speedups_of(times: Mapping[Gradients, StepTime], num_senders: int) -> dict[Gradients, float]:
    """Returns how many times as fast as one sender each way learns."""
    speedups = {}
    for way, time in times.items():
        at_no_cost = round(speedup_of_gradients(num_senders, 1.0, SHARES[way]).speedup, 4)  # hosts may round a power differently
        speedups[way] = at_no_cost * time.computing / time.total
    return speedups


def best_way(speedups: Mapping[Gradients, float], present: Gradients | None = None) -> Gradients:
    """Returns the way that learns fastest. The ``present`` way yields to a less exact one only if that is clearly faster."""
    if present is not None:
        own = speedups[present]
        speedups = {way: each for way, each in speedups.items() if each >= (NEARLY * own if way > present else own)}
    highest = max(speedups.values())
    return min(way for way, each in speedups.items() if TIE * each >= highest)
