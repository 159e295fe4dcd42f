"""``strategy.inner=fsdp``: the same training as with whole parameters in groups, from a shard of everything in each process."""

import os
import sys
from pathlib import Path
from unittest.mock import patch

import pytest
import torch
import torch.nn.functional as F
from torch import nn
from torch.utils.data import DataLoader, DistributedSampler

import disttrain
from disttrain.config import ConfigError, load_config
from disttrain.core.dtensors import is_sharded, shard_of
from disttrain.core.errors import UserError
from disttrain.recording.run_folder import read_metrics
from disttrain.routes.fsdp2 import counting
from disttrain.routes.fsdp2.building import blocks_of
from disttrain.strategies import CO2Config
from disttrain.tasks.models.gpt import Gpt
from disttrain.tasks.models.transformer import Sizes
from disttrain.worlds.shards import Holders
from tests.newer_torch import needs_torch
from tests.parity import loss
from tests.swaps import swap_to
from tests.training.groups import run_in_groups
from tests.training.small_run import train, write_config

slow = pytest.mark.slow
STEPS, STOP = 11, 6  # in mid-round, with an exchange under way
EXACT = "compressor: {name: identity}"
RUNS = {
    "co2, adamw": ("name: co2, period: 4", "name: adamw, lr: 0.02"),
    "thin_link, sgd": (f"name: thin_link, period: 3, {EXACT}", "name: sgd, lr: 0.05, momentum: 0.9"),
    "fragments": ("name: streaming_diloco, period: 4, fragments: 2, delay: 1", "name: sgd, lr: 0.05"),
    "cosmos": ("name: local_sgd, period: 4", "name: cosmos, rank: 2, ns_dtype: float32"),
    "muon": (f"name: thin_link, period: 4, {EXACT}", "name: muon, ns_dtype: float32"),
    "soap": ("name: local_sgd, period: 4", "name: soap"),
    "recalibrate": ("name: local_sgd, period: 4, buffers: recalibrate", "name: sgd, lr: 0.05"),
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


def batch_of(step, rank):
    generator = torch.Generator().manual_seed(1000 * step + rank)
    return torch.randn(8, 16, generator=generator), torch.randn(8, 4, generator=generator)


def trained(folder, settings, inner, *overrides):
    """Runs a script with batches of its own. Returns the state of its module at the end, and the entries that it has held."""
    strategy, optimizer = settings
    more = (f"optimizer={{{optimizer}}}", f"training.steps={STEPS}", "training.clip_norm=0.5", *overrides)
    run = run_in_groups(folder, *more, strategy=strategy, inner=inner)
    torch.manual_seed(run.rank)  # all begin with the first one's weights
    model, optimizer = run.prepare(Blocks(9))
    held = sum(shard_of(each).numel() for each in model.parameters())
    while not run.should_stop:
        value = loss(model, *batch_of(run.step, run.rank))
        value.backward()
        optimizer.step()
        optimizer.zero_grad()
        run.record(value)
    module = run.finish(iter([batch_of(0, run.rank)[0]]))
    assert type(module) is Blocks
    assert not any(map(is_sharded, module.parameters()))
    return torch.cat([value.flatten().float() for value in module.state_dict().values()]), held


def three_ways(folder, name):
    settings = RUNS[name]
    whole, sharded = (trained(folder / inner, settings, inner) for inner in ("ddp", "fsdp"))
    trained(folder / "halves", settings, "fsdp", f"training.stop_after={STOP}")
    return whole, sharded, trained(folder / "halves", settings, "fsdp", "training.resume=auto")[0]


@pytest.mark.parametrize("name", ["co2, adamw", *(pytest.param(each, marks=slow) for each in list(RUNS)[1:])])
def test_members_keep_shards_and_train_as_if_they_had_it_all(launched, tmp_path, name):
    everybody = launched(4, three_ways, tmp_path, name)
    (expected, _), (result, _), _ = everybody[0]
    assert (expected - result).norm() / expected.norm() < (1e-2 if name == "soap" else 1e-5)  # eigenvectors amplify rounding
    for (_, all_entries), (own, held), resumed in everybody:
        assert torch.equal(resumed, own)
        assert 0.4 < held / all_entries < 0.65  # rows are odd in number, and what is frozen is whole


def stopped_and_not(folder, strategy):
    settings = (f"name: diloco, period: 2, {strategy}", "name: sgd, lr: 0.05")
    trained(folder / "halves", settings, "fsdp", f"training.stop_after={STOP}")
    return [trained(folder / name, settings, "fsdp", "training.resume=auto")[0] for name in ("halves", "straight")]


@slow
@pytest.mark.parametrize("size", [2, 4])
@pytest.mark.parametrize(
    "strategy", ["compressor: {name: power_sgd, rank: 1}", "compressor: {name: low_bit}, reducer: two_phase"]
)
def test_groups_may_use_what_no_leader_could_relay(launched, tmp_path, strategy, size):
    for resumed, straight in launched(size, stopped_and_not, tmp_path, strategy):
        assert straight.isfinite().all()
        assert torch.equal(resumed, straight)


class Count:
    """A state that differs between processes, as that of a script's own sampler does."""

    value = 0

    def state_dict(self):
        return {"value": self.value}

    def load_state_dict(self, state):
        self.value = state["value"]


def with_a_loader(folder):
    seen = []
    for more in ("training.stop_after=1", "training.resume=auto"):
        run, count = run_in_groups(folder, "training.steps=2", more, strategy="name: local_sgd, period: 2"), Count()
        model, optimizer = run.prepare(nn.Linear(1, 2))
        run.keep(count=count)
        sampler = DistributedSampler(range(8), run.world_size, run.rank, shuffle=False)
        for batch in run.shard(DataLoader(range(8), sampler=sampler)):
            seen += batch.tolist()
            count.value += run.rank
            model(batch.float()).sum().backward()
            optimizer.step()
            run.record(0.0)
        run.finish()
    return seen, count.value, run.part


def test_a_script_counts_each_process_as_a_worker_with_data_and_states_of_its_own(launched, tmp_path):
    assert launched(4, with_a_loader, tmp_path) == [([rank, 4 + rank], 2 * rank, (rank, 4)) for rank in range(4)]


def validated_in_parts(folder):
    run = run_in_groups(folder)
    run.prepare(nn.Linear(1, 2))
    return run.validated(float(run.rank), samples=1 + run.rank)


def test_the_validation_of_every_process_counts(launched, tmp_path):
    assert launched(4, validated_in_parts, tmp_path) == [pytest.approx((2 + 6 + 12) / 10)] * 4


def refusal_of(folder, mistake):
    rank = int(os.environ["RANK"])
    settings = {"passes": f"training.gradient_accumulation={1 + rank}", "stream": "training.batch_size=3"}
    with pytest.raises(UserError) as refused:  # noqa: PT012
        run = run_in_groups(folder, settings.get(mistake, "training.batch_size=4"))
        run.prepare(nn.Linear(1, 2))
        next(run.shard(iter(range(9)) if mistake == "stream" else range(8 + rank)))
    return str(refused.value)


@needs_torch("2.13", "an FSDP2 that disttrain shards by")
@pytest.mark.parametrize(
    ("mistake", "words"),
    [("passes", "shard one model need the same"), ("stream", "must be a multiple of 2"), ("lengths", "the same in all")],
)
def test_members_that_would_not_share_each_pass_are_refused(launched, tmp_path, mistake, words):
    assert all(words in each for each in launched(2, refusal_of, tmp_path, mistake))


def under_autocast(folder, gather):
    """Losses, and the bytes of a step, if the blocks' parameters are gathered by this class, between two hosts."""
    torch.manual_seed(0)
    with patch.dict(os.environ, LOCAL_RANK="0", LOCAL_WORLD_SIZE="1", GLOO_SOCKET_IFNAME="lo"):
        run = run_in_groups(
            folder / gather, "optimizer={name: adamw, lr: 0.01}", strategy="name: local_sgd, period: 9", bf16=True
        )
    with patch.object(counting, "_Rounded", getattr(counting, gather)):
        model, optimizer = run.prepare(Gpt(Sizes(16, 2, 2, 20, 8), bias=True, dropout=0.0))
    losses, counted = [], []
    for _ in range(5):
        with torch.autocast("cpu"):
            cross_entropy = F.cross_entropy(model(torch.arange(16).view(2, 8)).flatten(0, 1), torch.arange(1, 17))
        cross_entropy.backward()
        optimizer.step()
        optimizer.zero_grad()
        losses.append(cross_entropy.item())
        counted.append(run.world.traffic.wire_bytes)
    return losses, counted[-1] - counted[-2], {p.dtype for p in run.finish().parameters()}


def test_under_autocast_blocks_are_gathered_in_half_the_bytes(launched, tmp_path):
    (losses, sent, dtypes), (expected, sent_whole, _) = (
        launched(2, under_autocast, tmp_path, each)[0] for each in ("_Rounded", "_Counted")
    )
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


def extra_memory(folder):
    """The most memory besides the module, as a share of the module's: until it is sharded, and until it is prepared."""

    def most_bytes():
        return 1024 * int(Path("/proc/self/status").read_text().split("VmHWM:")[1].split()[0])

    run, module = run_in_groups(folder), Deep()
    size = sum(p.nbytes for p in module.parameters())
    Path("/proc/self/clear_refs").write_text("5")  # forgets the maximum so far
    before = most_bytes()
    peaks, collect = [], Holders.collect

    def note_and_collect(*arguments):  # the strategy's first copy of the shards
        peaks.append(most_bytes())
        return collect(*arguments)

    with patch.object(Holders, "collect", note_and_collect):
        run.prepare(module)
    return [(peak - before) / size for peak in (peaks[0], most_bytes())]


@pytest.mark.skipif(sys.platform != "linux", reason="reads /proc")
@pytest.mark.new_processes  # An earlier run may have told the allocator to keep freed memory.
@pytest.mark.timed  # Beside other tests, the first process's peak has been higher by half of the module.
def test_blocks_are_sharded_one_after_another(launched, tmp_path):
    for sharded, prepared in launched(2, extra_memory, tmp_path):
        assert sharded < 0.3
        assert prepared < 1.4  # the owners' whole parameters and the anchor need half each, beside the shards and a message


def test_blocks_are_what_module_lists_hold():
    module = Blocks(8)
    assert blocks_of(module) == list(module.blocks)
    tied = nn.Linear(8, 8)
    tied.weight = module.twice.weight
    module.extra = nn.ModuleList([nn.ModuleList([nn.Linear(8, 8)]), nn.Tanh(), tied])
    assert blocks_of(module) == list(module.blocks)  # what is not called, has nothing to train, or shares a parameter


@slow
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


@slow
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


@pytest.mark.parametrize(
    ("setting", "message"),
    [
        ("optimizer={name: muon, sharding: float32}", "remove optimizer.sharding"),
        ("training.precision=fp16", "cannot scale the loss"),
        ("launch.emulated_step_time=0.1", "runs no model that strategy.inner=fsdp could divide"),
    ],
)
def test_optimizers_and_compute_that_need_whole_parameters(tmp_path, setting, message):
    with pytest.raises(ConfigError, match=message):
        load_config(write_config(tmp_path), ["strategy={name: diloco, group_size: 2, inner: fsdp}", setting])


def test_the_processes_must_fill_their_groups(tmp_path):
    config = load_config(write_config(tmp_path), ["strategy={name: diloco, group_size: 2, inner: fsdp}"]).config
    assert config.workers_of(6) == 3
    with pytest.raises(UserError, match="group_size"):
        config.workers_of(3)


def with_an_optimizer(folder):
    module = nn.Linear(2, 2)
    with pytest.raises(UserError) as refused:
        run_in_groups(folder).prepare(module, torch.optim.SGD(module.parameters(), 0.1))
    return str(refused.value)


def test_an_optimizer_that_holds_the_whole_parameters_is_refused(launched, tmp_path):
    assert "the SGD that prepare() was given holds the old ones" in launched(2, with_an_optimizer, tmp_path)[0]


def test_attach_says_that_it_cannot_shard():
    module = nn.Linear(2, 2)
    with pytest.raises(UserError, match="call fully_shard with a row for each group in its mesh"):
        disttrain.attach(module, torch.optim.SGD(module.parameters()), "diloco", group_size=2, inner="fsdp")
