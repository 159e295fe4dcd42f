"""Notices that long outer steps overshoot: a mean delta then points back against the one before.

That happens where workers come close to a minimum within a round, as in a regression. Language models stay far from it.
"""

import math

import torch
from torch import Tensor

SAMPLED = 512
LEAST_COSINE = -0.4


class Overshoot:
    """Compares each fragment's successive means on a sample of entries.

    Attributes:
        state: float64 ``[1, F, SAMPLED]``, the samples of the last means.
    """

    def __init__(self, num_fragments: int) -> None:
        self.state = torch.zeros(1, num_fragments, SAMPLED, dtype=torch.float64, device="cpu")

    def is_shown_by(self, number: int, mean: Tensor) -> bool:
        """Takes a fragment's new mean ``[1, d_f]``. The sums are exactly rounded, so all hosts answer alike."""
        stride = mean.shape[1] // SAMPLED | 1  # odd, or it might meet a single column of a matrix
        now = mean[0, ::stride][:SAMPLED].to("cpu", torch.float64)
        before = self.state[0, number, : len(now)]
        product, first, second = (math.fsum((a * b).tolist()) for a, b in ((now, before), (now, now), (before, before)))
        before.copy_(now)
        return product < LEAST_COSINE * math.sqrt(first * second)
