"""Tracks the best value of the metric that ``checkpoint.best`` names, and knows the direction of the usual metrics."""

import math
import re
from collections.abc import Mapping
from typing import Any

LOWEST, HIGHEST = "lowest", "highest"
COSTS = "loss|error|err|perplexity|ppl|nll|entropy|bpb|bpc|wer|cer|mse|mae|rmse|mape|fid|lpips"
SCORES = (
    "accuracy|acc|f1|auc|auroc|auprc|precision|recall|sensitivity|specificity|dice|iou|miou|map|mcc|kappa|r2|pearson|spearman|"
    "bleu|sacrebleu|chrf|rouge[12l]?|rougelsum|meteor|psnr|ssim|ndcg|mrr|reward|margin"
)
KNOWN = {LOWEST: COSTS, HIGHEST: SCORES}
"""The words of metrics whose direction is known."""
NEGATIONS = "neg|negative|minus|inverse"


def known_direction(metric: str) -> str | None:
    """Returns the direction of a usual metric. It is None if no word of the name is known, or if the words disagree."""
    words = re.findall("[a-z0-9]+", metric.lower())
    directions = [direction for direction, known in KNOWN.items() if _has_one_of(words, known)]
    return directions[0] if len(directions) == 1 and not _has_one_of(words, NEGATIONS) else None


def _has_one_of(words: list[str], choices: str) -> bool:
    return any(re.fullmatch(f"(?:{choices})s?", word) for word in words)


def assumed_direction(metric: str) -> str:
    """Returns the direction of a metric that is not known. Up to 0.3.0, this was the rule for all."""
    return HIGHEST if "accuracy" in metric else LOWEST


class Best:
    """The best value so far of ``metric``, and its step. Without a ``direction``, the metric's name decides.

    Attributes:
        found: the ``value``, its ``step`` and the ``direction`` by which it was chosen; empty before the first value.
        warning: says which direction is assumed for an unknown metric; otherwise empty.
    """

    def __init__(self, metric: str, direction: str | None = None) -> None:
        self.metric = metric
        self.found: dict[str, Any] = {}
        certain = direction or known_direction(metric)
        self.direction = certain or assumed_direction(metric)
        self.warning = ""
        if metric and certain is None:
            self.warning = (
                f"checkpoint.best={metric} is no known metric, so the weights with its {self.direction} value are kept: "
                "set checkpoint.best_is=lowest or highest"
            )

    def beaten_by(self, value: Any, step: int) -> bool:
        """Returns whether ``value`` is the best so far, and remembers it if so."""
        sign = -1 if self.direction == HIGHEST else 1
        better = isinstance(value, int | float) and sign * value < sign * self.found.get("value", sign * math.inf)
        if better:
            self.found = {"value": value, "step": step, "direction": self.direction}
        return better

    def restore(self, found: Mapping[str, Any], metric: str | None) -> str:
        """Goes on from what an earlier start has ``found`` for its ``metric``. Returns a note if that does not count any more."""
        direction = found.get("direction", assumed_direction(metric or ""))
        if not found or (metric, direction) == (self.metric, self.direction):
            self.found = dict(found)
            return ""
        self.found = {}
        if not self.metric:
            return ""
        return (
            f"best.safetensors has the weights with the {direction} {metric}. From now on the {self.direction} "
            f"{self.metric} counts, so its next value replaces that file"
        )
