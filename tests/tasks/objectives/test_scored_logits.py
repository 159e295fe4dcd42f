"""Leaving out padding and unscored logits changes no loss and no gradient, and validation counts every token alike."""

import pytest
import torch
import torch.nn.functional as F
from hypothesis import given, settings, strategies as st

from disttrain.tasks.data.base import CERTAIN, UNSCORED, ClassificationTask, PairTask, TokenTask
from disttrain.tasks.models import GptConfig, HuggingFaceConfig
from disttrain.tasks.objectives import NextToken, Preference
from disttrain.tasks.objectives.logits import LogitSavings, units_in

VOCABULARY, LENGTH = 300, 12
TASK = TokenTask(VOCABULARY, LENGTH)
GPT = GptConfig(width=8, layers=1, heads=2)


def batch(seed, rows=4):
    """Rows with a prompt, gaps between turns, and at least two tokens of padding."""
    torch.manual_seed(seed)
    inputs, targets = torch.randint(VOCABULARY, (2, rows, LENGTH))
    last, places = torch.randint(2, LENGTH - 2, (rows, 1)), torch.arange(LENGTH)
    return inputs, targets.where((places == last) | ((places < last) & (torch.rand(rows, LENGTH) < 0.5)), UNSCORED)


def with_gradients(loss, module):
    return [loss, *torch.autograd.grad(loss, list(module.parameters()))]


@settings(max_examples=10)
@given(st.integers(0, 2**32), st.sampled_from(["tokens", "answers"]), st.sampled_from([3, 1000]))
def test_next_token_equals_the_loss_of_all_logits(seed, mean_over, tokens_at_once):
    (inputs, targets), module, plain = batch(seed), GPT.build(TASK), NextToken(mean_over=mean_over)
    saving = plain.begin(module)
    saving._savings = LogitSavings.of(module, tokens_at_once * VOCABULARY)
    assert saving.shortens(targets)
    torch.testing.assert_close(*(with_gradients(each(module, inputs, targets), module) for each in (plain, saving)))


def test_preference_equals_the_loss_of_all_logits():
    (inputs, targets), module, before = batch(0), GPT.build(TASK), GPT.build(TASK)
    inputs, targets = inputs.view(2, 2, -1), F.pad(targets, (0, 1), value=CERTAIN).view(2, 2, -1)
    plain, saving = Preference().against(before), Preference().begin(before)
    assert saving.shortens(targets)
    torch.testing.assert_close(*(with_gradients(each(module, inputs, targets), module) for each in (plain, saving)))
    with torch.no_grad():
        batches = list(zip(inputs.split(1), targets.split(1), strict=True))
        assert saving.evaluate_all(module, batches) == pytest.approx(plain.evaluate_all(module, batches), abs=1e-5)


def test_neither_padding_nor_unscored_logits_are_computed(monkeypatch):
    (inputs, targets), module, seen = batch(0), GPT.build(TASK), []
    objective, head = NextToken().begin(module), type(module.output).forward
    module.embedding.register_forward_hook(lambda layer, given, result: seen.append(given[0].shape[1]))
    monkeypatch.setattr(type(module.output), "forward", lambda layer, hidden: seen.append(len(hidden)) or head(layer, hidden))
    objective(module, inputs, targets)
    assert seen == [(targets != UNSCORED).nonzero()[:, 1].max() + 1, (targets != UNSCORED).sum()]


def test_a_model_that_limits_its_logits_only_loses_its_padding():
    pytest.importorskip("transformers")
    sizes = {"hidden_size": 8, "intermediate_size": 8, "num_hidden_layers": 1, "num_attention_heads": 1, "num_key_value_heads": 1}
    module = HuggingFaceConfig(config={"model_type": "gemma2", "head_dim": 8, "final_logit_softcapping": 0.1} | sizes).build(TASK)
    assert LogitSavings.of(module) == LogitSavings(skips_unscored=True)
    torch.testing.assert_close(NextToken().begin(module)(module, *batch(0)), NextToken()(module, *batch(0)))


def test_bytes_are_computed_as_they_are():
    assert not NextToken().begin(GPT.build(TokenTask(256, LENGTH))).shortens(batch(0)[1])


@torch.no_grad()
def test_validation_is_the_mean_over_all_tokens_however_they_are_divided():
    (inputs, targets), module = batch(0, rows=9), GPT.build(TASK)
    module.embedding.weight *= 50
    expected = NextToken()(module, inputs, targets).item()
    for objective in (NextToken(), NextToken().begin(module)):
        measured = objective.evaluate_all(module, zip(inputs.split(2), targets.split(2), strict=True))
        assert measured["loss"] == pytest.approx(expected, rel=1e-6)


def test_tokens_are_counted_up_to_each_rows_last_target():
    targets = torch.tensor([[UNSCORED, 5, UNSCORED, 5, UNSCORED], [5, 5, UNSCORED, UNSCORED, UNSCORED]])
    assert units_in(TASK, targets) == 6
    assert units_in(PairTask(9, 5), F.pad(targets, (0, 1), value=CERTAIN)[None]) == 6
    assert units_in(ClassificationTask((3,), 9), targets[:, 1]) == 2


@pytest.mark.slow
def test_a_compiled_model_is_not_compiled_anew_for_every_batch():
    module, graphs = GPT.build(TASK), []
    objective = NextToken().begin(module)
    expected = [objective(module, *batch(seed)) for seed in range(16)]
    module.compile(backend=lambda graph, inputs: graphs.append(graph) or graph.forward)
    with torch._dynamo.config.patch(fail_on_recompile_limit_hit=True):
        torch.testing.assert_close([objective(module, *batch(seed)) for seed in range(16)], expected)
    assert 0 < len(graphs) <= 8
