"""A module that is built sharded has the weights, losses and gradients of the whole one, and is never whole."""

from contextlib import nullcontext
from functools import partial
from weakref import WeakSet

import pytest
import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.distributed.device_mesh import init_device_mesh
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils._pytree import tree_leaves

from disttrain.core.dtensors import gathered, is_sharded, reshard, shard_of
from disttrain.core.errors import UserError
from disttrain.routes.fsdp2.building import build_sharded
from disttrain.tasks.data.base import CERTAIN, UNSCORED, TokenTask
from disttrain.tasks.models.gpt import GptConfig
from disttrain.tasks.models.huggingface import HuggingFaceConfig
from disttrain.tasks.models.plm import PlmConfig
from disttrain.tasks.objectives.base import NextToken
from disttrain.tasks.objectives.logits import LogitSavings
from disttrain.tasks.objectives.preference import Preference

CPU, TASK = torch.device("cpu"), TokenTask(301, 8)
LLAMA = {"model_type": "llama", "hidden_size": 128, "intermediate_size": 160, "num_hidden_layers": 8, "num_attention_heads": 4}
slow = pytest.mark.slow


class Peak(TorchDispatchMode):
    """Counts the most bytes that the tensors made in this context had at one time."""

    def __init__(self):
        super().__init__()
        self.bytes, self._storages = 0, WeakSet()

    def __torch_dispatch__(self, func, types, args=(), kwargs=None):
        result = func(*args, **kwargs or {})
        self._storages.update(each.untyped_storage() for each in tree_leaves(result) if type(each) is Tensor and each.is_cpu)
        self.bytes = max(self.bytes, sum(each.nbytes() for each in self._storages))
        return result


def both(world, build, context=None):
    torch.manual_seed(0)
    whole, next_draw = build(), torch.rand(1)
    torch.manual_seed(0)
    with context or nullcontext():
        sharded = build_sharded(build, init_device_mesh("cpu", (world.size,)), dist.group.WORLD)
    assert torch.rand(1) == next_draw
    assert all(map(is_sharded, sharded.parameters()))
    assert [name for name, _ in sharded.named_parameters()] == [name for name, _ in whole.named_parameters()]
    for one, other in zip((*sharded.parameters(), *sharded.buffers()), (*whole.parameters(), *whole.buffers()), strict=True):
        torch.testing.assert_close(gathered(one.detach()), other, atol=0, rtol=0)
    return whole, sharded


def batch_of(rank, pairs):
    """Each process has another number of rows. The first scores all tokens, so it alone takes the way without savings."""
    shape = (rank + 1, 2, 8) if pairs else (rank + 1, 8)
    inputs, targets = torch.randint(301, (2, *shape), generator=torch.Generator().manual_seed(rank))
    if rank:
        targets[..., :rank] = targets[..., -rank:] = UNSCORED
    return inputs, torch.cat([targets, torch.full((*shape[:-1], 1), CERTAIN)], -1) if pairs else targets


def learn_alike(world, whole, sharded, objective, tolerance=1e-4):
    batches = [batch_of(rank, isinstance(objective, Preference)) for rank in range(world.size)]
    own, of_whole, of_sharded = batches[torch.distributed.get_rank()], objective.begin(whole), objective.begin(sharded)
    assert all(map(is_sharded, sharded.parameters()))
    assert of_sharded.state_dict() == of_whole.state_dict()
    assert of_sharded._savings == of_whole._savings
    if of_whole._savings.replaces_layer:  # several parts of logits on all processes but the first
        of_whole._savings = of_sharded._savings = LogitSavings(True, own[1].numel() if own is batches[0] else 5)
    for _ in range(2):  # in the second step, the model differs from its reference
        loss = of_sharded(sharded, *own)
        loss.backward()
        with torch.no_grad():
            assert loss.item() == pytest.approx(of_whole(whole, *own).item(), rel=tolerance)
        (sum(of_whole(whole, *batch) for batch in batches) / world.size).backward()
        for one, other in zip(sharded.parameters(), whole.parameters(), strict=True):
            assert (one.grad is None) == (other.grad is None)
            if other.grad is not None:
                assert (gathered(one.grad) - other.grad).norm() <= tolerance * other.grad.norm() + 1e-6
                shard_of(one).sub_(shard_of(one.grad), alpha=0.01)
                other.data.sub_(gathered(one.grad), alpha=0.01)
                one.grad = other.grad = None
        with torch.no_grad():
            expected = of_whole.evaluate_all(whole, [own, own])
            assert of_sharded.evaluate_all(sharded, [own, own]) == pytest.approx(expected, rel=tolerance, abs=tolerance)
        reshard(sharded)
    return of_sharded


def builds_and_learns(world, config, objective, tolerance=1e-4):
    peak = Peak()
    whole, sharded = both(world, partial(config.build_for, TASK, CPU), peak)
    assert peak.bytes < (1 / world.size + 0.4) * sum(parameter.nbytes for parameter in whole.parameters())
    learn_alike(world, whole, sharded, objective, tolerance)


@pytest.mark.parametrize(
    ("processes", "config", "objective"),
    [
        (2, GptConfig(layers=8), Preference()),
        pytest.param(3, PlmConfig(width=128, feedforward=256, layers=12), NextToken(), marks=slow),
        pytest.param(3, HuggingFaceConfig(config=LLAMA, gradient_checkpointing=True), NextToken(), marks=slow),
    ],
)
def test_new_weights_losses_and_gradients_are_those_of_the_whole_module(workers, processes, config, objective):
    workers(processes, builds_and_learns, config, objective, timeout=60)


def fine_tunes(world, folder):
    for lora, tolerance in (
        (None, 1e-4),
        ({"rank": 2, "whole": ("embed_tokens",)}, 1e-4),
        ({"rank": 2, "base_dtype": "bfloat16"}, 0.05),
    ):
        config = HuggingFaceConfig(path=str(folder), lora=lora, gradient_checkpointing=True)
        learn_alike(world, *both(world, partial(config.build_for, TASK, CPU)), Preference(), tolerance)


@slow
def test_so_are_those_of_a_pretrained_model_with_and_without_adapters(workers, tmp_path):
    config = HuggingFaceConfig(config=LLAMA | {"num_hidden_layers": 2, "tie_word_embeddings": True})
    config.build(TASK).bfloat16().save_pretrained(tmp_path / "base")
    workers(2, fine_tunes, tmp_path / "base", timeout=60)


class Unusual(nn.Module):
    """Has a buffer that training changes, and cuts its logits, for which it needs their usual shape."""

    def __init__(self):
        super().__init__()
        self.embedding = nn.Embedding(301, 64)
        self.blocks = nn.ModuleList(nn.Linear(64, 64) for _ in range(2))
        self.head = nn.Linear(64, 320)
        self.register_buffer("scale", torch.ones(1))

    def get_output_embeddings(self):
        return self.head

    def forward(self, tokens):
        return self.head(self.blocks[1](self.blocks[0](self.embedding(tokens))) * self.scale)[:, :, :301]


def an_unusual_model_learns(world):
    for objective in (NextToken(), Preference()):
        whole, sharded = both(world, Unusual)
        begun = learn_alike(world, whole, sharded, objective)
    with pytest.raises(UserError, match="the reference model differs"):
        begun.load_state_dict({"reference": "0" * 64})
    inputs, _ = batch_of(0, pairs=False)
    before = begun._reference(inputs)
    sharded.scale.fill_(2)
    assert torch.equal(begun._reference(inputs), before)
    assert sharded.scale == 2


@slow
def test_a_model_may_fail_on_the_probe_of_its_logits_and_its_reference_keeps_its_buffers(workers):
    workers(2, an_unusual_model_learns, timeout=60)


@pytest.mark.parametrize(("holder", "warns"), [(nn.Sequential, True), (lambda *layers: nn.ModuleList(layers), False)])
def test_a_large_model_without_blocks_is_named(holder, warns):
    from unittest.mock import patch

    from disttrain.routes.fsdp2 import building

    with torch.device("meta"), patch.object(building.logger, "warning") as warning:
        building._warn_if_mostly_whole(holder(nn.Linear(10_000, 10_000), nn.Linear(10_000, 10)))
    assert warning.called == warns


class Tables(nn.Module):
    """Its last operation touches two large tensors that are in no block."""

    def __init__(self):
        super().__init__()
        self.head = nn.Linear(4, 4)
        self.angles = nn.Buffer(torch.arange(2.0**15))
        self.cosines = nn.Buffer(self.angles.cos())


def wrong_tables(world):
    mesh = init_device_mesh("cpu", (world.size,))
    return sum(not torch.equal(build_sharded(Tables, mesh, dist.group.WORLD).cosines, Tables().cosines) for _ in range(20))


@slow
def test_tensors_that_one_operation_has_touched_are_not_mixed_up(workers):
    assert workers(2, wrong_tables) == [0, 0]
