"""Plans for sharded workers, and the line about memory with which a run begins."""

import re

import pytest
import torch
from torch import nn

from disttrain.cli.planning.command import load_config_or_model, plan
from disttrain.cli.planning.memory import estimate_from_outline, outline_of
from disttrain.config import load_config
from disttrain.strategies.base import Strategy
from disttrain.tasks.data.base import TokenTask
from disttrain.training.builtin_loop.footprint import gathered_bytes, memory_line
from tests.cli.planning.plans import CONFIG

LARGE = ("model.width=2048", "model.layers=16", "model.heads=16", "optimizer.name=adamw", "strategy.name=auto")


def test_a_model_fits_on_as_many_devices_as_were_advised_and_not_on_fewer(capsys):
    def said(*settings, workers=2, devices=None):
        plan(load_config_or_model(str(CONFIG), [*LARGE, *settings], "1s"), workers, None, None, "1s", None, "12GB", devices)
        return " ".join(capsys.readouterr().out.split())

    devices = int(re.search(r"training.sharding=fsdp, it fits on (\d+) such", said())[1])
    assert "yes:" in said("training.sharding=fsdp", devices=devices)
    assert "yes:" not in said("training.sharding=fsdp", devices=devices - 1)
    assert "1 worker," in said("training.sharding=fsdp", workers=4)
    assert f"it fits on {devices} such" in said(devices=2), "a host has the same samples with any number of devices"


def blocks():
    return nn.Sequential(nn.Linear(100, 10, bias=False), nn.ModuleList(nn.Linear(100, 100, bias=False) for _ in range(5)))


def test_two_blocks_and_the_rest_are_whole_with_their_gradients():
    assert gathered_bytes(blocks()) == 2 * 4 * 21_000
    assert gathered_bytes(blocks().requires_grad_(False)) == 4 * 21_000


def lines(world):
    from torch.distributed.device_mesh import init_device_mesh
    from torch.distributed.fsdp import fully_shard

    modules = blocks(), fully_shard(blocks(), mesh=init_device_mesh("cpu", (2,)))
    return [memory_line(each, torch.optim.AdamW(each.parameters()), Strategy(), 2) for each in modules]


def test_the_first_lines_divide_only_a_sharded_model(workers):
    whole, sharded = workers(2, lines)[0]
    assert "weights 204.0 kB, gradients 204.0 kB, optimizer 408.0 kB" in whole
    assert "weights 102.0 kB, gradients 102.0 kB, optimizer 204.0 kB" in sharded


@pytest.mark.parametrize(
    ("link", "name", "of_auto"),
    [
        ("100gbit", "ddp_cast", "gradients in every step"),
        ("5mbit", "quantized", "gradients in 4"),
        ("20kbit", "auto", "thin_link"),
    ],
)
def test_sharded_workers_are_never_advised_ddp_and_auto_follows_their_link(capsys, link, name, of_auto):
    settings = ["model.width=32", "strategy.name=auto", "training.sharding=fsdp"]
    plan(load_config_or_model(str(CONFIG), settings, "1s"), 2, link, None, "1s", None, None, 2)
    said = " ".join(capsys.readouterr().out.split())
    assert f"use strategy.name={name} " in said
    assert f"auto would use {of_auto}" in said
    assert " ddp " not in said.replace("as ddp does", "")
    assert all(row in said for row in ("ddp: FSDP over all hosts", "torch's hybrid FSDP, bf16"))


def test_copies_in_16_bits_are_counted_for_one_block_and_not_divided_with_the_samples():
    def on_each_of_eight(layers, precision):
        settings = ["model.name=gpt", "model.width=1024", f"model.layers={layers}", "data.sequence_length=4"]
        config = load_config(CONFIG, [*settings, "training.batch_size=1", f"training.precision={precision}"]).config
        task, gpu = TokenTask(256, 4), torch.device("cuda")
        return estimate_from_outline(config, outline_of(config, lambda: task, gpu), lambda: task, 1, gpu).sharded(8).parts

    for layers in (2, 32):
        parts = on_each_of_eight(layers, "bf16")
        assert parts["16-bit copies"].size == 2 * (12 * 1024**2 + 256 * 1024)
        assert parts["activations"].size < 30e6  # the copies of 32 blocks would have 805 MB
    assert "16-bit copies" not in on_each_of_eight(2, "fp32")


def memory_on_a_device(capsys, strategy):
    settings = [*LARGE[:-1], f"strategy.name={strategy}", "training.sharding=fsdp"]
    plan(load_config_or_model(str(CONFIG), settings, "1s"), 2, "10gbit", None, "1s", None, None, 4)
    output = capsys.readouterr().out
    parameters = int(re.search(r"([\d,]+) parameters", output)[1].replace(",", ""))
    found = re.findall(r"^(weights|strategy) +([\d.]+) ([GM])B", output, re.MULTILINE)
    return {name: float(size) * {"G": 1e9, "M": 1e6}[unit] / parameters for name, size, unit in found}


def test_a_process_that_sends_its_own_shards_keeps_no_copy_of_the_weights(capsys):
    assert memory_on_a_device(capsys, "econtrol") == pytest.approx({"weights": 4 / 4, "strategy": 12 / 4}, rel=0.02)


def test_under_ddp_the_devices_of_all_hosts_share_one_model(capsys):
    assert memory_on_a_device(capsys, "ddp") == pytest.approx({"weights": 4 / 8}, rel=0.02)


@pytest.mark.parametrize("sharding", ["none", "fsdp"])
def test_autos_memory_has_the_state_of_its_rounds_even_where_it_takes_gradients(capsys, sharding):
    def fits(name):
        settings = [*LARGE[:-1], f"strategy.name={name}", f"training.sharding={sharding}"]
        plan(load_config_or_model(str(CONFIG), settings, "1s"), 2, "100gbit", None, "1s", None, "26GB", 1)
        said = " ".join(capsys.readouterr().out.split())
        assert "auto would use gradients" in said
        return "yes:" in said

    assert fits("quantized")
    assert not fits("auto")


def plan_of_a_full_shard(capsys, sharding="full", memory=None, settings=()):
    settings = [*LARGE[:-1], f"training.sharding={sharding}", "strategy.name=quantized", *settings]
    loaded = load_config_or_model(str(CONFIG), settings, "1s")
    plan(loaded, 4, "10gbit", None, "1s", None, memory, 2)
    return capsys.readouterr().out


def gigabytes(text):
    number, unit = text.split()
    return float(number) * {"MB": 1e-3, "GB": 1}[unit]


@pytest.mark.parametrize(
    ("precision", "lr", "weight_bits", "entry_bytes"), [("fp32", 2e-5, 16.5, 4), ("bf16", 2e-5, 1.14, 2), ("bf16", 3e-4, 3.67, 2)]
)
def test_a_full_shard_is_planned_with_its_bits_and_its_copy(capsys, precision, lr, weight_bits, entry_bytes):
    said = plan_of_a_full_shard(capsys, settings=[f"training.precision={precision}", f"optimizer.lr={lr}"])
    assert f"at a rate of {lr:g}" in " ".join(said.split())
    parameters = int(re.search(r"([\d,]+) parameters", said)[1].replace(",", "")) / 1e9
    sent = {name: gigabytes(size) for name, size in re.findall(r"^(\S.*?) +[\d.]+ m?s +\d+% +(\S+ .B)", said, re.MULTILINE)}
    bits = {name: 8 * size / parameters / (3 / 4) for name, size in sent.items()}
    assert bits["quantized"] == pytest.approx(4.2 + weight_bits, rel=0.03)
    assert bits["ddp_cast"] == pytest.approx(16 + weight_bits, rel=0.03)
    assert bits["quantized weight_bits=no_copy"] == pytest.approx(4.2 + 2 * 8 * entry_bytes, rel=0.03)
    assert gigabytes(re.search(r"^copy +(\S+ .B)", said, re.MULTILINE)[1]) == pytest.approx(
        entry_bytes * parameters / 2, rel=0.05
    )
    assert "for each of the 8 devices that share a model" in said
    assert re.search(r"use +strategy.name=quantized\n", said)


def test_hosts_that_cannot_hold_a_model_are_advised_a_full_shard_that_fits(capsys):
    said = " ".join(plan_of_a_full_shard(capsys, "fsdp", memory="10GB").split())
    assert "yes:" not in said
    assert "training.sharding=full divides it among all 8 devices: with strategy.name=quantized, each needs" in said
    assert "yes:" in plan_of_a_full_shard(capsys, memory="10GB")
