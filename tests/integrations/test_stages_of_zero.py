"""The manual's table for those who come from FSDP1. Its cells are read from the page, and run on two hosts."""

import os
import re
from pathlib import Path
from typing import NamedTuple

import pytest
import torch
import torch.distributed as dist
import yaml
from torch.nn.parallel import DistributedDataParallel
from torch.optim.optimizer import register_optimizer_step_post_hook

import disttrain
from disttrain.core.dtensors import is_sharded, shard_of
from disttrain.integrations.unwrapping import SHARDED
from tests.integrations.hosts import llama, quiet, rank, tokens
from tests.integrations.sharded_trainers import digest, let_accelerate_shard_on_cpus
from tests.integrations.trainers import trainer

HOSTS = PER_HOST = STEPS = 2
PARTS = {"nobody": 1, "a host's processes": PER_HOST, "all processes": HOSTS * PER_HOST}
pytestmark = pytest.mark.new_processes
pytest.importorskip("transformers")  # the workers are then forked from a server that has imported it


class Row(NamedTuple):
    name: str
    divided_among: str
    gathered_again: str
    loop: str
    accelerate: str
    trainer: str


def section():
    """Returns the section to which the refusal leads."""
    page, anchor = re.search(r"(docs/\w+\.md)#([\w-]+)", SHARDED).groups()
    sections = (Path(__file__).parents[2] / page).read_text().split("\n## ")
    (found,) = [each for each in sections if each.partition("\n")[0].lower().replace(" ", "-") == anchor]
    return found


def code_in(text):
    return re.findall(r"`([^`]+)`", text)


def item_with(words):
    (found,) = [each for each in section().split("\n- ") if words in each]
    return found


ROWS = [Row(*line.strip("| ").split(" | ")) for line in section().splitlines() if line.startswith("|")][2:]


def test_the_table_has_every_strategy_of_fsdp1():
    from torch.distributed.fsdp import ShardingStrategy

    assert sorted(name for row in ROWS for name in code_in(row.name)) == sorted(ShardingStrategy.__members__)


# --- the three ways to train, each with a row's cell -------------------------------------------------------------------------


def in_a_loop(model, row, folder):
    from torch.distributed.device_mesh import init_device_mesh
    from torch.distributed.fsdp import fully_shard

    dist.init_process_group("gloo")
    if cell := code_in(row.loop):
        mesh = init_device_mesh("cpu", (HOSTS, PER_HOST), mesh_dim_names=("site", "shard"))
        settings = eval(f"dict({cell[0]})", {"mesh": mesh})
        for part in (*model.model.layers, model):
            fully_shard(part, **settings)
    else:
        model = DistributedDataParallel(model)
    train(model, torch.optim.AdamW(model.parameters()), "quantized", torch.Tensor.backward)


def with_accelerate(model, row, folder):
    from accelerate import Accelerator

    os.environ |= variables_of_accelerate_launch(accelerates_config(row), folder / f"accelerate-{rank()}.yaml")
    let_accelerate_shard_on_cpus()
    accelerator = Accelerator()
    model, optimizer = accelerator.prepare(model, torch.optim.AdamW(model.parameters()))
    train(model, optimizer, "quantized", accelerator.backward)


def accelerates_config(row):
    lines = code_in(row.accelerate)
    if "fsdp_" in row.accelerate:
        lines += [each for each in code_in(item_with("Accelerate's config also needs")) if ": " in each]
    text = "\n".join(lines).replace("PER_HOST", str(PER_HOST)).replace("HOSTS", str(HOSTS))
    config = {"compute_environment": "LOCAL_MACHINE", "num_processes": HOSTS * PER_HOST}
    for key, value in yaml.safe_load(text).items():
        name = {"fsdp": "fsdp_config", "parallelism": "parallelism_config"}.get(key.partition("_")[0])
        place = config if name is None else config.setdefault(name, {})
        place[key] = value
    return config


def variables_of_accelerate_launch(config, file):
    """Returns the variables by which ``accelerate launch`` hands a config on. The command itself would need GPUs."""
    from accelerate.commands import launch

    file.write_text(yaml.safe_dump(config))
    options = launch.launch_command_parser().parse_args(["--config_file", str(file), "--main_process_port", "0", "train.py"])
    variables = launch.prepare_multi_gpu_env(launch._validate_launch_command(options)[0])
    return {name: value for name, value in variables.items() if name.startswith(("ACCELERATE_", "FSDP_", "PARALLELISM_"))}


def with_a_trainer(model, row, folder):
    let_accelerate_shard_on_cpus()
    settings = eval(f"dict({code_in(row.trainer)[0]})")
    each = trainer(folder, STEPS, parts={"model": model}, save_strategy="no", **settings)
    disttrain.attach(each, strategy="quantized")
    each.train()


def train(model, optimizer, strategy, backward):
    exchange = disttrain.attach(model, optimizer, strategy)
    for batch in tokens()[rank() :: HOSTS * PER_HOST].split(2)[:STEPS]:
        optimizer.zero_grad()
        backward(model(batch, labels=batch).loss)
        optimizer.step()
    exchange.finish()


# --- what a row promises -----------------------------------------------------------------------------------------------------


def observed(way, row, folder):
    """Trains, and returns what became of a block's matrix, and the digest of the weights."""
    quiet()
    os.environ |= {"LOCAL_RANK": str(rank() % PER_HOST), "LOCAL_WORLD_SIZE": str(PER_HOST), "GROUP_RANK": str(rank() // PER_HOST)}
    model = llama()
    layer = model.model.layers[0].mlp.up_proj
    parts = set()
    is_freed = set()

    def after_step(optimizer, *_):
        tensors = (layer.weight, layer.weight.grad, optimizer.state[layer.weight]["exp_avg"])
        parts.update(each.numel() / shard_of(each).numel() for each in tensors)

    register_optimizer_step_post_hook(after_step)
    # A block whose weights are shards again at the end of forward has to gather them for backward.
    model.lm_head.register_forward_hook(lambda *_: is_freed.add(is_sharded(layer.weight)))
    way(model, row, folder)
    return parts, is_freed, digest(model)


def cases():
    for way in (in_a_loop, with_accelerate, with_a_trainer):
        for row in ROWS:
            if way is with_a_trainer and not code_in(row.trainer):
                continue
            name = code_in(row.name)[0]
            is_cheap = (way, name) in ((in_a_loop, "HYBRID_SHARD"), (with_accelerate, "SHARD_GRAD_OP"))
            yield pytest.param(way, row, id=f"{name}-{way.__name__}", marks=() if is_cheap else pytest.mark.slow)


@pytest.mark.parametrize(("way", "row"), list(cases()))
def test_a_rows_settings_divide_and_gather_as_it_says(launched, tmp_path, way, row):
    parts, is_freed, digests = zip(*launched(HOSTS * PER_HOST, observed, way, row, tmp_path), strict=True)
    assert set.union(*parts) == {PARTS[row.divided_among]}
    assert set.union(*is_freed) == {row.gathered_again == "yes"}
    assert len(set(digests)) == 1
    assert digests[0] != digest(llama())
