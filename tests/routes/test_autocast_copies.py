"""Under autocast, a sharded model is not whole in 16 bits either, and its gradients do not change."""

import os
import weakref
from contextlib import contextmanager

import pytest
import torch
from torch import nn
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils._pytree import tree_leaves
from torch.utils.checkpoint import checkpoint

import disttrain
from disttrain.tasks.models import recomputation
from tests.optim.sharded_modules import mesh_of
from tests.training.groups import run_in_groups
from tests.training.host_runs import SHARDED, in_turn, succeed
from tests.training.small_run import write_config

slow = pytest.mark.slow
WIDTH = 64
MOST_BYTES = 0.3
"""For each parameter of the whole model, of which a copy would have 2."""


class Held(TorchDispatchMode):
    """``peak`` has the most bytes that tensors in bfloat16 have had at a time."""

    def __init__(self):
        super().__init__()
        self.storages, self.peak = weakref.WeakSet(), 0

    def __torch_dispatch__(self, function, types, args=(), kwargs=None):
        if any(each.__name__ == "DTensor" for each in types):
            return NotImplemented
        result = function(*args, **kwargs or {})
        for each in tree_leaves(result):
            if type(each) is torch.Tensor and each.dtype == torch.bfloat16:
                self.storages.add(each.untyped_storage())
                self.peak = max(self.peak, sum(storage.nbytes() for storage in self.storages))
        return result


class Block(nn.Module):
    """Uses matrices through a layer, through attention, frozen, and as slices of a stack."""

    def __init__(self):
        super().__init__()
        self.norm, self.attention = nn.LayerNorm(WIDTH), nn.MultiheadAttention(WIDTH, 2)
        self.frozen, self.experts = nn.Linear(WIDTH, WIDTH).requires_grad_(False), Stacked()
        self.last = nn.Linear(WIDTH, WIDTH)

    def forward(self, x):
        normed = self.norm(x)
        return x + self.last(self.experts(self.frozen(self.attention(normed, normed, normed)[0])))


class Stacked(nn.Module):
    def __init__(self):
        super().__init__()
        self.weight = nn.Parameter(torch.randn(2, WIDTH, WIDTH) / WIDTH)

    def forward(self, x):
        return x @ self.weight[0] @ self.weight[1].T


class Deep(nn.Module):
    def __init__(self, depth=24, way="kept"):
        super().__init__()
        torch.manual_seed(0)
        self.way, self.blocks = way, nn.ModuleList(Block() for _ in range(depth))
        for block in self.blocks if way == "recomputed" else ():
            recomputation.recompute(block)

    def forward(self, x):
        for block in self.blocks:
            x = checkpoint(block, x, use_reentrant=False) if self.way == "checkpoint" else block(x)
        return x.square().mean()


def by_the_script(model):
    from torch.distributed.fsdp import fully_shard

    for part in (*model.blocks, model):
        fully_shard(part, mesh=mesh_of(2))
    return model


@contextmanager
def attached(model):
    exchange = disttrain.attach(by_the_script(model), torch.optim.SGD(model.parameters()), "ddp")
    yield model
    exchange.finish()


def bytes_per_parameter(model):
    with Held() as held:
        with torch.autocast("cpu"):
            loss = model(torch.randn(2, WIDTH))
        loss.backward()
    return held.peak / sum(each.numel() for each in model.parameters())


def under_attach(world, way):
    with attached(Deep(way=way)) as model:
        return bytes_per_parameter(model)


@pytest.mark.parametrize("way", ["kept", *(pytest.param(each, marks=slow) for each in ("recomputed", "checkpoint"))])
def test_attach_holds_few_copies(workers, way):
    assert 0 < max(workers(2, under_attach, way)) <= MOST_BYTES


def in_a_group(folder, way):
    run = run_in_groups(folder, bf16=True)
    return bytes_per_parameter(run.prepare(Deep(way=way))[0])


@slow
@pytest.mark.parametrize("way", ["kept", "recomputed"])
def test_a_group_holds_few_copies(launched, tmp_path, way):
    assert 0 < max(launched(2, in_a_group, tmp_path, way)) <= MOST_BYTES


def under_run(folder, way):
    os.chdir(folder)
    run = disttrain.Run.from_config(folder / "run.yaml", [SHARDED, "run.directory=run"])
    model, optimizer = run.prepare(Deep(way=way))
    found = bytes_per_parameter(model)
    optimizer.step()
    run.record(0.0)
    with run.evaluating():
        assert model(torch.randn(2, WIDTH)).dtype == torch.float32  # a script may evaluate without autocast
    run.finish()
    return found


@slow
@pytest.mark.parametrize("way", ["kept", "recomputed"])
def test_run_holds_few_copies_under_the_scripts_autocast(launched, tmp_path, way):
    (tmp_path / "run.yaml").write_text("{training: {steps: 1}, recording: {report: false}}")
    assert 0 < max(launched(2, under_run, tmp_path, way)) <= MOST_BYTES


def with_a_config(config, folder):
    model = "model={name: gpt, width: 128, layers: 24, heads: 2}"
    short = ("training.steps=1", "training.batch_size=2", "training.gradient_accumulation=1", "data.sequence_length=2")
    settings = (SHARDED, model, *short, "training.precision=bf16", "optimizer={name: sgd}", "training.validation_batches=1")
    with Held() as held:
        succeed([in_turn(config, folder, [("run", *settings)])])
    return held.peak / (24 * 12 * 128**2)


@slow
def test_a_config_holds_few_copies(launched, tmp_path):
    assert 0 < max(launched(2, with_a_config, write_config(tmp_path), tmp_path)) <= MOST_BYTES


@slow
def test_a_whole_model_holds_few_copies_if_its_blocks_are_recomputed():
    assert 0 < bytes_per_parameter(Deep(way="recomputed")) <= MOST_BYTES


def forward(model):
    """Returns the loss, and the input of the last block's last layer."""
    inside = []
    model.blocks[-1].experts.register_forward_hook(lambda *call: inside.append(call[2]))
    torch.manual_seed(1)
    with torch.autocast("cpu"):
        return model(torch.randn(3, WIDTH)), *inside


def gradients(model, from_inside):
    loss, inside = forward(model)
    (inside.float().square().mean() if from_inside else loss).backward()
    return [each.grad for each in model.blocks[0].parameters() if each.requires_grad]


def sharded_and_whole(world, from_inside):
    with attached(Deep(2)) as model:
        return [each.full_tensor() for each in gradients(model, from_inside)], gradients(Deep(2), from_inside)


@pytest.mark.parametrize("from_inside", [False, pytest.param(True, marks=slow)])
def test_gradients_are_bitwise_those_of_a_whole_model(workers, from_inside):
    for sharded, whole in workers(2, sharded_and_whole, from_inside):
        torch.testing.assert_close(sharded, whole, rtol=0, atol=0)


def compiled_and_not(world):
    with attached(Deep(2)) as model:
        expected = [each.full_tensor() for each in gradients(model, False)]
        model.zero_grad()
        for block in model.blocks:
            block.compile(backend="aot_eager")
        return [each.full_tensor() for each in gradients(model, False)], expected, torch._C._len_torch_dispatch_stack()


@slow
@pytest.mark.new_processes
def test_blocks_may_be_compiled(workers):
    for found, expected, modes in workers(2, compiled_and_not):
        torch.testing.assert_close(found, expected, rtol=0.02, atol=1e-3)
        assert not modes


def with_a_changed_input(world):
    with attached(Deep(1)) as model:
        loss, inside = forward(model)
        inside.mul_(2)
        with pytest.raises(RuntimeError, match="modified by an inplace operation"):
            loss.backward()
        with torch.autocast("cpu"), pytest.raises(RuntimeError, match="shapes cannot be multiplied"):
            model.blocks[0].last(torch.ones(3))
        return torch._C._len_torch_dispatch_stack()


@slow
def test_a_change_in_place_is_still_refused_and_an_error_leaves_no_mode_behind(workers):
    assert workers(2, with_a_changed_input) == [0, 0]
