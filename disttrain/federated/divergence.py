"""Tells from a federated run's losses that it diverges, long before a number overflows, and which model was still sound."""

import math
from dataclasses import dataclass

FACTOR, LEAST_RISE = 10, 10.0
"""A loss is far too high if it is so many times the first one, and has risen by at least so much."""
ROUNDS = 5
"""A run has diverged after so many rounds in a row with such a loss. Fewer may be a spike, or unusual clients."""
JUMP = 0.5
"""A loss is sound unless it exceeds the lowest running mean by this share of that, and by this much more."""
MEMORY, DRIFT = 0.9, 0.003
"""The running mean's decay, and the rate at which its lowest value is forgotten, since harder data may have joined the run."""


@dataclass
class LossWatch:
    """``first`` is the loss of the run's first model. If nobody has measured that, the first round's takes its place."""

    first: float | None = None
    usual: float | None = None
    lowest: float | None = None
    high_rounds: int = 0

    def note(self, loss: float) -> bool:
        """Takes a round's training loss. Returns whether the model with which the round began is sound."""
        if not math.isfinite(loss):
            return False
        if self.first is None or not math.isfinite(self.first):
            self.first = loss
        if self.is_far_too_high(loss):
            self.high_rounds += 1
            return False
        self.high_rounds = 0
        self.usual = loss if self.usual is None else MEMORY * self.usual + (1 - MEMORY) * loss
        self.lowest = self.usual if self.lowest is None else min(self.usual, self.lowest + DRIFT * (abs(self.lowest) + 1))
        return loss <= self.lowest + JUMP * (abs(self.lowest) + 1)

    def is_far_too_high(self, loss: float) -> bool:
        return self.first is not None and loss > self.first + max((FACTOR - 1) * abs(self.first), LEAST_RISE)

    @property
    def has_diverged(self) -> bool:
        return self.high_rounds >= ROUNDS

    def words(self, loss: float, round: int) -> str:
        return f"diverged: the loss has grown from {self.first:,.4g} to {loss:,.0f} by round {round}"


def cure(weights: object) -> str:
    return (
        f"The last sound model is in {weights}. Begin a new run with a smaller federated.lr or server_lr, or with "
        "federated.clip_norm; training.initial_weights lets it begin from that model"
    )
