"""Detects from a federated run's losses that it diverges, long before a number overflows.

It also says which rounds were still *sound*, that is, had a loss near the lowest so far. The run exports its last sound model.
"""

import math
from dataclasses import dataclass

FACTOR, LEAST_RISE = 10, 10.0
"""A loss is far too high if it exceeds FACTOR times the first loss, and has also risen by more than LEAST_RISE."""
ROUNDS = 5
"""A run has diverged after this many rounds in a row with a far too high loss. Fewer may be a spike, or unusual clients."""
JUMP = 0.5
"""A loss is sound if it is at most ``lowest + JUMP * (|lowest| + 1)``, where ``lowest`` is the lowest running mean."""
MEMORY, DRIFT = 0.9, 0.003
"""The running mean's decay, and the rate at which its lowest value is forgotten, since harder data may have joined the run."""


@dataclass
class DivergenceDetector:
    """Follows a run's training loss, round by round. Its fields are saved in checkpoints.

    Attributes:
        first: the loss of the initial model. If that was not measured, the first round's loss takes its place.
        usual: the running mean of the loss.
        lowest: the lowest running mean, which slowly drifts upwards.
        high_rounds: the number of rounds in a row whose loss was far too high.
    """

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


def advice_on_divergence(weights: object) -> str:
    """Returns the advice for a run that has diverged. ``weights`` is the file with its last sound model."""
    return (
        f"The last sound model is in {weights}. Begin a new run with a smaller federated.lr or server_lr, or with "
        "federated.clip_norm; training.initial_weights lets it begin from that model"
    )
