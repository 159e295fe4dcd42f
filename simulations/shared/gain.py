"""The measure of every table of losses."""

from collections.abc import Sequence
from statistics import fmean


def share_of_gain(alone: float, ddp: float, ours: float) -> float:
    """Takes three losses after equal time. 1 is as good as DDP without a network, and below 0 one machine alone is better."""
    return (alone - ours) / (alone - ddp)


def share_with_range(alone: Sequence[float], ddp: Sequence[float], ours: Sequence[float]) -> str:
    """Takes losses by seed. Returns the share of their means, and the least and the most of a single seed."""
    each = [share_of_gain(*three) for three in zip(alone, ddp, ours, strict=True)]
    text = f"{share_of_gain(fmean(alone), fmean(ddp), fmean(ours)):.2f} ({min(each):.2f} to {max(each):.2f})"
    return text.replace("-", "−")
