"""Preference losses are their papers' formulas, of the answers' tokens alone, compared with the model as the run began."""

import math
from functools import partial

import pytest
import torch
from hypothesis import assume, given, settings, strategies as st
from torch import nn

from disttrain.core.errors import UserError
from disttrain.recording.weights import export_weights
from disttrain.tasks.data.base import CERTAIN, UNSCORED, ClassificationTask, PairTask, TokenTask
from disttrain.tasks.objectives import Classification, NextToken, Preference
from disttrain.tasks.objectives.preference_losses import DPO, INPO, IPO, R3M, SPPO, TDPO, AdaptiveDPO, Answers
from tests.reference import preference_losses as reference

RATIOS = st.floats(-60, 60)
DRIFTS = st.floats(0, 20)
LOSSES = {
    "DPO": (DPO(), partial(reference.dpo, beta=0.1)),
    "a smaller beta": (DPO(beta=0.02), partial(reference.dpo, beta=0.02)),
    "SPPO": (SPPO(), partial(reference.sppo, beta=1e-3)),
    "R3M": (R3M(), partial(reference.r3m, beta=0.1, penalty=0.75)),
    "adaptive": (AdaptiveDPO(), partial(reference.adaptive, lowest=0.1, highest=4, radius=0.1)),
}
BY_TOKEN = {
    "TDPO1": (TDPO(alpha=None), partial(reference.tdpo1, beta=0.1)),
    "TDPO2": (TDPO(), partial(reference.tdpo2, beta=0.1, alpha=0.5)),
}


def answer(ratio, tokens=1, drift=0.0):
    """One answer, with exact numbers that can be differentiated."""
    return Answers(*(torch.tensor([float(each)], dtype=torch.float64, requires_grad=True) for each in (ratio, tokens, drift)))


@pytest.mark.parametrize("name", LOSSES)
@settings(max_examples=30, deadline=None)
@given(chosen=RATIOS, rejected=RATIOS)
def test_a_loss_is_its_papers_formula(name, chosen, rejected):
    """For R3M and adaptive scaling, the formula is a minimum, found by trying."""
    loss, formula = LOSSES[name]
    assert loss(answer(chosen), answer(rejected)).item() == pytest.approx(formula(chosen, rejected), rel=1e-6, abs=1e-6)


@given(RATIOS, RATIOS, st.integers(1, 50), st.integers(1, 50))
def test_ipo_compares_ratios_per_token(chosen, rejected, tokens, others):
    expected = reference.ipo(chosen / tokens, rejected / others, 0.1)
    assert IPO()(answer(chosen, tokens), answer(rejected, others)).item() == pytest.approx(expected, rel=1e-6, abs=1e-9)


@pytest.mark.parametrize("name", BY_TOKEN)
@given(chosen=RATIOS, rejected=RATIOS, drifts=st.tuples(DRIFTS, DRIFTS))
def test_a_loss_by_token_is_its_papers_formula(name, chosen, rejected, drifts):
    loss, formula = BY_TOKEN[name]
    ours = loss(answer(chosen, drift=drifts[0]), answer(rejected, drift=drifts[1])).item()
    assert ours == pytest.approx(formula(chosen, rejected, *drifts), rel=1e-6, abs=1e-12)


@pytest.mark.parametrize(("name", "both"), [("TDPO1", True), ("TDPO2", False)])
def test_only_tdpo1_trains_the_drift_of_chosen_answers(name, both):
    chosen, rejected = answer(1.0, drift=2.0), answer(-1.0, drift=3.0)
    BY_TOKEN[name][0](chosen, rejected).backward()
    assert rejected.drift.grad > 0
    assert (chosen.drift.grad is not None) == both


@given(RATIOS, RATIOS)
def test_no_pair_pulls_harder_than_the_penalty(chosen, rejected):
    pair = answer(chosen), answer(rejected)
    R3M(beta=1.0, penalty=0.6)(*pair).backward()
    pull = -pair[0].ratio.grad.item()
    assert pull == pytest.approx(min(1 / (1 + math.exp(chosen - rejected)), 0.6), rel=1e-6, abs=1e-12)


def test_a_scale_is_chosen_and_not_differentiated():
    """At the best scale, the derivative through it would be zero anyway; at a bound it would not."""
    pair = answer(30.0), answer(0.0)
    AdaptiveDPO()(*pair).backward()
    assert pair[0].ratio.grad.item() == pytest.approx(-1 / (1 + math.exp(30 / 4)), rel=1e-6)


@given(RATIOS, RATIOS, st.floats(0, 1))
def test_an_uncertain_preference_gives_sppo_with_win_rates_up_to_a_constant(chosen, rejected, wins):
    pair = answer(chosen), answer(rejected)
    ours = Preference(loss=SPPO())._mean_loss(*pair, torch.tensor(wins)).item()
    constant = wins * (1 - wins) / 1e-3**2
    assert ours - constant == pytest.approx(reference.sppo(chosen, rejected, 1e-3, wins, 1 - wins), rel=1e-5, abs=0.1)


@pytest.mark.parametrize(
    ("settings", "words"),
    [
        ({"loss": {"name": "r3m", "penalty": 0.4}}, "greater than or equal to 0.5"),
        ({"loss": {"name": "adaptive", "lowest": 5.0}}, "highest=4.0 must be above lowest=5.0"),
        ({"robust": True}, "robust=true needs label_smoothing"),
    ],
)
def test_impossible_settings_are_refused(settings, words):
    with pytest.raises(ValueError, match=words):
        Preference(**settings)


VOCABULARY, LENGTH = 7, 5


def batch(seed, scored=((2, 5), (1, 4))):
    """Three pairs; of each answer, the targets from ``scored`` on are scored."""
    generator = torch.Generator().manual_seed(seed)
    tokens = torch.randint(VOCABULARY, (3, 2, LENGTH + 1), generator=generator)
    targets = torch.full((3, 2, LENGTH + 1), CERTAIN)
    targets[..., :-1] = UNSCORED
    for side, (first, end) in enumerate(scored):
        targets[:, side, first:end] = tokens[:, side, first + 1 : end + 1]
    return tokens[..., :-1], targets


def models(seed):
    torch.manual_seed(seed)
    return nn.Embedding(VOCABULARY, VOCABULARY), nn.Embedding(VOCABULARY, VOCABULARY)


def ratio_of(model, before, inputs, targets):
    scored = targets != UNSCORED
    logits = [each(inputs[scored]).double().tolist() for each in (model, before)]
    return reference.log_ratio(*logits, targets[scored].tolist())


@given(st.integers(0, 2**32))
def test_the_objective_is_the_mean_over_pairs_of_what_the_answers_tokens_say(seed):
    (model, before), (inputs, targets) = models(seed), batch(seed)
    pairs = zip(inputs, targets, strict=True)
    ratios = [[ratio_of(model, before, x, y[:-1]) for x, y in zip(*pair, strict=True)] for pair in pairs]
    assume(all(abs(chosen - rejected) > 1e-4 for chosen, rejected in ratios))  # or rounding would decide who is right
    objective = Preference().begin(before)
    expected = sum(reference.dpo(*pair, 0.1) for pair in ratios) / len(ratios)
    assert objective(model, inputs, targets).item() == pytest.approx(expected, rel=1e-5)
    measured = objective.evaluate(model, inputs, targets)
    assert measured["loss"].item() == pytest.approx(expected, rel=1e-5)
    assert measured["accuracy"].item() == pytest.approx(sum(chosen > rejected for chosen, rejected in ratios) / 3)
    assert measured["margin"].item() == pytest.approx(
        sum(chosen - rejected for chosen, rejected in ratios) / 3, rel=1e-4, abs=1e-5
    )


def test_inpo_compares_with_a_mix_of_the_last_rounds_model_and_the_first(tmp_path):
    (model, before), (inputs, targets) = models(1), batch(1)
    first = nn.Embedding(VOCABULARY, VOCABULARY)
    export_weights(first, tmp_path / "first.safetensors")
    objective = Preference(loss=INPO(origin=str(tmp_path / "first.safetensors"), share=0.25, eta=0.1)).begin(before)
    pairs = [list(zip(*pair, strict=True)) for pair in zip(inputs, targets, strict=True)]

    def ratio(x, y):
        return 0.75 * ratio_of(model, before, x, y[:-1]) + 0.25 * ratio_of(model, first, x, y[:-1])

    expected = sum((ratio(*chosen) - ratio(*rejected) - 1 / 0.2) ** 2 for chosen, rejected in pairs) / len(pairs)
    assert objective(model, inputs, targets).item() == pytest.approx(expected, rel=1e-5)
    assert objective.num_references == 2
    saved = objective.state_dict()
    export_weights(model, tmp_path / "first.safetensors")
    with pytest.raises(UserError, match=r"or objective\.loss\.origin has changed"):
        Preference(loss=objective.loss).begin(before).load_state_dict(saved)
    with pytest.raises(UserError, match=r"objective\.loss\.origin=nowhere: there is no nowhere"):
        Preference(loss=INPO(origin="nowhere")).begin(before)


@pytest.mark.parametrize(
    ("settings", "formula"),
    [
        ({"label_smoothing": 0.2}, reference.smoothed_dpo),
        ({"label_smoothing": 0.2, "robust": True}, reference.robust_dpo),
    ],
)
def test_wrong_labels_are_expected_or_corrected_for(settings, formula):
    (model, before), (inputs, targets) = models(1), batch(1)
    ratios = [ratio_of(model, before, x, y[:-1]) for x, y in zip(inputs[0], targets[0], strict=True)]
    objective = Preference(**settings).begin(before)
    assert objective(model, inputs[:1], targets[:1]).item() == pytest.approx(formula(*ratios, 0.1, 0.2), rel=1e-5)


def test_a_preference_of_the_data_is_the_label():
    (model, before), (inputs, targets) = models(1), batch(1)
    uncertain = targets.clone()
    uncertain[..., -1] = 0.8 * CERTAIN
    smoothed = Preference(label_smoothing=0.2).begin(before)
    torch.testing.assert_close(Preference().begin(before)(model, inputs, uncertain), smoothed(model, inputs, targets))


def test_a_drift_is_the_divergence_over_the_whole_vocabulary_at_the_answers_tokens():
    (model, before), (inputs, targets) = models(2), batch(2)
    sides = Preference(loss=TDPO()).begin(before).compare(model, inputs, targets[..., :-1])
    for number, side in enumerate(sides):
        scored = targets[0, number, :-1] != UNSCORED
        logits = [each(inputs[0, number][scored]).double().tolist() for each in (model, before)]
        assert side.drift[0].item() == pytest.approx(reference.divergence(*logits), rel=1e-5)
        assert side.tokens[0] == scored.sum()


def test_a_run_begins_undecided_and_the_reference_stays_as_it_was():
    (model, _), (inputs, targets) = models(0), batch(0)
    objective = Preference().begin(model)
    assert objective.evaluate(model, inputs, targets)["accuracy"] == 0.5
    first = objective(model, inputs, targets)
    assert first.item() == pytest.approx(0.693147, rel=1e-5)
    first.backward()
    with torch.no_grad():
        model.weight -= model.weight.grad
    assert objective(model, inputs, targets) < first
    assert Preference()._reference is None, "the config itself keeps nothing"


def test_a_squared_loss_is_not_in_nats():
    assert Preference().unit("byte") == "pair"
    assert Preference(loss=IPO()).unit("byte") is None


def test_a_sharded_model_has_no_second_reference():
    class DTensor(nn.Parameter):
        """Has the name of torch's class, by which shards are known."""

    model, _ = models(0)
    model.weight = DTensor(model.weight)
    with pytest.raises(UserError, match="inpo needs whole models"):
        Preference(loss=INPO(origin="earlier")).begin(model)


def test_another_reference_than_the_checkpoints_is_refused():
    one, other = models(0)
    saved = Preference().begin(one).state_dict()
    Preference().begin(one).load_state_dict(saved)
    with pytest.raises(UserError, match=r"training\.initial_weights has changed since the run began"):
        Preference().begin(other).load_state_dict(saved)


@pytest.mark.parametrize("loss", [DPO(), IPO(), SPPO(), TDPO(), TDPO(alpha=None), R3M(), AdaptiveDPO()], ids=str)
def test_logits_of_150_are_harmless(loss):
    (model, before), (inputs, targets) = models(0), batch(0)
    with torch.no_grad():
        model.weight.copy_(150 * model.weight.sign())
        before.weight.copy_(-model.weight)
    value = Preference(loss=loss).begin(before)(model, inputs, targets)
    value.backward()
    assert value.isfinite()
    assert model.weight.grad.isfinite().all()


def test_a_task_of_another_kind_is_refused_with_the_right_objective():
    pairs, tokens, classes = PairTask(7, 5), TokenTask(7, 5), ClassificationTask((3,), 4)
    for objective, task in ((Preference(), pairs), (NextToken(), tokens), (Classification(), classes)):
        objective.check(task)
        for other in {pairs, tokens, classes} - {task}:
            with pytest.raises(UserError, match=rf"objective.name={objective.name} does not fit .*: use objective.name=\w+"):
                objective.check(other)
    with pytest.raises(UserError, match=r"use objective\.name=preference"):
        NextToken().check(pairs)
