"""The checks of ``disttrain doctor --gpu``. Each trains on a device, and compares the result with the CPU's or torch's.

A check returns one line for the report, or raises. It may write into the working folder. If it has several workers, each worker's
process calls the same function.
"""

import json
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from threading import Event
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn

from disttrain.cli.selftest import problem
from disttrain.cli.selftest.coding import check_coding
from disttrain.cli.selftest.layouts import by_a_call, under_the_command
from disttrain.cli.selftest.problem import STEPS, Mismatch, connect, held_out_loss, make_step, network, same_loss
from disttrain.cli.selftest.sharded import check_sharded
from disttrain.driver.attachment import attach as attach_strategy
from disttrain.integrations.attach import attach
from disttrain.launch.worker import work
from disttrain.strategies import strategies
from disttrain.strategies.local_updates.outer_step import THIN, isotropic
from disttrain.worlds import TorchWorld
from disttrain.worlds.process.shutdown import StopRequest
from disttrain.worlds.world import CPU

THIN_LINK: dict[str, Any] = {"link": "1mbit", "step_time": "50ms", "adapts": False}
"""Settings under which ``auto`` chooses rounds, and no measured time decides anything."""
LARGEST_DIFFERENCE = 1e-3
"""The limit for weights that SGD has trained on two devices, and for the results of two sites of one run."""
LARGEST_ROUNDING = 2e-4
"""The limit for the rounding error of one outer step. TF32 would cause twenty times as much."""
TOO_HIGH_A_SCALE = 2.0**26


class Check(NamedTuple):
    run: Callable[[torch.device], str]
    workers: int = 1
    hosts: int = 1
    """The workers form so many imitated hosts. They share the GPUs if there are too few."""
    command: tuple[str, ...] | None = None
    """The settings of the ``disttrain attach`` that starts each worker, if one does."""
    packages: tuple[str, ...] = ()
    needs_a_gpu: bool = False


def of_the_command(method: str, layouts: Sequence[str], per_host: int) -> Check:
    """Returns the check of an unedited program on two hosts. Under the method "plain", it runs without disttrain."""
    command = None if method == "plain" else (f"{'optimizer' if method == 'cosmos' else 'strategy'}.name={method}",)
    packages = ("deepspeed",) if any(each.startswith("zero") for each in layouts) else ()
    return Check(partial(under_the_command, method, layouts), 2 * per_host, 2, command, packages)


def _train_with_auto(device: torch.device, rank: int, scaler: torch.amp.GradScaler | None = None) -> tuple[float, dict[str, Any]]:
    model = network(device)
    optimizer = torch.optim.AdamW(model.parameters(), lr=3e-3)
    exchange = attach(model, optimizer, "auto", steps=STEPS, scaler=scaler, pace="equal", **THIN_LINK)
    for step in range(STEPS):
        make_step(model, optimizer, 2 * step + rank, scaler)
    return held_out_loss(exchange.finish()), exchange.summary()


def auto(device: torch.device) -> str:
    rank = connect().rank
    return f"two workers: {same_loss(_train_with_auto(device, rank)[0], _train_with_auto(CPU, rank)[0])}"


def float16(device: torch.device) -> str:
    """Worker 0 computes in float16, and its scaler skips steps. Worker 1 computes in float32."""
    rank = connect().rank
    scaler = torch.amp.GradScaler(device.type, init_scale=TOO_HIGH_A_SCALE, backoff_factor=0.125) if rank == 0 else None
    (loss, summary), (expected, _) = _train_with_auto(device, rank, scaler), _train_with_auto(CPU, rank)
    skipped = summary.get("non_finite_steps", 0)
    if scaler is not None and not skipped:
        raise Mismatch("no step has overflowed, so nothing was computed in float16")
    return f"{skipped} steps skipped: {same_loss(loss, expected, 2 * problem.LOSS_TOLERANCE)}"


def _two_sites(device: torch.device, folder: Path) -> list[nn.Module]:
    """Trains two sites of one elastic run: site 0 on ``device`` in this thread, and site 1 on the CPU in a second thread.

    Site 1 waits until site 0's ``attach`` has returned. Each site has its own model, and they communicate only through the hub.
    """
    has_started = Event()

    def site(line: str, number: int, device: torch.device) -> nn.Module:
        if number:
            has_started.wait()
        model = network(device)
        optimizer = torch.optim.AdamW(model.parameters(), lr=3e-3)
        settings: dict[str, Any] = {"period": 4, "fragments": 2, "isotropic": True, "pace": "equal"}
        try:
            exchange = attach(model, optimizer, "thin_link", steps=STEPS, join=line, site_name=f"site{number}", **settings)
        finally:
            has_started.set()
        while not exchange.should_stop:
            make_step(model, optimizer, 2 * exchange.step + number)
        return exchange.finish()

    with problem.line_of_a_run(folder, min_workers=2) as line, ThreadPoolExecutor(1) as threads:
        other = threads.submit(site, line, 1, CPU)
        return [site(line, 0, device), other.result()]


def _check_isotropic(device: torch.device) -> None:
    """Compares the isotropic outer step of a large matrix, which takes another code path on a GPU than the small model's."""
    matrix = torch.randn(2 * THIN, 2048, generator=torch.Generator().manual_seed(0))
    apart = problem.distance(isotropic(matrix.to(device)).cpu().flatten(), isotropic(matrix).flatten())
    if not apart <= LARGEST_ROUNDING:
        raise Mismatch(f"the isotropic step of a large matrix is {apart:.1e} from the CPU's, so anchors would drift")


def hub(device: torch.device) -> str:
    """Checks that a site on the GPU and a site on the CPU of one elastic run end with the same weights."""
    torch.set_float32_matmul_precision("high")  # TF32, which the CPU does not have
    _check_isotropic(device)
    models, expected = _two_sites(device, Path("hub")), _two_sites(CPU, Path("hub-of-cpus"))
    apart = problem.distance(*map(problem.weights_of, models))
    if not apart <= LARGEST_DIFFERENCE:
        raise Mismatch(f"the site on the GPU and the one on the CPU end {apart:.1e} apart")
    losses = same_loss(held_out_loss(models[0]), held_out_loss(expected[0]), 2 * problem.LOSS_TOLERANCE)
    return f"beside a site on the CPU, {apart:.0e} apart: {losses}"


def trainer(device: torch.device) -> str:
    from disttrain.cli.selftest.trainer import check_trainer  # only now, because transformers is an extra

    return check_trainer(device)


CONFIG = """
model: {name: plm, width: 32, layers: 1, heads: 2}
data: {name: python_source, sequence_length: 32, max_bytes: 400kB}
optimizer: {name: muon, lr: 0.05}
strategy: {name: thin_link, period: 4}
training: {steps: 12, batch_size: 4, validate_every: 0, validation_batches: 2, resume: auto}
recording: {report: false}
launch: {threads: 1}
"""


def _train_from_config(device: torch.device, folder: str, *settings: str) -> None:
    outcome = work(["run.yaml", f"launch.device={device.type}", f"run.directory={folder}", *settings], StopRequest())
    if outcome.reason:
        raise Mismatch(outcome.reason)


def config(device: torch.device) -> str:
    """Runs disttrain's own loop in the precision that it chooses, stops it, and resumes it."""
    Path("run.yaml").write_text(CONFIG)
    _train_from_config(device, "resumed", "training.stop_after=6")
    _train_from_config(device, "resumed")
    _train_from_config(CPU, "whole")
    here, on_the_cpu = (json.loads(Path(name, "summary.json").read_text())["validation_loss"] for name in ("resumed", "whole"))
    return f"Muon, stopped and resumed: {same_loss(here, on_the_cpu, tolerance=0.02)}"


def _train_with_sgd(name: str, device: torch.device) -> Tensor:
    module, config = network(device), strategies[name]
    settings = {"period": 4} if "period" in config.model_fields else {}
    strategy = config.model_validate(settings | ({"fragments": 2} if name == "streaming_diloco" else {})).build()
    strategy.context.total_steps = 12
    attached = attach_strategy(module, strategy, TorchWorld(device=device))
    optimizer = torch.optim.SGD(module.parameters(), lr=0.05)
    attached.register_optimizer(optimizer)
    for step in range(strategy.context.total_steps):
        make_step(attached.model, optimizer, 2 * step + strategy.world.rank)
    return problem.weights_of(attached.finish())


def every_strategy(backend: str, device: torch.device) -> str:
    connect(backend)
    ours = [name for name in strategies.names() if name not in ("auto", "one_byte")]  # these depend on clocks, or on last bits
    ours = [name for name in ours if strategies[name].__module__.startswith("disttrain.strategies.")]
    distances = {name: problem.distance(_train_with_sgd(name, device), _train_with_sgd(name, CPU)) for name in ours}
    if wrong := [f"{name} by {each:.1e}" for name, each in distances.items() if not each <= 10 * LARGEST_DIFFERENCE]:
        raise Mismatch(f"the weights differ from those on the CPU: {', '.join(wrong)}")
    return f"{len(ours)} strategies, at most {max(distances.values()):.0e} from the weights on the CPU"


CHECKS = {
    "zero": of_the_command("quantized", ["zero2", "zero3"], per_host=1),
    "command": of_the_command("quantized", ["ddp", "full"], per_host=1),
    "hosts": of_the_command("quantized", ["ddp", "full", "hybrid"], per_host=2),
    "cosmos": of_the_command("cosmos", ["ddp", "full"], per_host=1),
    "compress": Check(check_coding),
    "delay": Check(partial(by_a_call, "econtrol", ["ddp", "hybrid"], delay=1, delay_after=2), workers=2, hosts=2),
    "strategies": Check(partial(every_strategy, "gloo"), workers=2),
    "nccl": Check(partial(every_strategy, "nccl"), workers=2, needs_a_gpu=True),
    "fsdp": Check(check_sharded, workers=2),
    "trainer": Check(trainer, packages=("transformers", "accelerate")),
    "auto": Check(auto, workers=2),
    "float16": Check(float16, workers=2),
    "hub": Check(hub),
    "config": Check(config),
}
"""The long ones come first, because several run at a time."""
