"""``disttrain attach`` says early if it changes nothing, serves a DDP that was saved whole, and leaves other groups alone."""

import copy
import io
import os
import time
import zipfile
from contextlib import nullcontext
from datetime import timedelta
from pathlib import Path
from unittest.mock import patch

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.distributed import fsdp
from torch.nn.parallel import DistributedDataParallel

import disttrain
from disttrain.core.errors import UserError
from disttrain.programs.unedited import presence
from disttrain.programs.unedited.averaging import STEPS_TO_NOTICE
from disttrain.programs.unedited.presence import is_the_launchers_group
from disttrain.worlds.process import rendezvous
from tests.programs.unedited.attached import under_attach

pytestmark = pytest.mark.new_processes


def network():
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(64, 64), nn.Linear(64, 64))


def train(called, optimizer, steps, context=nullcontext):
    for step in range(steps):
        inputs = torch.randn(4, 64, generator=torch.Generator().manual_seed(10 * step + int(os.environ["RANK"])))
        with context():
            called(inputs).square().mean().backward()
        optimizer.step()
        optimizer.zero_grad()


def loop(habit):
    """Returns the messages after the first steps, and all of them."""
    with under_attach() as said:
        if habit != "one process":
            dist.init_process_group("gloo")
        model = network() if habit in ("one process", "no DDP") else DistributedDataParallel(network())
        if habit == "sharded, but never called":
            model = nn.Sequential(network(), fsdp.fully_shard(network()))
        if habit == "beside a served model":
            other = DistributedDataParallel(network())
            train(other, torch.optim.SGD(other.parameters(), 0.1), 1)
        optimizer = torch.optim.SGD(model.parameters(), 0.1)
        called = model.module if habit in ("its module", "beside a served model") else model
        called = model[0] if habit == "sharded, but never called" else called
        train(called, optimizer, STEPS_TO_NOTICE, model.no_sync if habit == "no_sync" else nullcontext)
        early = str(said)
        train(called, optimizer, STEPS_TO_NOTICE, model.no_sync if habit == "no_sync" else nullcontext)
    return early, str(said)


@pytest.mark.parametrize(
    ("habit", "cause"),
    [
        ("its module", "trains it without calling what they have returned"),
        ("beside a served model", "trains it without calling what they have returned"),
        ("sharded, but never called", "trains it without calling what they have returned"),
        ("no_sync", "turns torch's own exchange off in every pass"),
        ("no DDP", "has no model in torch's DDP or FSDP2"),
        ("one process", "trains in one process"),
    ],
)
def test_steps_whose_gradients_pass_no_strategy_are_told_early_and_once(launched, habit, cause):
    early, everything = launched(1 if habit == "one process" else 2, loop, habit)[0]
    assert "warning: SGD makes its step 5, and none of its gradients has passed the strategy" in early
    assert cause in early
    assert everything.count("makes its step") == 1


def sound_loops():
    with under_attach() as said:
        dist.init_process_group("gloo")
        model = DistributedDataParallel(network())
        masters = [each.detach().clone() for each in model.parameters()]
        temperature = torch.optim.SGD([torch.ones(1, requires_grad=True)], 0.1)
        optimizer = torch.optim.SGD(masters, 0.1)
        optimizer.step()  # as torch's distributed checkpoints do, to make its state
        for _ in range(2 * STEPS_TO_NOTICE):
            train(model, optimizer, 1)
            model.zero_grad()
            temperature.step()
    return str(said)


def test_master_weights_and_a_small_optimizer_beside_the_model_raise_no_alarm(launched):
    said = launched(2, sound_loops)[0]
    assert "warning" not in said
    assert "less than torch DDP's" in said


def has_no_step_left():
    with under_attach("strategy.name=quantized") as said:
        dist.init_process_group("gloo")
        DistributedDataParallel(network())
    return str(said)


def test_a_program_without_steps_is_told_so_at_its_end(launched):
    assert "so disttrain has changed nothing. The program may have had no step left" in launched(2, has_no_step_left)[0]


def with_another_strategy_on_one_host(wrap):
    with under_attach("strategy.name=" + ["quantized", "ddp"][int(os.environ["RANK"])], host_size=1):
        dist.init_process_group("gloo")
        with pytest.raises(UserError) as refusal:
            DistributedDataParallel(network()) if wrap == "DDP" else fsdp.fully_shard(network())
        dist.barrier()
    return str(refusal.value)


@pytest.mark.parametrize("wrap", ["DDP", "FSDP2"])
def test_a_host_that_keeps_torchs_exchange_is_named_and_not_waited_for(launched, wrap):
    first, second = launched(2, with_another_strategy_on_one_host, wrap, timeout=60)
    assert "process 1 of this program runs with strategy.name=ddp, and this one with strategy.name=quantized" in first
    assert "process 0 of this program runs with strategy.name=quantized, and this one with strategy.name=ddp" in second


def pickled(model):
    file = io.BytesIO()
    torch.save(model, file)
    with zipfile.ZipFile(file) as archive:
        assert b"disttrain" not in archive.read("archive/data.pkl")
    file.seek(0)
    return file


def saved_whole_and_loaded():
    with under_attach() as said:
        dist.init_process_group("gloo")
        model = DistributedDataParallel(network())
        train(model, torch.optim.SGD(model.parameters(), 0.1), 3)
        if dist.get_rank() == 0:  # an average that one worker evaluates must not wait for the others
            copy.deepcopy(model)(torch.ones(1, 64))
            copy.deepcopy(model).requires_grad_(False)(torch.ones(1, 64))
        loaded = torch.load(pickled(model), weights_only=False)
        for each in (model, loaded):
            train(each, torch.optim.SGD(each.parameters(), 0.1), STEPS_TO_NOTICE)
        pickled(loaded)
        torch.testing.assert_close(loaded.state_dict(), model.state_dict(), rtol=0, atol=0)
    return str(said)


def test_a_ddp_that_was_saved_whole_trains_on_with_the_strategy_and_its_file_names_nothing_of_ours(launched):
    said = launched(2, saved_whole_and_loaded)[0]
    assert said.count("averages the model's gradients") == 2
    assert "warning" not in said


def saved_whole_under_a_driver(world):
    """A Trainer under the command has such a driver."""
    model = DistributedDataParallel(network())
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    disttrain.attach(model, optimizer, "quantized")
    model(torch.ones(4, 64)).sum().backward()
    optimizer.step()
    with under_attach(), torch.no_grad():
        assert torch.load(pickled(model), weights_only=False)(torch.ones(4, 64)).shape == (4, 64)


def test_a_trainers_ddp_that_is_saved_whole_names_nothing_of_ours_either(workers):
    workers(2, saved_whole_under_a_driver)


def groups_of_its_own():
    with under_attach(host_size=1) as said:
        dist.init_process_group("gloo")
        rank = dist.get_rank()
        dist.barrier()
        dist.destroy_process_group()
        if rank == 0:
            dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)
            model = DistributedDataParallel(network())
            train(model, torch.optim.SGD(model.parameters(), 0.1), STEPS_TO_NOTICE)
    return str(said)


def test_one_worker_may_make_a_group_of_its_own(launched):
    assert launched(2, groups_of_its_own, timeout=60)[0] == "one process: it has no strategy"


def late_for_sharding(folder):
    """As under ``mp.spawn``, srun or Fabric, the program knows its rank without torchrun's variable."""
    rank = int(os.environ.pop("RANK"))
    with under_attach("strategy.name=ddp") as said, patch.object(presence, "SECONDS_BEFORE_MEETING", 1.0):
        dist.init_process_group("gloo", f"file://{folder}/meet", rank=rank, world_size=2)
        dist.barrier()
        time.sleep(3 * rank)  # it loads the checkpoint
        model = fsdp.fully_shard(network())
        model(torch.ones(1, 64)).sum().backward()
    return str(said)


def test_a_late_process_is_not_taken_for_one_without_disttrain_in_a_group_of_the_programs_own(launched, tmp_path):
    assert "keeps FSDP's own exchange" in launched(2, late_for_sharding, tmp_path, timeout=60)[0]


def with_a_fake_group():
    from torch.testing._internal.distributed.fake_pg import FakeStore

    with under_attach():
        dist.init_process_group("fake", store=FakeStore(), rank=0, world_size=8)
        return dist.get_world_size()


def test_a_tool_may_estimate_its_memory_in_a_fake_group(launched):
    assert launched(1, with_a_fake_group) == [8]


def first_of_two_hosts(seconds):
    os.environ["WORLD_SIZE"] = "2"  # the other host never comes
    timeout = None if seconds is None else timedelta(seconds=seconds)
    with under_attach(host_size=1), patch.object(rendezvous, "MEETING", timedelta(seconds=2)):
        start = time.monotonic()
        with pytest.raises(RuntimeError, match="for worker 1 to start"):
            dist.init_process_group("gloo", timeout=timeout)
    return time.monotonic() - start


@pytest.mark.parametrize(("seconds", "least"), [(4, 4), (0.5, 2), (None, 2)])
def test_the_hosts_wait_for_each_other_at_least_as_long_as_the_program_allows(launched, seconds, least):
    assert launched(1, first_of_two_hosts, seconds, timeout=60)[0] >= least


def without_the_right_to_a_receipt():
    """A job's script may start the training as another user."""
    with under_attach() as said, patch.object(Path, "touch", side_effect=PermissionError):
        dist.init_process_group("gloo")
        model = DistributedDataParallel(network())
        train(model, torch.optim.SGD(model.parameters(), 0.1), 1)
    return str(said)


def test_a_process_that_cannot_write_into_the_commands_folder_trains_on(launched):
    assert "less than torch DDP's" in launched(2, without_the_right_to_a_receipt)[0]


@pytest.mark.parametrize(
    ("args", "kwargs", "expected"),
    [
        (["gloo"], {}, True),
        (["nccl", "env://"], {"rank": 1, "world_size": 4}, True),
        (["nccl", "tcp://first:1234", None, 4, 1], {}, True),
        ([], {"init_method": "file:///meet?rank=1&world_size=4"}, True),
        ([], {"init_method": "file:///meet?rank=0&world_size=1"}, False),
        (["gloo", "tcp://first:1234", None, 2, 1], {}, False),
        (["gloo"], {"rank": 3, "world_size": 4}, False),
        (["gloo"], {"store": object(), "rank": 1, "world_size": 4}, False),
    ],
)
def test_only_the_group_of_all_launched_processes_is_the_launchers(monkeypatch, args, kwargs, expected):
    monkeypatch.setenv("RANK", "1")
    monkeypatch.setenv("WORLD_SIZE", "4")
    assert is_the_launchers_group(dist.init_process_group, args, kwargs) == expected
    monkeypatch.setenv("WORLD_SIZE", "1")
    assert not is_the_launchers_group(dist.init_process_group, args, kwargs)
