"""Loops and models that torch's DDP takes. They end as one model, or the user is told what is wrong."""

import pytest
import torch
import torch.distributed as dist
from safetensors.torch import load_file
from torch import nn
from torch.nn.parallel import DistributedDataParallel
from torch.testing._internal.two_tensor import TwoTensor

import disttrain
from disttrain.core.errors import UserError
from disttrain.core.frozen_base import sha256_of_values
from disttrain.recording.weights import export_weights
from tests.driver.loops import adamw, all_equal, attached, begun, flat, logged, loss, results_of, small_model, train
from tests.kit import WorkerFailed

DELAYED = {"delay": 1, "delay_after": 3}
results = results_of(2)


def delayed(module):
    optimizer = adamw(module.parameters())
    return optimizer, disttrain.attach(module, optimizer, "ddp_cast", **DELAYED)


def in_ddp(**options):
    return DistributedDataParallel(small_model(), **options)


# --- optimizers --------------------------------------------------------------------------------------------------------------


def without_a_layer():
    model = in_ddp()
    with logged() as said:
        disttrain.attach(model, adamw(model.module[2].parameters()), "ddp_cast", **DELAYED).finish()
    return said


def test_the_delay_names_a_parameter_that_its_optimizer_lacks(results):
    assert any("0.weight requires gradients, and the optimizer" in line for line in results(without_a_layer)[0])


def steps_in_backward(world, settings):
    model = in_ddp()
    optimizers = {each: adamw([each]) for each in model.parameters()}
    for each in model.parameters():
        each.register_post_accumulate_grad_hook(lambda parameter: optimizers[parameter].step())
    disttrain.attach(model, list(optimizers.values()), "ddp_cast", **settings)
    loss(model, 0).backward()


@pytest.mark.parametrize("settings", [{}, DELAYED])
def test_steps_in_backward_are_refused_with_their_cause(workers, settings):
    with pytest.raises(WorkerFailed, match="step after backward, not in its hooks"):
        workers(2, steps_in_backward, settings, timeout=30)


def with_a_new_head(name):
    model, optimizer, exchange = begun(name, find_unused_parameters=True)
    train(model, optimizer, range(3))
    model.module[2] = nn.Linear(16, 4)
    optimizer.param_groups[0]["params"] = list(model.parameters())
    train(model, optimizer, range(3, 6))
    weights = flat(model)
    exchange.finish()
    return weights


@pytest.mark.parametrize("name", ["ddp", "compressed"])
def test_a_head_that_takes_the_old_ones_place_is_exchanged(results, name):
    assert all_equal(results(with_a_new_head, name))


# --- frozen weights ----------------------------------------------------------------------------------------------------------


def packed(scale):
    """Stands for a quantized weight, which keeps its values in inner tensors."""
    return nn.Parameter(TwoTensor(torch.ones(4), torch.full((4,), scale)), requires_grad=False)


def with_a_packed_weight(differs):
    module = small_model()
    module.base = packed(1.0 + differs * dist.get_rank())
    optimizer = adamw(module.parameters())
    try:
        exchange = attached(module, optimizer, "co2")
    except UserError as error:
        return str(error)
    train(module, optimizer, range(5))
    exchange.finish()
    return flat(module[0], module[2])


def test_frozen_weights_with_inner_tensors_are_compared_by_these(results):
    assert all_equal(results(with_a_packed_weight, False))
    assert all("quantized weights differ, first in base" in each for each in results(with_a_packed_weight, True))
    assert sha256_of_values({"base": packed(1.0)}) != sha256_of_values({"base": packed(2.0)})


def test_a_file_of_weights_has_the_values_of_a_quantized_weight(tmp_path, monkeypatch):
    monkeypatch.setattr(TwoTensor, "dequantize", lambda self: self.a * self.b, raising=False)
    module = small_model()
    module.base = packed(2.0)
    export_weights(module, tmp_path / "weights")
    assert load_file(tmp_path / "weights")["base"].tolist() == [2.0] * 4


# --- the delay ---------------------------------------------------------------------------------------------------------------


def moves_a_weight():
    """Does what cuDNN's ``flatten_parameters`` does, which many recurrent models call in each forward pass."""

    @torch.no_grad()
    def move(layer, _):
        layer.weight.set_(layer.weight.clone())

    model = in_ddp()
    model.module[0].register_forward_pre_hook(move)
    optimizer, exchange = delayed(model)
    with logged() as said:
        train(model, optimizer, range(6))
    exchange.finish()
    return flat(model), said


def plain():
    model = in_ddp()
    optimizer, exchange = delayed(model)
    train(model, optimizer, range(6))
    exchange.finish()
    return flat(model)


def test_a_weight_that_is_only_moved_keeps_its_trial_steps(results):
    weights, said = results(moves_a_weight)[0]
    assert not any("the loop writes" in line for line in said)
    assert torch.equal(weights, results(plain)[0])


def goes_back(validates):
    model = in_ddp()
    optimizer, exchange = delayed(model)
    train(model, optimizer, range(4))
    state = exchange.state_dict()
    train(model, optimizer, range(4, 6))
    if validates:
        loss(model, 0)
    exchange.load_state_dict(state)
    train(model, optimizer, range(4, 6))
    exchange.finish()
    return flat(model)


def test_a_pass_without_a_step_before_a_restore_changes_nothing(results):
    assert all_equal(results(goes_back, True) + results(goes_back, False))


def skips_after_unfreezing(world):
    module = small_model()
    module[0].requires_grad_(False)
    model = DistributedDataParallel(module)
    optimizer, _ = delayed(model)
    for step in range(8):
        module[0].requires_grad_(step >= 5)
        loss(model, step).backward()
        if (step, world.rank) != (6, 1):
            optimizer.step()
        optimizer.zero_grad()
        dist.all_reduce(torch.ones(1))


def test_a_step_that_one_worker_skips_after_unfreezing_is_refused(workers):
    with pytest.raises(WorkerFailed, match="all workers must make the same steps"):
        workers(2, skips_after_unfreezing, timeout=30)


def skips_before_saving(world, skipping, clears):
    model = in_ddp()
    optimizer, exchange = delayed(model)
    train(model, optimizer, range(6))
    loss(model, 6).backward()
    if world.rank not in skipping:
        optimizer.step()
    if clears:
        optimizer.zero_grad()
    exchange.state_dict()
    dist.barrier()
    train(model, optimizer, range(7, 9))
    return flat(exchange.finish())


@pytest.mark.parametrize("clears", [True, False])
def test_a_step_before_a_checkpoint_may_be_skipped_only_by_all_workers(workers, clears):
    assert all_equal(workers(2, skips_before_saving, (0, 1), clears))
    with pytest.raises(WorkerFailed, match="worker 1 has gone on to save its state where worker 0 has called"):
        workers(2, skips_before_saving, (1,), clears, timeout=30)


def compiled_collective():
    def total(x):
        dist.all_reduce(x)
        return x + 1

    _, exchange = delayed(in_ddp())
    result = torch.compile(total, backend="eager", fullgraph=True)(torch.ones(1))
    exchange.finish()
    return float(result)


def test_the_delay_breaks_no_compiled_graph_at_a_collective(results):
    assert results(compiled_collective) == [3.0, 3.0]
