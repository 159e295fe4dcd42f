"""``optimizer.sharding`` on imitated hosts, through every door: it resumes, or it is refused."""

import json
import os
import shutil
from functools import partialmethod
from unittest.mock import patch

import pytest
import torch
import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader

import disttrain
from disttrain.core.errors import UserError
from disttrain.optim import COSMOSConfig, MatrixOptimizer, MuonConfig, host_sharding
from disttrain.worlds import TorchWorld
from tests.fake_nccl import gpus_with_nccl
from tests.integrations.hosts import digest, quiet, rank, said
from tests.integrations.sharded_trainers import let_accelerate_shard_on_cpus
from tests.integrations.sites import line as line, network
from tests.integrations.trainers import trainer
from tests.swaps import swap_to
from tests.training.host_runs import ECONTROL, EQUAL, RESUME, STOP, config as config, console, distance, in_turn, succeed

slow = pytest.mark.slow
COSMOS, DIVIDED, IN_16_BITS = (
    (*swap_to("cosmos", rank=4, ns_dtype="float32", sharding=sharding), "model.layers=1", *EQUAL)
    for sharding in ("null", "float32", "bfloat16")
)
ROUNDING = 1e-5


def summary(folder):
    return json.loads((folder / "summary.json").read_text())


# --- by config -------------------------------------------------------------------------------------------------------------


def in_own_folders(config, folder, runs, hosts):
    """Each host has a folder that the others do not see."""
    host = [number for number, size in enumerate(hosts) for _ in range(size)][rank()]
    return in_turn(config, folder / f"host{host}", runs, hosts)


def as_version_0_3(*arguments):
    with patch.object(MatrixOptimizer, "shard", partialmethod(MatrixOptimizer.shard, across_hosts=True)):
        return in_own_folders(*arguments)


@slow
@pytest.mark.parametrize("hosts", [(2, 2), (2, 1)], ids=str)
def test_hosts_send_no_more_and_resume_bitwise(launched, config, tmp_path, hosts):
    settings = (*IN_16_BITS, ECONTROL)
    runs = [("straight", *settings), ("halves", *settings, STOP), ("halves", *settings, RESUME), ("plain", *COSMOS, ECONTROL)]
    succeed(launched(sum(hosts), in_turn, config, tmp_path, runs, hosts))
    assert distance(tmp_path / "straight", tmp_path / "halves") == 0
    assert summary(tmp_path / "straight")["host_bytes"] == pytest.approx(summary(tmp_path / "plain")["host_bytes"], rel=0.05)
    assert "divided among 2 workers of this host" in console(tmp_path / "straight")
    assert "sharding" not in console(tmp_path / "plain").replace(str(tmp_path), "")


@slow
def test_hosts_with_folders_of_their_own_resume_with_other_sizes_and_without_the_setting(launched, config, tmp_path):
    runs = [("straight", *DIVIDED), *((name, *DIVIDED, STOP) for name in ("unset", "resized"))]
    succeed(launched(4, in_own_folders, config, tmp_path, runs, (2, 2)))
    succeed(launched(4, in_own_folders, config, tmp_path, [("unset", *COSMOS, RESUME), ("resized", *DIVIDED, RESUME)], (3, 1)))
    for name in ("unset", "resized"):
        assert distance(tmp_path / "host0/straight", tmp_path / "host0" / name) < ROUNDING


@slow
def test_a_checkpoint_whose_owners_were_on_all_hosts_resumes_without_a_common_folder(launched, config, tmp_path):
    runs = [("straight", *DIVIDED), *((name, *DIVIDED, STOP) for name in ("halves", "unset", "lost"))]
    succeed(launched(4, as_version_0_3, config, tmp_path, runs, (2, 2)))
    shutil.rmtree(tmp_path / "host1/lost")
    shutil.copytree(tmp_path / "host0/lost", tmp_path / "host1/lost")
    runs = [("halves", *DIVIDED, RESUME), ("unset", *COSMOS, RESUME), ("lost", *DIVIDED, RESUME)]
    outcomes = launched(4, in_own_folders, config, tmp_path, runs, (2, 2))
    assert [[each.code for each in process] for process in outcomes] == [[0, 0, 2]] * 4
    for name in ("halves", "unset"):
        assert distance(tmp_path / "host0/straight", tmp_path / "host0" / name) < ROUNDING


def on_gpus(config, folder, runs, hosts):
    """The small model counts as a large one."""
    with gpus_with_nccl() as gpu, patch.multiple(host_sharding, LEAST_SAVED_COST=1, LEAST_COST_PER_ENTRY=1):
        succeed([in_turn(config, folder, runs, hosts)])
    return [(each.ranks, each.thread) for each in gpu.messages if "bfloat16" in "".join(each.tensors)]


@slow
def test_gpus_gather_by_nccl_inside_their_host_and_are_told_once_when_it_would_pay(launched, config, tmp_path):
    short = ("training.steps=3", "training.validate_every=0", "checkpoint.every=0")
    common = (*short, "training.precision=fp32", "launch.device=cuda")
    late = "strategy={name: compressed, delay: 1, delay_after: 1}"  # the fake GPU has no DDP
    runs = [("divided", *IN_16_BITS, late), ("plain", *COSMOS, late), ("apart", *COSMOS, "strategy={name: local}")]
    runs = [(*each, *common) for each in runs]
    messages = launched(4, on_gpus, config, tmp_path, runs[:1], (2, 2))
    assert [set(each) for each in messages] == [{(ranks, "MainThread")} for ranks in [(0, 1)] * 2 + [(2, 3)] * 2]
    launched(2, on_gpus, config, tmp_path, runs[1:], (2,))
    assert [console(tmp_path / name).count("optimizer.sharding=bfloat16 divides") for name, *_ in runs] == [0, 1, 0]


def with_run(folder):
    on_hosts((2,))
    (folder / f"{rank()}.yaml").write_text("training: {steps: 2, batch_size: 4}")
    run, module = disttrain.Run.from_config(folder / f"{rank()}.yaml", [f"run.directory={folder / 'run'}"]), network()
    model, optimizer = run.prepare(module, MuonConfig(sharding="bfloat16").build(module))
    for x in run.shard(torch.ones(8, 16)):
        loss = model(x).square().mean()
        loss.backward()
        optimizer.step()
        run.record(loss)
    run.finish()
    return digest(module), [bool(optimizer.state[each]) for each in optimizer.param_groups[0]["params"]]


@slow
def test_run_follows_the_setting_of_an_optimizer_that_the_script_has_built(launched, tmp_path):
    (first, owns), (second, others) = launched(2, with_run, tmp_path)
    assert first == second
    assert owns == [not each for each in others]


# --- attach ----------------------------------------------------------------------------------------------------------------


def on_hosts(hosts):
    quiet()
    place, size = [(place, size) for size in hosts for place in range(size)][rank()]
    os.environ |= {"LOCAL_RANK": str(place), "LOCAL_WORLD_SIZE": str(size), "GLOO_SOCKET_IFNAME": "lo"}
    return rank() - place


def trainers_in_turn(folder, hosts, has_own_folders):
    """Trains, resumes with the setting and without it, and resumes again in a trainer whose optimizer is divided already."""
    folder /= str(on_hosts(hosts) * has_own_folders)
    checkpoint, weights = str(folder / "checkpoint-5"), []
    for sharding, starts in (("float32", [None]), (None, [checkpoint]), ("float32", [checkpoint, checkpoint])):
        each = trainer(folder, save_strategy="steps" if starts == [None] else "no")
        disttrain.attach(each, COSMOSConfig(rank=4, ns_dtype="float32", sharding=sharding), "econtrol")
        for start in starts:
            each.train(resume_from_checkpoint=start)
            weights.append(torch.cat([parameter.detach().flatten() for parameter in each.model.parameters()]))
    return weights, sum(map(bool, each.optimizer.state.values())), len(each.optimizer.state)


@slow
@pytest.mark.parametrize(("hosts", "has_own_folders"), [((2, 2), False), ((2, 2), True), ((2,), False)], ids=str)
def test_the_first_workers_checkpoint_of_a_trainer_resumes_whole(launched, tmp_path, hosts, has_own_folders):
    results = launched(sum(hosts), trainers_in_turn, tmp_path, hosts, has_own_folders)
    expected = results[0][0][0]
    for (straight, unset, resumed, again), num_kept, num_parameters in results:
        assert num_kept < num_parameters
        assert all(torch.equal(each, expected) for each in (straight, resumed, again))
        assert torch.allclose(unset, expected, atol=1e-5)
    saved = torch.load(tmp_path / "0/checkpoint-5/optimizer.pt")["state"]
    assert [int(state["step"]) for state in saved.values()] == [5] * num_parameters


def advised(folder):
    """The CPU counts as a GPU, and the small model as a large one."""
    on_hosts((2,))
    words, counts = said(), []
    with (
        patch.object(MatrixOptimizer, "_device", torch.device("cuda")),
        patch.multiple(host_sharding, LEAST_SAVED_COST=1, LEAST_COST_PER_ENTRY=1),
    ):
        for strategy, sharding in (("co2", None), ("ddp", "bfloat16"), ("ddp", None)):
            each = trainer(folder, steps=2, save_strategy="no")
            disttrain.attach(each, MuonConfig(ns_dtype="float32", sharding=sharding), strategy)
            each.train()
            counts.append(words().count("optimizer.sharding=bfloat16 divides"))
    return counts


@slow
def test_a_trainer_says_once_in_a_host_when_the_setting_would_pay(launched, tmp_path):
    assert launched(2, advised, tmp_path) == [[0, 0, 1], [0, 0, 0]]


def refusal(act):
    with pytest.raises(UserError) as error:
        act()
    return str(error.value)


def refused_trainers(folder):
    on_hosts((2,))
    let_accelerate_shard_on_cpus()
    cases = {
        "apart": ("co2", "bfloat16", {}),
        "differs": ("ddp", "bfloat16" if rank() else None, {}),
        "signal": ("ddp", "bfloat16", {"enable_jit_checkpoint": True}),
        "fsdp": ("ddp", "bfloat16", {"fsdp": True}),
    }
    found = {}
    for name, (strategy, sharding, settings) in cases.items():
        each = trainer(folder / name, **settings)
        disttrain.attach(each, MuonConfig(sharding=sharding), strategy)
        found[name] = refusal(each.train)
    return found


@slow
def test_a_trainer_refuses_the_setting_where_it_cannot_follow_it(launched, tmp_path):
    for found in launched(2, refused_trainers, tmp_path):
        assert "for strategies whose workers stay equal" in found["apart"]
        assert "optimizer.sharding" in found["differs"]
        assert "enable_jit_checkpoint" in found["signal"]
        assert found["fsdp"] == "FSDP divides the optimizer's work too: remove sharding from the MuonConfig"


def test_a_loop_of_ones_own_refuses_the_setting(line):
    model = network()
    optimizer = MuonConfig(sharding="bfloat16").build(model)
    assert "only a part of the optimizer's state: remove sharding" in refusal(lambda: disttrain.attach(model, optimizer))
    assert "they come and go" in refusal(lambda: disttrain.attach(model, optimizer, "co2", join=line, steps=8))


@slow
def test_lightning_refuses_the_setting(tmp_path):
    import lightning

    class Model(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.net = network()

        def training_step(self, *_):
            return self.net(torch.ones(16)).sum()

        def configure_optimizers(self):
            return MuonConfig(sharding="bfloat16").build(self)

    each = lightning.Trainer(accelerator="cpu", max_steps=1, logger=False, default_root_dir=tmp_path)
    disttrain.attach(each)
    assert "only a part of the optimizer's state" in refusal(lambda: each.fit(Model(), DataLoader(range(4))))


def divided_by_the_script():
    on_hosts((1, 1))
    dist.init_process_group("gloo")
    words, model = said(), network()
    optimizer = MuonConfig().build(model)
    optimizer.shard(TorchWorld())
    disttrain.attach(DistributedDataParallel(model), optimizer, "ddp").finish()
    return words(), refusal(lambda: disttrain.attach(model, optimizer, "local_sgd"))


@slow
def test_a_script_that_divides_the_matrices_itself_is_told_what_follows(launched):
    for words, refused in launched(2, divided_by_the_script):
        assert "save it on every worker" in words
        assert "over several hosts" in words
        assert "under this strategy they train apart: leave out shard()" in refused
