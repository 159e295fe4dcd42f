"""Tells a site that the run's length, which others have chosen, takes it through its own samples many times."""

from disttrain.core.log import logger

MANY_EPOCHS = 10


def warn_of_repeats(samples_seen: float, samples: int, fix: str) -> None:
    """Warns if a site with so many ``samples`` trains on ``samples_seen`` in the whole run, and these are far more."""
    if (epochs := samples_seen / samples) >= MANY_EPOCHS:
        logger.warning(f"this site goes through its {samples:,} samples about {epochs:,.0f} times in this run, so the model may "
                       f"learn them by heart: {fix}")  # fmt: skip
