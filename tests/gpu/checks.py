"""The doctor's checks for every method in every layout, and the same checks with planted faults."""

import json
import os
from functools import partial
from pathlib import Path
from unittest.mock import patch

import torch
import torch.distributed as dist

from disttrain.cli.selftest import layouts, problem
from disttrain.cli.selftest.checks import CHECKS as OF_THE_DOCTOR, CONFIG, Check, of_the_command
from disttrain.cli.selftest.programs import LR, Program, batch_of, connect
from disttrain.compression import row_column
from disttrain.compression.row_column import on_gpu
from disttrain.core.errors import UserError
from disttrain.launch.worker import work
from disttrain.routes.shard_exchange import weights
from disttrain.worlds.process.shutdown import StopRequest

FAMILIES = {"torch": ("ddp", "full", "hybrid"), "zero": ("zero1", "zero2", "zero3")}


def unedited_trainer(device):
    from transformers import Trainer, TrainingArguments

    from disttrain.cli.selftest.trainer import TinyModel

    options = {"use_cpu": device.type == "cpu", "report_to": "none", "disable_tqdm": True, "save_strategy": "no"}
    arguments = TrainingArguments("trainer", max_steps=32, per_device_train_batch_size=32, learning_rate=1e-2, **options)
    model = TinyModel()
    first = problem.held_out_loss(model.network)
    Trainer(model, arguments, train_dataset=[{"inputs": each} for each in problem.samples(0, 4096)]).train()
    own, last = problem.weights_of(model).to(device), problem.held_out_loss(model.network)
    firsts = own.clone()
    dist.broadcast(firsts, 0)
    assert torch.equal(own, firsts), "the workers end with different weights"
    assert last < 0.3 * first, (first, last)
    return f"loss {last:.3f}, from {first:.3f}"


def config_on_a_shared_gpu(device):
    """A config's workers find out by themselves that they share it."""
    del os.environ["NCCL_HOSTID"]
    file = Path(f"run{os.environ['RANK']}.yaml")
    file.write_text(CONFIG.replace("{name: thin_link, period: 4}", "{name: quantized}").replace("muon, lr: 0.05", "cosmos"))
    with patch.object(dist, "init_process_group", wraps=dist.init_process_group) as connecting:
        outcome = work([str(file), f"launch.device={device.type}", "run.directory=run", "run.name=run"], StopRequest())
    assert not outcome.reason, outcome.reason
    assert ("nccl" in connecting.call_args.args[0]) == (device.type == "cuda")
    return str(json.loads(Path("run/summary.json").read_text())["validation_loss"]) if os.environ["RANK"] == "0" else ""


def _with_a_capturable_adamw(device, captures):
    program, graph = Program(device, torch.float32), None
    optimizer = torch.optim.AdamW(program.module.parameters(), LR, capturable=True, fused=True)
    for step in range(7):
        optimizer.zero_grad(set_to_none=False)
        program.backward(batch_of(step, dist.get_rank(), device))
        if captures and step == 3:
            with torch.cuda.graph(graph := torch.cuda.CUDAGraph()):
                optimizer.step()
        optimizer.step() if graph is None else graph.replay()
    return program.weights()


def captured_step(device):
    connect(device)
    torch.testing.assert_close(_with_a_capturable_adamw(device, True), _with_a_capturable_adamw(device, False))
    return "as without the graph"


def refused_capture(device):
    connect(device)
    try:
        _with_a_capturable_adamw(device, True)
    except UserError as error:
        return str(error)
    raise AssertionError("it was not refused")


CHECKS = {
    f"{method} {family} 2x{per_host}": of_the_command(method, names, per_host)
    for per_host in (2, 1)
    for family, names in FAMILIES.items()
    for method in ("quantized", "cosmos", "econtrol", "ef21", "plain")
}
for per_host in (2, 1):
    on_two_hosts = partial(Check, workers=2 * per_host, hosts=2)
    for name, settings in {"co2": {"period": 2}, "gossip": {}, "econtrol": {"delay": 1, "delay_after": 2}}.items():
        CHECKS[f"{name} by a call 2x{per_host}"] = on_two_hosts(partial(layouts.by_a_call, name, ["ddp", "hybrid"], **settings))
    for name in ("co2", "gossip"):
        CHECKS[f"{name} in a trainer 2x{per_host}"] = on_two_hosts(unedited_trainer, command=(f"strategy.name={name}",))
CHECKS["shared gpu"] = Check(config_on_a_shared_gpu, workers=2)
CHECKS["captured adamw"] = Check(captured_step, 2, 2, ("strategy.name=quantized",), needs_a_gpu=True)
CHECKS["captured cosmos"] = Check(refused_capture, 2, 2, ("optimizer.name=cosmos",), needs_a_gpu=True)
CHECKS |= {name: each for name, each in OF_THE_DOCTOR.items() if each.hosts == 1}  # the others are among those above


# --- planted faults ------------------------------------------------------------------------------------------------------------


def stale_weights():
    """The other host's weights stop arriving."""
    send = weights.Piece.send

    def lossy(piece):
        before = piece.rows.clone() if piece.is_filled else None
        send(piece)
        if before is not None:
            piece.rows.copy_(before)
            piece._has_failed = None

    return patch.object(weights.Piece, "send", lossy)


def scaled_gradients():
    """Hardly any loss would show this under AdamW. It begins after the proof."""
    from disttrain.routes.full_shard.reduce_scatter import ReduceScatter

    call = ReduceScatter.__call__

    def scaled(self, output_tensor, **given):
        call(self, output_tensor, **given)
        output_tensor.mul_(0.75)

    return patch.object(ReduceScatter, "__call__", scaled)


def wrong_kernel():
    from disttrain.compression.row_column import triton_kernels
    from tests.compression.with_triton.faults import with_a_fault

    folder = Path(os.environ["RANK"])
    folder.mkdir()
    return patch.object(row_column, "triton_kernels", with_a_fault(triton_kernels, "(centres + 0.5)", "centres", folder))


def no_kernels():
    return patch.dict(os.environ, {on_gpu.SWITCH: "0"})


def _with(fault, device):
    with fault():
        return layouts.under_the_command("quantized", ["full"], device)


FAULTY = {
    fault.__name__: Check(partial(_with, fault), 2, 2, (), needs_a_gpu=fault in (wrong_kernel, no_kernels))
    for fault in (stale_weights, scaled_gradients, wrong_kernel, no_kernels)
}
