"""Under Run with accumulation, code between backward and the step works on the gradient of the whole step."""

import os

import pytest
import torch
from torch import nn
from torch.utils.checkpoint import checkpoint

from tests.driver.loops import batch, flat, logged, small_model, started

PASSES, STEPS, MOST = 3, 4, 0.05
PLAIN = f"training.steps={STEPS} training.batch_size=12 training.gradient_accumulation={PASSES} training.clip_norm=null"


def loss_of(model, number, rank, how=""):
    inputs, targets = batch(number, rank)
    outputs = checkpoint(model, inputs.requires_grad_(), use_reentrant=True) if how == "recomputed" else model(inputs)
    return nn.functional.mse_loss(outputs, targets)


def expected(size):
    module, norms = small_model(), []
    optimizer = torch.optim.SGD(module.parameters(), 1.0)
    for step in range(STEPS):
        losses = [loss_of(module, step * PASSES + number, rank) for number in range(PASSES) for rank in range(size)]
        torch.stack(losses).mean().backward()
        norms.append(float(nn.utils.clip_grad_norm_(module.parameters(), MOST)))
        optimizer.step()
        optimizer.zero_grad()
    return flat(module), norms


def clipped(directory, how):
    sgd = "optimizer.name=sgd optimizer.lr=1 optimizer.momentum=0 optimizer.weight_decay=0 schedule.name=constant"
    sharding = "fsdp" if how == "sharded" else "none"
    run = started(directory, *f"{PLAIN} {sgd} training.sharding={sharding}".split(), f"run.directory={directory}/run")
    scaler, norms = torch.amp.GradScaler("cpu", enabled=how == "scaled"), []
    model, optimizer = run.prepare(small_model(), scaler=scaler)
    for number in range(STEPS * PASSES):
        with run.accumulate() as is_last:
            optimizer.zero_grad()
            for share in (0.25, 0.75) if how == "twice" else (1,):
                scaler.scale(share * loss_of(model, number, int(os.environ["RANK"]), how)).backward()
            scaler.unscale_(optimizer)
            norm = nn.utils.clip_grad_norm_(model.parameters(), MOST)
            norms.append((is_last, float(norm.full_tensor() if how == "sharded" else norm)))
            scaler.step(optimizer)
            scaler.update()
            run.record(loss=1.0)
    with run.evaluating() as module:
        weights = torch.cat([(p.full_tensor() if how == "sharded" else p).flatten() for p in module.parameters()])
    run.finish()
    return weights, norms


@pytest.mark.parametrize(("size", "how"), [(2, "plain"), (2, "scaled"), (2, "sharded"), (1, "twice"), (1, "recomputed")])
def test_clipping_sees_the_mean_of_all_passes(launched, tmp_path, size, how):
    weights, norms = expected(size)
    assert min(norms) > MOST
    for found, seen in launched(size, clipped, tmp_path, how):
        torch.testing.assert_close(found, weights)
        assert [norm for is_last, norm in seen if is_last] == pytest.approx(norms, rel=1e-4)
        assert {norm for is_last, norm in seen if not is_last} == {0}


def with_a_term_added_by_hand(directory):
    run = started(directory, *PLAIN.split(), f"run.directory={directory}/run")
    model, optimizer = run.prepare(small_model())
    with logged() as said:
        for number in range(STEPS * PASSES):
            with run.accumulate():
                loss_of(model, number, 0).backward()
                next(model.parameters()).grad.add_(1.0)
                optimizer.step()
                optimizer.zero_grad()
                run.record(loss=1.0)
    run.finish()
    return said


def test_a_script_that_adds_to_the_gradients_of_an_earlier_pass_is_told_once(launched, tmp_path):
    [said] = launched(1, with_a_term_added_by_hand, tmp_path)
    assert sum("Add such a term to the loss" in line for line in said) == 1
