"""The rule that turns a learning rate of one machine into one for several workers under ``auto``, each with that batch.

`docs/explanations/second_machine.md` has the measurements. A run cannot see whether its rate was tuned on one machine, or whether
its model is pretrained. So it says the factors, and changes nothing.
"""

import math
from typing import NamedTuple

from disttrain.strategies.optimizer_kind import Steps

MOST_IN_FINE_TUNING, MOST_FROM_SCRATCH = 4.0, 2.0


class RateFactors(NamedTuple):
    fine_tuning: float
    from_scratch: float | None
    """None for adapters, which are always fine-tuned."""

    @classmethod
    def of(cls, speed: float, steps: Steps, has_adapters: bool) -> "RateFactors | None":
        """``speed`` is the sum of the workers' speeds over the fastest one's. SGD was not measured, and gets None."""
        if steps is Steps.PROPORTIONAL:
            return None
        pairs = max(1.0, speed / 2)
        from_scratch = pairs / 2 if steps is Steps.NORMALISED else math.sqrt(pairs)
        fine_tuning = _rounded(min(speed, MOST_IN_FINE_TUNING))
        return cls(fine_tuning, None if has_adapters else _rounded(min(from_scratch, MOST_FROM_SCRATCH)))

    def advice(self, num_workers: int) -> str:
        factor = "the same" if self.from_scratch == 1 else f"{self.from_scratch or 0:g} times"
        cases = "" if self.from_scratch is None else f" in fine-tuning, and {factor} from scratch"
        return f"the best learning rate for {num_workers} workers is about {self.fine_tuning:g} times that of one machine{cases}"


def _rounded(factor: float) -> float:
    """Rounds to a power of √2, since no search was finer."""
    return float(f"{2 ** (round(2 * math.log2(factor)) / 2):.2g}")
