"""``checkpoint.best`` keeps the highest of a score and the lowest of a loss, and refuses to guess for any other name."""

import pytest

from disttrain.config import ConfigError, RunConfig, amended
from disttrain.core.versions import CHECKPOINT, CONFIG
from disttrain.training.checkpoint.best import Best


def step_of_the_best(best):
    for step, value in enumerate([0.5, 0.9, 0.1, float("nan"), 0.4]):
        best.beaten_by(value, step)
    return best.found["step"]


@pytest.mark.parametrize(
    "name", ["validation_f1", "val/AUROC", "mean_dice", "validation_margin", "rewards", "rougeL", "accuracy"]
)
def test_the_highest_score_is_the_best(name):
    assert step_of_the_best(Best(name)) == 1


@pytest.mark.parametrize("name", ["validation_loss", "perplexity", "eval_wer", "top5_error"])
def test_the_lowest_cost_is_the_best(name):
    assert step_of_the_best(Best(name)) == 2


@pytest.mark.parametrize(
    ("name", "taken"), [("wins", "lowest"), ("dice_loss", "lowest"), ("neg_reward", "lowest"), ("myaccuracy", "highest")]
)
def test_an_unknown_name_needs_its_direction_and_a_stored_run_keeps_the_guess(name, taken):
    with pytest.raises(ConfigError, match=f"best_is: the name {name} does not tell .* set lowest or highest"):
        amended(RunConfig(), [f"checkpoint.best={name}"]).check_world(1)
    amended(RunConfig(), [f"checkpoint.best={name}", "checkpoint.best_is=highest"]).check_world(1)
    assert step_of_the_best(Best(name, "highest")) == 1
    stored = {"checkpoint": {"best": name, "best_is": None}, "format": 13}
    assert CONFIG.upgraded(stored, "it")["checkpoint"]["best_is"] == taken


def test_a_direction_needs_a_metric():
    with pytest.raises(ConfigError, match="set best too"):
        amended(RunConfig(), ["checkpoint.best_is=highest"])


@pytest.mark.parametrize(("name", "is_kept"), [("validation_loss", True), ("my_accuracy", True), ("validation_f1", False)])
def test_the_best_value_of_an_earlier_release_counts_only_if_it_had_the_right_direction(name, is_kept):
    stored = {"shared": {"config": {"checkpoint": {"best": name}}, "best": {"value": 0.1, "step": 1}}, "format": 14}
    best = Best(name)
    note = best.restore(CHECKPOINT.upgraded(stored, "it")["shared"]["best"], name)
    assert bool(best.found) == is_kept
    assert ("the lowest validation_f1. From now on the highest" in note) != is_kept


def test_the_value_of_another_metric_is_not_compared():
    best = Best("perplexity")
    assert "lowest loss" in best.restore({"value": 2.0, "step": 1, "direction": "lowest"}, "loss")
    assert best.beaten_by(7.0, 2)
