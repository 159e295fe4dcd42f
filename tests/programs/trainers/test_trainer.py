"""Strategies inside the trainers of transformers and TRL."""

import os
from pathlib import Path

import pytest
import torch

import disttrain
from disttrain.optim import MuonConfig
from tests.integrations.hosts import STRATEGIES, digest, quiet
from tests.integrations.trainers import CO2_ALONE, aligned, saved_and_resumed, trainer, trl


def check(launched, folder, names, optimizer=None):
    one, other = launched(2, saved_and_resumed, folder, names, optimizer)
    for name, (whole, resumed, sent, _) in one.items():
        assert whole == resumed, name
        assert (whole, resumed) == other[name][:2], name
        assert sent > 0, name
    return one


@pytest.mark.slow
@pytest.mark.parametrize("optimizer", [None, MuonConfig(lr=4e-3)])
def test_every_strategy_and_optimizer(launched, tmp_path, optimizer):
    check(launched, tmp_path, list(STRATEGIES), optimizer)


def at_their_defaults(folder):
    """By strategy: the digests of a run and of its resumption, and how much the loss has fallen."""
    quiet()
    found = {}
    for name in ("co2", "gossip"):
        digests = []
        for checkpoint in (None, f"{folder}/{name}/checkpoint-10"):
            each = trainer(folder / name, steps=18, save_steps=10, learning_rate=5e-3)
            disttrain.attach(each, strategy=name)
            each.train(resume_from_checkpoint=checkpoint)
            digests.append(digest(each.model))
        losses = [record["loss"] for record in each.state.log_history if "loss" in record]
        found[name] = *digests, losses[0] - losses[-1]
    return found


@pytest.mark.slow
def test_co2_and_gossip_learn_and_resume_at_their_defaults(launched, tmp_path):
    one, other = launched(2, at_their_defaults, tmp_path)
    assert one == other
    assert all(gain > 0.5 for *_, gain in one.values())
    assert one["gossip"][0] == one["gossip"][1], "only the rounds of co2 depend on the clock"


def on_two_hosts(folder):
    """The digests of a run whose hosts have two workers each, and of its resumption."""
    quiet()
    os.environ.update(LOCAL_RANK=str(int(os.environ["RANK"]) % 2), LOCAL_WORLD_SIZE="2")
    digests = []
    for checkpoint in (None, f"{folder}/checkpoint-5"):
        each = trainer(folder, steps=8)
        disttrain.attach(each, strategy="co2", keeps_progress=True, fits_link=False, period=2)
        each.train(resume_from_checkpoint=checkpoint)
        digests.append(digest(each.model))
    return digests


@pytest.mark.slow
def test_a_host_saves_its_model_and_optimizer_once_and_resumes_bitwise(launched, tmp_path):
    assert len({each for digests in launched(4, on_two_hosts, tmp_path) for each in digests}) == 1
    files = [torch.load(tmp_path / f"checkpoint-5/exchange_{rank}.pt", weights_only=True) for rank in range(4)]
    assert ["optimizer" in each and "anchor" in each["strategy"] for each in files] == [True, False, True, False]


def with_and_without_refining(folder):
    """The digests of a run that refines its steps, of its resumption, and of a run that does not."""
    quiet()
    digests = []
    for refines, checkpoint in (True, None), (True, f"{folder}/checkpoint-5"), (False, None):
        each = trainer(folder, steps=14)
        disttrain.attach(each, strategy="thin_link", period=6, refines_steps=refines)
        each.train(resume_from_checkpoint=checkpoint)
        digests.append(digest(each.model))
    return digests


@pytest.mark.slow
def test_the_steps_of_its_adamw_are_refined_also_after_a_resume(launched, tmp_path):
    one, other = launched(2, with_and_without_refining, tmp_path)
    assert one == other
    assert one[0] == one[1] != one[2]


def stopped_early(folder):
    """The losses of all evaluations, of which the highest counts as best, and the final model's loss and digest."""
    from transformers import EarlyStoppingCallback

    quiet()
    each = trainer(
        folder, 40, save_steps=2, eval_steps=2, eval_strategy="steps", load_best_model_at_end=True, greater_is_better=True
    )  # fmt: skip
    each.add_callback(EarlyStoppingCallback(early_stopping_patience=2))
    disttrain.attach(each, strategy="co2", period=3)
    each.train()
    losses = [record["eval_loss"] for record in each.state.log_history if "eval_loss" in record]
    return each.state.global_step, losses, each.evaluate()["eval_loss"], digest(each.model)


@pytest.mark.slow
def test_a_trainer_that_stops_early_keeps_the_best_model_everywhere(launched, tmp_path):
    one, other = launched(2, stopped_early, tmp_path)
    assert one == other
    steps, losses, final, _ = one
    assert steps == 2 * len(losses) < 40
    assert losses[-1] < max(losses)
    assert final == pytest.approx(max(losses), rel=1e-5)


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["sft", "dpo", "lora", "grpo"])
def test_every_trainer_of_trl(launched, tmp_path, kind):
    one, other = launched(2, aligned, tmp_path, [kind], list(STRATEGIES))
    assert {key: value[0] for key, value in one.items()} == {key: value[0] for key, value in other.items()}
    if kind != "grpo":  # it needs the rewards of all
        assert one[kind, "co2"][2].pop("batch_isend_irecv") < 40
        assert one[kind, "co2"][2] == CO2_ALONE | {"all_gather": 2 + 1}


def resumed(folder, kind):
    """By strategy: the weights' digest of a run, and of its resumption."""
    quiet()
    found = {}
    for name, settings in STRATEGIES.items():
        digests = []
        for checkpoint in (None, f"{folder}/{name}/checkpoint-5"):
            each = trl(kind, folder / name, save_strategy="steps", save_steps=5)
            disttrain.attach(each, strategy=name, **settings)
            each.train(resume_from_checkpoint=checkpoint)
            digests.append(digest(each.model))
        found[name] = digests
    return found


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["sft", "dpo", "lora", "grpo"])
def test_every_trainer_of_trl_resumes_bitwise(launched, tmp_path, kind):
    one, other = launched(2, resumed, tmp_path, kind)
    assert one == other
    for name, (whole, again) in one.items():
        assert whole == again, name


def test_one_process_simply_trains(tmp_path):
    quiet()
    each = trainer(tmp_path, steps=1, save_strategy="no")
    exchange = disttrain.attach(each, strategy="co2")
    each.train()
    assert exchange.attached.counts.steps == 1
    assert not list(Path(tmp_path).rglob("exchange_*.pt"))
    assert os.environ.get("RANK") is None


def test_what_attach_returns_can_be_removed_like_a_callback(tmp_path):
    quiet()
    each = trainer(tmp_path)
    before = list(each.callback_handler.callbacks)
    exchange = disttrain.attach(each, strategy="thin_link")
    each.remove_callback(exchange)
    assert each.callback_handler.callbacks == before
