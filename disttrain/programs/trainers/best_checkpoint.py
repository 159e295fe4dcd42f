"""Chooses one best checkpoint for the Trainers of an elastic run, from the validation of all sites.

Each site validates at steps of its own, and nobody waits for that. So the sites compare their curves once, after the last step.
"""

import math
from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np

from disttrain.core.log import logger
from disttrain.driver.accounts import Account

if TYPE_CHECKING:
    from disttrain.elastic_runs.sites.site import AttachedSite


class ValidationHistory(NamedTuple):
    """A site's validation results, which it sends to the other sites after the last step.

    Attributes:
        figure: the site's latest validation, with the keys ``step``, ``loss`` and ``samples``.
        scores: the metric that chooses the best checkpoint, as pairs of step and value. Lower ones are better.
        saved: the steps of which the site has a checkpoint.
    """

    site: int
    figure: dict[str, Any] | None
    scores: Sequence[tuple[int, float]] = ()
    saved: Sequence[int] = ()
    wants_the_best: bool = False


class BestCheckpoint(NamedTuple):
    step: int
    score: float


def conclude(
    site: "AttachedSite", account: Account, scores: Mapping[int, float], saved: Sequence[int], wants_the_best: bool
) -> BestCheckpoint | None:
    """Exchanges the sites' validation results, and returns the best checkpoint if any site wants one. All sites must call it."""
    finite = sorted((step, score) for step, score in scores.items() if math.isfinite(score))
    own = ValidationHistory(site.number, account.site_validations.get(site.number), finite, saved, wants_the_best)
    everybody = [ValidationHistory(**each) for each in site.exchange_at_the_end(own._asdict()) if each]
    account.site_validations |= {each.site: each.figure for each in everybody if each.figure is not None}
    best = best_of(everybody) if any(each.wants_the_best for each in everybody) else None
    if best is not None and not site.leaders_flag(best.step in saved) and all(each.site != site.number for each in everybody):
        logger.warning(f"the other sites have chosen the checkpoint of step {best.step} without this one, which took too long "
                       "after the last step. It keeps the last weights: copy that checkpoint from another site")  # fmt: skip
        return None
    if best is not None and site.world is not None and site.world.is_private:
        logger.warning(f"a private run shares no validation, so this site uses its own best checkpoint, of step {best.step}")
    elif best is not None and site.world is not None:
        count = sum(bool(each.scores) for each in everybody)
        logger.info(f"the best checkpoint is that of step {best.step}, by the validation of {count} site{'s' * (count > 1)}")
        present = {site.number, *(each.site for each in everybody)}
        for absent in sorted(site.world.site_slots.keys() - site.world.lost.keys() - present):
            logger.warning(f"{site.world.label(absent)} has no Trainer or was late, so it keeps the last weights: copy the best "
                           "checkpoint to it")  # fmt: skip
    return best


def best_of(everybody: Sequence[ValidationHistory]) -> BestCheckpoint | None:
    """Returns the saved step with the lowest mean score. The sites' curves are interpolated linearly, and weighted by samples.

    Before a site's first validation, its curve is flat. So a checkpoint counts only if half of all samples have been validated by
    then, or if there is no other.
    """
    scored = [each for each in everybody if each.scores]
    saved = sorted({step for each in everybody for step in each.saved})
    if not scored or not saved:
        return None
    weights = [max(1, each.figure["samples"]) if each.figure else 1 for each in scored]
    begun = {step: sum(w for w, each in zip(weights, scored, strict=True) if each.scores[0][0] <= step) for step in saved}
    steps = [step for step in saved if 2 * begun[step] >= sum(weights)] or saved
    curves = [np.interp(steps, *np.array(each.scores).T) for each in scored]
    pooled = [
        math.fsum(w * curve[at] for w, curve in zip(weights, curves, strict=True)) / sum(weights) for at in range(len(steps))
    ]
    score, step = min(zip(pooled, steps, strict=True))
    return BestCheckpoint(step, score)
