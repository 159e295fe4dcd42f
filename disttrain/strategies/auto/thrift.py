"""Longer rounds than the link needs, where a bucket bills every exchange.

Two sites with adapters would otherwise exchange several times a second, and pay more for the bucket than for their GPUs. But long
rounds learn less in a step: see `speedup.py`. So thrift never makes them longer than those that keep most of DDP's gain.
"""

import math
from typing import NamedTuple

PAUSE = 2_000_000
"""The microseconds from one exchange to the next that are aimed at."""
LONGEST_ROUND, STEPS_FOR_IT = 32, 2_000
"""Shorter runs than this suffer more from long rounds, and their bill is small."""


class Thrift(NamedTuple):
    """The rounds that a run bears to save money. By default, it saves none."""

    longest_period: int = 0

    @classmethod
    def for_a_bucket(cls, total_steps: int | None) -> "Thrift":
        steps = min(total_steps or STEPS_FOR_IT, STEPS_FOR_IT)
        return cls(math.isqrt(LONGEST_ROUND**2 * steps // STEPS_FOR_IT))

    def period(self, step: int, fragments: int, leeway: int) -> int:
        """Returns the least period for a ``step`` of so many microseconds. The pause gets ``leeway`` percent of its time."""
        return min(self.longest_period, -(-fragments * PAUSE * leeway // (100 * max(1, step))))
