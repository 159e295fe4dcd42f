"""Reads how a row rates its answers: by a label, the weight of a turn, or the probability of a preference."""

import re
from collections.abc import Mapping
from typing import Any

from disttrain.tasks.data.cells import Cells, is_blank

AS_KTO = "as_kto"
"""The value of ``data.label`` under which only the true and false of KTO's files are verdicts."""
BOOLEANS = {"true": 1.0, "false": 0.0}
VERDICT_WORDS = BOOLEANS | {"yes": 1.0, "no": 0.0, "good": 1.0, "bad": 0.0}
WEIGHT_KEYS = ("weight", "loss_weight", "loss", "loss_mask", "train", "training", "masked")
"""The keys by which trainers exclude a turn from the loss. An excluded turn has 0 or false there, or true for ``masked``."""


def is_marked_as_bad(cells: Cells, column: str | None, noun: str = "answer") -> bool:
    """Whether the row rejects its only answer. ``column`` is ``data.label``: "" ignores all verdicts.

    A rejected row is counted as dropped. ``noun`` is the word for the rejected part in that note.
    """
    if column == "":
        return False
    if column != AS_KTO and preference_of(cells) < 0.5:
        cells.note("dropped, as preference is below 0.5")
        return True
    if column is None or column == AS_KTO:
        return _has_bad_kto_label(cells, refuses_doubt=column is None)
    if not cells.has(column):
        raise ValueError(f"{cells.row.place} has no {column}, which data.label names ({cells.row.contents})")
    return _says_bad(cells, column, noun)


def _has_bad_kto_label(cells: Cells, refuses_doubt: bool) -> bool:
    """Checks ``kto_tag`` or ``label``. A ``label`` counts only if it is true or false: a number may be a text's class."""
    if cells.is_filled("kto_tag"):
        return _says_bad(cells, "kto_tag")
    if cells.is_read("label"):  # it is the answer, or a part of the prompt
        return False
    label = cells.row.get("label")
    if str(label).strip().lower() in BOOLEANS:
        return _says_bad(cells, "label")
    if refuses_doubt and (rating := _rating(label)) is not None and rating <= 0:
        raise ValueError(f"{cells.row.place}: label is {str(label).strip()[:20]}, which may mark a bad answer or be a class: "
                         "set data.label=label to drop such rows, or data.label=as_kto to learn them")  # fmt: skip
    return False


def _says_bad(cells: Cells, column: str, noun: str = "answer") -> bool:
    value = cells.get(column)
    if is_blank(value):
        cells.note(f"imitated although {column} is empty")
        return False
    if (rating := _rating(value)) not in (-1, 0, 1):
        raise cells.wrong(column, "true or false, 1 or 0, or yes or no", value)
    if rating != 1:
        cells.note(f"dropped, as {column} marks the {noun} as bad")
    return rating != 1


def exclusion_reason(cells: Cells) -> str | None:
    """Returns why OpenAssistant's flags exclude a message and all replies to it; None if they do not."""
    if _rating(cells.get("deleted")) == 1:
        return "deleted is true in the conversation"
    return "review_result is false in the conversation" if _rating(cells.get("review_result")) == 0 else None


def weights_of(cells: Cells, column: str, turn: Mapping[str, Any]) -> dict[str, float]:
    """Returns a turn's weights, by their keys. A key such as ``training`` is ignored if its value is no number or truth value."""
    if not is_blank(turn.get("weight")) and _rating(turn["weight"]) is None:
        raise cells.wrong(f"weight in a turn of {column}", "0 or 1, or true or false", turn["weight"])
    ratings = {key: _rating(turn[key]) for key in WEIGHT_KEYS if key in turn}
    return {key: 1 - rating if key == "masked" else rating for key, rating in ratings.items() if rating is not None}


def has_no_weight(cells: Cells, weights: Mapping[str, float]) -> bool:
    """Whether the weights of an assistant's turn say that it is not to be learned."""
    if any(weight > 0 and weight != 1 for weight in weights.values()):
        cells.note("read with a weight of 1 for a turn, since only 0 and 1 are told apart")
    return any(weight <= 0 for weight in weights.values())


def preference_of(cells: Cells) -> float:
    """Returns the probability that the first answer is the better one."""
    value = cells.get("preference")
    if is_blank(value):
        return 1.0
    if (number := _number(value)) is None or not 0 <= number <= 1:
        raise cells.wrong("preference", "a number from 0 to 1", value)
    return number


def _rating(value: Any) -> float | None:
    return VERDICT_WORDS.get(str(value).strip().lower(), _number(value))


def _number(value: Any) -> float | None:
    if isinstance(value, str) and re.fullmatch(r"\s*-?[0-9]*[.,]?[0-9]+([eE][-+]?[0-9]+)?\s*", value):
        return float(value.replace(",", "."))  # these numbers are small, so a comma cannot separate thousands
    return float(value) if type(value) in (int, float) and abs(value) < 1e300 else None
