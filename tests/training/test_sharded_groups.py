"""FSDP inside replica groups: the same training as with whole parameters, from a shard of everything on each worker."""

import copy
import sys
from pathlib import Path
from unittest.mock import patch

import pytest
import torch
import torch.nn.functional as F
from torch import nn

from disttrain.compression import Identity
from disttrain.config import RunConfig
from disttrain.config.schema import LaunchConfig, TrainingConfig
from disttrain.core.errors import UserError
from disttrain.optim import AdamWConfig, COSMOSConfig, MuonConfig, SGDConfig, SOAPConfig
from disttrain.recording.run_folder import read_metrics
from disttrain.routes.fsdp2 import counting
from disttrain.routes.fsdp2.building import blocks_of
from disttrain.strategies import CO2Config, LocalSGDConfig, StreamingDiLoCoConfig, ThinLinkConfig
from disttrain.tasks.models.gpt import Gpt
from disttrain.tasks.models.transformer import Sizes
from disttrain.training.checkpoint.state import TrainingState
from disttrain.training.worker.assembly import assemble
from tests.parity import loss
from tests.sockets import bytes_sent
from tests.swaps import swap_to
from tests.training.small_run import train, write_config

STEPS, STOP = 11, 6  # in mid-round, with an exchange under way
RUNS = {
    "co2, adamw": (CO2Config(period=4, group_size=2), AdamWConfig(lr=0.02)),
    "thin_link, sgd": (ThinLinkConfig(period=3, group_size=2, compressor=Identity()), SGDConfig(lr=0.05, momentum=0.9)),
    "cosmos": (LocalSGDConfig(period=4, group_size=2), COSMOSConfig(rank=2, ns_dtype="float32")),
    "muon": (ThinLinkConfig(period=4, group_size=2, compressor=Identity(), momentum_pull=0), MuonConfig(ns_dtype="float32")),
    "soap": (LocalSGDConfig(period=4, group_size=2), SOAPConfig()),
}


class Block(nn.Module):
    def __init__(self, width):
        super().__init__()
        self.inside, self.scale = nn.Linear(width, width), nn.Parameter(torch.ones(1))

    def forward(self, x):
        return x + self.scale * torch.tanh(self.inside(x))


class Blocks(nn.Module):
    """Shards of unequal size and none, a frozen parameter, one used twice, a buffer that changes, and blocks."""

    def __init__(self, width):
        super().__init__()
        self.first, self.blocks = nn.Linear(16, width), nn.ModuleList(Block(width) for _ in range(2))
        self.norm, self.last = nn.BatchNorm1d(width), nn.Linear(width, 4)
        self.twice = nn.Linear(width, width, bias=False)
        self.again = self.twice
        self.last.bias.requires_grad_(False)

    def forward(self, x):
        x = self.first(x)
        for block in self.blocks:
            x = block(x)
        return self.last(torch.tanh(self.again(self.twice(self.norm(x)))))


class Assembled:
    """A worker as a session has it, with clipping."""

    def __init__(self, world, run, inner, width=9, own=None, **launch):
        strategy, optimizer = run
        strategy = type(strategy).model_validate(strategy.model_dump() | {"inner": inner})
        training = TrainingConfig(clip_norm=0.5)
        config = RunConfig(strategy=strategy, optimizer=optimizer, training=training, launch=LaunchConfig(**launch))
        torch.manual_seed(0)
        self.rank, self.module, self.strategy = world.rank, Blocks(width), config.strategy.build()
        self.attached = assemble(config, self.strategy, world, self.module, own and own(self.module))
        self.model, self.optimizer = self.attached.model, self.attached.optimizer
        self.state = TrainingState(self.attached, world.rank)

    def train(self, first, last):
        for step in range(first, last):
            generator = torch.Generator().manual_seed(1000 * step + self.rank)
            inputs, targets = torch.randn(8, 16, generator=generator), torch.randn(8, 4, generator=generator)
            with self.attached.accumulating():
                loss(self.model, inputs[:4], targets[:4]).backward()
            loss(self.model, inputs[4:], targets[4:]).backward()
            self.optimizer.step()
            self.optimizer.zero_grad()
        return self

    def bytes_kept(self):
        """Memory behind parameters and optimizer state."""
        own = self.state.capture({}, {}).own
        entries = [
            *own["model"].values(),
            *(x for each in own["optimizer"]["state_dict"]["state"].values() for x in each.values()),
        ]
        memories = [tensor.untyped_storage() for tensor in entries]
        return sum({memory.data_ptr(): memory.nbytes() for memory in memories}.values())

    def everything(self):
        """The live parameters and buffers, and the result."""
        before = {name: value.clone() for name, value in self.evaluate(self.strategy.x.clone()).items()}
        return torch.cat([value.flatten().float() for value in (before | self.evaluate(self.strategy.finish())).values()])

    def evaluate(self, x):
        """The module's state, whole, with a vector in place of the parameters, after a pass through it."""
        with self.attached.holding(x), torch.no_grad():
            output = self.model.eval()(torch.ones(3, 16))
            whole = {n: p.full_tensor() if hasattr(p, "full_tensor") else p for n, p in self.model.state_dict().items()}
            self.model.train()
            return {n: value.clone() for n, value in whole.items()} | {"output": output}


def shards(world, name):
    """How far from whole parameters, whether it was exact after a resumption and after evaluations, the share kept."""
    run = RUNS[name]
    whole, sharded = (Assembled(world, run, inner).train(0, STEPS) for inner in ("ddp", "fsdp"))
    kept = [each.bytes_kept() for each in (sharded, whole)]
    before = Assembled(world, run, "fsdp").train(0, STOP)
    after = Assembled(world, run, "fsdp")
    after.state.restore(copy.deepcopy(before.state.capture({}, {})))
    before.evaluate(before.strategy.evaluation())
    result = sharded.everything()
    exact = [torch.equal(each.train(STOP, STEPS).everything(), result) for each in (before, after)]
    expected = whole.everything()
    return float((expected - result).norm() / expected.norm()), exact, kept[0] / kept[1]


@pytest.mark.parametrize("name", ["co2, adamw", *(pytest.param(each, marks=pytest.mark.slow) for each in list(RUNS)[1:])])
def test_members_keep_shards_and_train_as_if_they_had_it_all(workers, name):
    for difference, exact, share in workers(4, shards, name):
        assert difference < (1e-2 if name == "soap" else 1e-5)  # its eigenvectors amplify the rounding of gradients
        assert exact == [True, True]
        assert 0.4 < share < 0.65  # rows are odd in number, and what is frozen is whole


def ended(world, optimizer):
    """The state of the module that a run ends with, here whole, and the bytes of some steps, counted and of the kernel."""
    run = (LocalSGDConfig(period=3, group_size=2), optimizer)
    worker = Assembled(world, run, "fsdp", width=200).train(0, 1)
    counted, sent = world.traffic.wire_bytes, bytes_sent()
    worker.train(1, 4)
    counted, sent = world.traffic.wire_bytes - counted, bytes_sent() - sent
    module = worker.attached.finish()
    return type(module).__name__, {n: v.clone() for n, v in module.state_dict().items()}, counted, sent


@pytest.mark.parametrize("optimizer", [SGDConfig(lr=0.05), pytest.param(MuonConfig(), marks=pytest.mark.slow)])
def test_the_module_at_the_end_is_whole_and_the_same_everywhere(workers, optimizer):
    everybody = workers(4, ended, optimizer)
    shapes = {name: value.shape for name, value in Blocks(200).state_dict().items()}
    for kind, state, counted, sent in everybody:
        assert kind == "Blocks"
        assert {name: value.shape for name, value in state.items()} == shapes
        assert all(torch.equal(state[name], everybody[0][1][name]) for name in state if "norm.running" not in name)
        assert counted == pytest.approx(sent, rel=0.03)


def under_autocast(world, gather):
    """Losses, bytes of a step, and dtypes at the end, if the blocks' parameters are gathered by this class."""
    strategy, training = LocalSGDConfig(period=9, group_size=2, inner="fsdp"), TrainingConfig(precision="bf16")
    config = RunConfig(strategy=strategy, optimizer=AdamWConfig(lr=0.01), training=training)
    torch.manual_seed(0)
    with patch.object(counting, "_Rounded", getattr(counting, gather)):
        attached = assemble(config, strategy.build(), world, Gpt(Sizes(16, 2, 2, 20, 8), bias=True, dropout=0.0), None)
    losses, counted = [], [world.traffic.wire_bytes]
    for _ in range(5):
        with training.autocast("cpu"):
            logits = attached.model(torch.arange(16).view(2, 8))
            cross_entropy = F.cross_entropy(logits.flatten(0, 1), torch.arange(1, 17))
        cross_entropy.backward()
        attached.optimizer.step()
        attached.optimizer.zero_grad()
        losses.append(cross_entropy.item())
        counted.append(world.traffic.wire_bytes)
    return losses, counted[-1] - counted[-2], {p.dtype for p in attached.finish().parameters()}


def test_under_autocast_blocks_are_gathered_in_half_the_bytes(workers):
    (losses, sent, dtypes), (expected, sent_whole, _) = (workers(2, under_autocast, each)[0] for each in ("_Rounded", "_Counted"))
    in_blocks = 2 * (12 * 16**2 + 13 * 16)
    assert sent_whole - sent == 2 * in_blocks  # gathered twice, half of them from the other worker, and two bytes less for each
    assert dtypes == {torch.float32}
    assert losses[0] == expected[0]  # the first gains and biases are exact in bfloat16, and autocast rounds the matrices
    assert losses == pytest.approx(expected, rel=2**-8)
    assert losses[-1] < 0.9 * losses[0]


class Deep(nn.Module):
    def __init__(self):
        super().__init__()
        self.blocks = nn.ModuleList(nn.Linear(1500, 1500, bias=False) for _ in range(10))


def extra_memory(world):
    """The most memory that sharding needs besides the module, as a share of the module's."""
    from disttrain.training.worker.inner_fsdp import attach_sharded

    def most_bytes():
        return 1024 * int(Path("/proc/self/status").read_text().split("VmHWM:")[1].split()[0])

    module, strategy = Deep(), LocalSGDConfig(period=3, group_size=2, inner="fsdp").build()
    size = sum(p.nbytes for p in module.parameters())
    Path("/proc/self/clear_refs").write_text("5")  # forgets the maximum so far
    before = most_bytes()
    attach_sharded(module, strategy, world)
    return (most_bytes() - before) / size


@pytest.mark.skipif(sys.platform != "linux", reason="reads /proc")
@pytest.mark.new_processes  # An earlier run may have told the allocator to keep freed memory.
def test_blocks_are_sharded_one_after_another(workers):
    assert max(workers(2, extra_memory)) < 0.8  # the anchor and the vector of shards need half each, when the whole is gone


def test_blocks_are_what_module_lists_hold():
    module = Blocks(8)
    assert blocks_of(module) == list(module.blocks)
    tied = nn.Linear(8, 8)
    tied.weight = module.twice.weight
    module.extra = nn.ModuleList([nn.ModuleList([nn.Linear(8, 8)]), nn.Tanh(), tied])
    assert blocks_of(module) == list(module.blocks)  # what is not called, has nothing to train, or shares a parameter


@pytest.mark.slow
def test_a_whole_run(launched, tmp_path):
    config = write_config(tmp_path)
    options = ("strategy.name=local_sgd", "strategy.period=5", "strategy.group_size=2", "strategy.inner=fsdp")
    results = launched(4, train, config, tmp_path / "run", *options)
    assert len({own for own, _ in results}) == 1
    summary = results[0][1]
    assert summary["weights_sha256"] == results[0][0]
    assert summary["model"] == "Plm"
    losses = [
        record["validation_loss"] for record in read_metrics(tmp_path / "run" / "metrics.jsonl") if "validation_loss" in record
    ]
    assert losses[1] < losses[0] < 5.4  # of about 5.5 at the start


@pytest.mark.slow
def test_a_run_that_is_stopped_and_goes_on(launched, tmp_path):
    config = write_config(tmp_path)
    options = ("strategy.name=co2", "strategy.period=6", "strategy.group_size=2", "strategy.inner=fsdp", *swap_to("adamw"))
    straight = launched(4, train, config, tmp_path / "straight", *options)
    launched(4, train, config, tmp_path / "halves", *options, "training.stop_after=10")
    halves = launched(4, train, config, tmp_path / "halves", *options, "training.resume=auto")
    assert [own for own, _ in halves] == [own for own, _ in straight]


# --- what cannot be ----------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("settings", "message"),
    [
        ({}, "fsdp shards inside replica groups, and group_size=1 has none"),
        ({"group_size": 2, "warmup_steps": 3}, "warmup_steps=3 must be 0"),
    ],
)
def test_settings_that_need_whole_parameters(settings, message):
    with pytest.raises(ValueError, match=message):
        CO2Config(inner="fsdp", **settings)


def test_fragments_are_not_sharded():
    with pytest.raises(ValueError, match=r"fragments=3 needs whole matrices.*training\.sharding=fsdp"):
        StreamingDiLoCoConfig(inner="fsdp", group_size=2)


def refusals(world):
    messages, run = [], RUNS["co2, adamw"]
    for each, options in (
        ((run[0], MuonConfig(sharding="float32")), {}),
        (run, {"own": lambda module: torch.optim.SGD(module.parameters(), 0.1)}),
        (run, {"emulated_step_time": 0.1}),
    ):
        with pytest.raises(UserError) as refused:
            Assembled(world, each, "fsdp", **options)
        messages.append(str(refused.value))
    return messages


def test_optimizers_and_compute_that_need_whole_parameters(workers):
    muon, own, emulated = workers(1, refusals)[0]
    assert "remove optimizer.sharding" in muon
    assert "the SGD that prepare() was given holds the old ones" in own
    assert "launch.emulated_step_time does not run" in emulated
