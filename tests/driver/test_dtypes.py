"""Weights in 16 bits, alone or beside float32 ones."""

import contextlib
import copy
import io

import pytest
import torch
from torch import nn

import disttrain
from tests.driver.loops import all_equal, begun, flat, loss, results_of, slow_after, train


class LanguageModel(nn.Module):
    """Predicts a token from the two before it. Its weights have a real model's size, and bfloat16 holds them exactly."""

    def __init__(self, dtype):
        super().__init__()
        torch.manual_seed(0)
        self.embedding, self.norm, self.head = nn.Embedding(256, 32), nn.RMSNorm(32), nn.Linear(32, 256, bias=False)
        self.mlp = nn.Sequential(nn.Linear(64, 128), nn.SiLU(), nn.Linear(128, 32))
        for matrix in (p for p in self.parameters() if p.ndim == 2):
            nn.init.normal_(matrix, std=0.02)
        self.bfloat16().to(dtype)

    def forward(self, tokens):
        vectors = self.embedding(tokens[:, :2])
        logits = self.head(self.norm(vectors[:, 1] + self.mlp(vectors.flatten(1))))
        return nn.functional.cross_entropy(logits.float(), tokens[:, 2])


def fine_tuned(name, dtype, vocabulary):
    """How the weights have moved in 16 steps at a rate of 2e-5. With more tokens than a batch has, gradients are noisy."""
    model, optimizer, _ = begun(None, LanguageModel(dtype), lambda parameters: torch.optim.AdamW(parameters, 2e-5))
    exchange, start = disttrain.attach(model, optimizer, name), flat(model)
    first = torch.randint(vocabulary, (16, 64, 1), generator=torch.Generator().manual_seed(torch.distributed.get_rank()))
    with torch.backends.mkldnn.flags(enabled=False):  # it takes long to set up for bfloat16
        train(model, optimizer, (first + torch.tensor([0, 3, 6])) % vocabulary, lambda model, tokens: model(tokens))
    exchange.finish()
    return flat(model) - start


class Mixed(nn.Module):
    """A float32 layer under a bfloat16 head, as PEFT makes of a bfloat16 model with ``modules_to_save``."""

    def __init__(self):
        super().__init__()
        torch.manual_seed(0)
        self.adapter, self.head = nn.Linear(8, 16), nn.Linear(16, 4).bfloat16()

    def forward(self, x):
        return self.head(self.adapter(x).tanh().bfloat16()).float()


def mixed(name):
    """The weights, their dtypes, and the loss before and after."""
    model, optimizer, exchange = begun(name, Mixed())
    with torch.no_grad():
        before = float(loss(model, 99))
    train(model, optimizer, range(30))
    if exchange:
        exchange.finish()
    with torch.no_grad():
        return flat(model), [p.dtype for p in model.parameters()], before, float(loss(model, 99))


def mixed_with_interruptions(name):
    """The result of a run that evaluates and saves on the way, and that of another one that resumes from it."""
    model, optimizer, exchange = begun(name, Mixed())
    train(model, optimizer, range(11))
    with exchange.exported():
        exported = flat(model)
    saved = copy.deepcopy([model.state_dict(), optimizer.state_dict(), exchange.state_dict()])
    train(model, optimizer, range(11, 30))
    exchange.finish()
    again = begun(name, Mixed())
    for each, state in zip(again, saved, strict=True):
        each.load_state_dict(state)
    train(*again[:2], range(11, 30))
    again[2].finish()
    return flat(model), flat(again[0]), exported


def mixed_without_gradients():
    model, optimizer, exchange = begun("one_byte", Mixed(), lambda parameters: torch.optim.SGD(parameters, 1e-2))
    head = flat(model.module.head)
    for step in range(8):
        optimizer.step(lambda step=step: loss(model.module, step))
    return flat(exchange.finish()), torch.equal(head, flat(model.module.head))


def said(dtype):
    with contextlib.redirect_stderr(io.StringIO()) as screen:
        begun("thin_link", LanguageModel(dtype))[2].finish()
    return screen.getvalue()


MIXED = ["thin_link", "ddp", "compressed", "co2", "dpsgd"]
results = results_of(2)


def share(results, name, vocabulary, of):
    """How far a strategy gets in bfloat16 along the way that the strategy ``of`` goes in float32."""
    way, moved = results(fine_tuned, of, torch.float32, vocabulary)[0], results(fine_tuned, name, torch.bfloat16, vocabulary)
    assert all_equal(moved)
    return float(moved[0] @ way / (way @ way))


@pytest.mark.slow
def test_in_bfloat16_thin_link_gets_as_far_as_ddp(results):
    ddp = share(results, "ddp", 32, of="ddp")
    assert 0.1 < ddp < 0.5, "bfloat16 must lose most of the updates, or this shows nothing"
    assert share(results, "thin_link", 32, of="ddp") >= 0.9 * ddp


@pytest.mark.parametrize("vocabulary", [32, 256])
@pytest.mark.slow
def test_bfloat16_costs_thin_link_no_more_than_ddp(results, vocabulary):
    """With noisy gradients, each worker's AdamW makes shorter steps than that of ddp, in any dtype."""
    assert share(results, "thin_link", vocabulary, of="thin_link") >= 0.9 * share(results, "ddp", vocabulary, of="ddp")


def test_the_run_says_that_16_bits_lose_small_updates(results):
    assert (
        "28,864 of 28,864 trained weights are bfloat16, and 16-bit weights lose small updates" in results(said, torch.bfloat16)[0]
    )
    assert "16-bit" not in results(said, torch.float32)[0]


@pytest.mark.parametrize("name", slow_after(1, MIXED))
def test_two_dtypes_train_to_one_model(results, name):
    found = results(mixed, name)
    assert all_equal(weights for weights, *_ in found)
    _, dtypes, before, after = found[0]
    assert dtypes == [torch.float32, torch.float32, torch.bfloat16, torch.bfloat16]
    assert after < 0.5 * before


@pytest.mark.slow
def test_two_dtypes_under_ddp_are_torchs(results):
    assert torch.equal(results(mixed, "ddp")[0][0], results(mixed, None)[0][0])


@pytest.mark.parametrize("name", ["thin_link", "dpsgd"])
@pytest.mark.slow
def test_evaluating_and_resuming_change_nothing(results, name):
    for (evaluated, resumed, _), (straight, *_) in zip(
        results(mixed_with_interruptions, name), results(mixed, name), strict=True
    ):
        assert all_equal([straight, evaluated, resumed])


@pytest.mark.slow
def test_all_workers_export_one_model_of_two_dtypes(results):
    assert all_equal(exported for *_, exported in results(mixed_with_interruptions, "thin_link"))


@pytest.mark.slow
def test_a_strategy_without_gradients_moves_both_dtypes(results):
    (one, head_is_unchanged), (other, _) = results(mixed_without_gradients)
    assert torch.equal(one, other)
    assert not head_is_unchanged
