"""Knows for the usual metrics whether their lowest or their highest value is the best."""

import re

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
