"""The measures of the tables of losses."""

from collections.abc import Iterable, Sequence
from statistics import fmean

from disttrain.cli.comparing.results import share_of_gain

SCALE = "(1 = DDP, 0 = one worker)"


def with_scale(heads: Iterable[str]) -> list[str]:
    """Returns the headings of a table. The first that names a quality also says what 1 and 0 mean."""
    heads = list(heads)
    first = next((head for head in heads if "quality" in head), None)
    return [f"{head} {SCALE}" if head == first else head for head in heads]


def share_with_range(alone: Sequence[float], ddp: Sequence[float], ours: Sequence[float]) -> str:
    """Takes losses by seed. Returns the share of their means, and the least and the most of a single seed."""
    each = [share_of_gain(*three) for three in zip(alone, ddp, ours, strict=True)]
    text = f"{share_of_gain(fmean(alone), fmean(ddp), fmean(ours)):.2f} ({min(each):.2f} to {max(each):.2f})"
    return text.replace("-", "−")


def more_steps(half: float, ddp: float, ours: float) -> float:
    """Returns the steps in which we would reach DDP's loss, as a multiple of DDP's. ``half`` is its loss with half the steps."""
    return float(2 ** ((ours - ddp) / (half - ddp)))
