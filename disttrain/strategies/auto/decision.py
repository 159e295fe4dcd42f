"""The choice between gradients and rounds, for what ``auto`` has measured or ``disttrain plan`` is told.

Times are in microseconds.
"""

from typing import NamedTuple

from disttrain.compression.mean import CompressedMean
from disttrain.parameters import Layout
from disttrain.strategies.auto.fitting import (
    FRAGMENTS,
    SHORTEST_ROUND,
    RoundSettings,
    Timing,
    fitting,
    suits_gradients,
    transfer_time,
    waiting_for_gradients,
)
from disttrain.strategies.auto.measuring import LinkSpeed
from disttrain.strategies.auto.thrift import Thrift
from disttrain.strategies.local_updates.fragments import equal_fragments
from disttrain.strategies.local_updates.thin_link import ThinLinkConfig
from disttrain.worlds.traffic import all_reduce_wire_bytes


class Load(NamedTuple):
    """The bytes that the link has to carry."""

    fragments: int
    fragment_bytes: int
    gradient_bytes: int
    num_workers: int
    elastic: bool
    thrift: Thrift = Thrift()

    @classmethod
    def of(
        cls, layout: Layout, entry_bytes: int, num_workers: int, elastic: bool = False, thrift: Thrift | None = None
    ) -> "Load":
        """Counts them for a model of any size, without needing its memory."""
        mean = CompressedMean(ThinLinkConfig(fragments=FRAGMENTS))
        size = 2 if elastic else num_workers  # through a store, a payload is sent once
        parts = [fragment.layout.units for fragment in equal_fragments(layout, FRAGMENTS, SHORTEST_ROUND)]
        round_bytes = sum(mean.exchange_for(units, size).wire_bytes(units, size) for units in parts)
        return cls(len(parts), round_bytes // len(parts), layout.numel * entry_bytes, num_workers, elastic, thrift or Thrift())

    def exchange_time(self, link: LinkSpeed) -> int:
        """Returns how long the exchange of one fragment takes."""
        return transfer_time(self.fragment_bytes, link.bytes_per_second) + link.latency

    def waiting(self, link: LinkSpeed, step: int) -> int:
        """Returns how long workers would wait for gradients in a step."""
        sending = transfer_time(all_reduce_wire_bytes(self.gradient_bytes, self.num_workers), link.bytes_per_second)
        return waiting_for_gradients(sending + 2 * (self.num_workers - 1) * link.latency, step, self.gradient_bytes)


def decide(
    load: Load, link: LinkSpeed, step: int, fastest_step: int, may_average_gradients: bool = True, late: int = 0
) -> RoundSettings | None:
    """Returns the rounds of ``thin_link`` that suit a link, or None if workers should average gradients in every step.

    ``step`` is the slowest worker's. A worker may lag by ``late`` steps, which the delay has to cover.
    """
    if may_average_gradients and suits_gradients(load.waiting(link, step), step, fastest_step):
        return None
    return fitting(Timing(step, load.exchange_time(link), link.latency, load.elastic, load.fragments, late, load.thrift))
