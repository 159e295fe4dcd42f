"""The script of a user who trains a case. It runs in a process of its own, on the imitated machine."""

import gc
import logging
import os
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext
from dataclasses import replace
from importlib.util import find_spec
from logging.handlers import BufferingHandler
from typing import Any

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.algorithms.ddp_comm_hooks.default_hooks import allreduce_hook, bf16_compress_hook
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import FSDPModule, MixedPrecisionPolicy, fully_shard
from torch.nn.parallel import DistributedDataParallel
from torch.optim import Optimizer

import disttrain
from disttrain.optim import build_param_groups, optimizers
from simulations.benchmarks.gpu_step import model as stand_in, with_deepspeed
from simulations.benchmarks.gpu_step.cards import CARDS, scale_the_costs
from simulations.benchmarks.gpu_step.case import TORCH, TORCH_IN_HOSTS, TORCHS_MUON, Case
from simulations.benchmarks.gpu_step.machine import install
from simulations.benchmarks.gpu_step.machine.recorder import RECORDER
from simulations.benchmarks.gpu_step.machine.routes import Cluster, inside
from simulations.benchmarks.gpu_step.machine.threads import await_idle_threads
from simulations.benchmarks.gpu_step.results import END_OF_A_STEP, Check, Result, result_of
from simulations.benchmarks.gpu_step.sanitizer import races_in
from simulations.benchmarks.gpu_step.trace import OWN_GPU, Kind, Trace

LAUNCH_ORDER = "NCCL_LAUNCH_ORDER_IMPLICIT"


def run(case: Case, links: Iterable[int]) -> Result:
    return _traced(case, links)[1]


def run_on_buses(case: Case, buses: Sequence[float], link: int) -> list[Result]:
    """Trains once. The product has no clock here, so only the times of its messages depend on the bus."""
    trace, first = _traced(replace(case, pcie=buses[0]), [link])
    results = [first]
    for bus in buses[1:]:
        for entry in trace.entries:
            if entry.resource == "bus":
                entry.seconds = inside("nccl", entry.num_bytes, hops=1, pcie=bus).seconds
        results.append(
            result_of(replace(case, pcie=bus), trace, [link], first.launch_order, first.notes, first.memory.parameters)
        )
    return results


def _traced(case: Case, links: Iterable[int]) -> tuple[Trace, Result]:
    log = BufferingHandler(capacity=10**6)
    logging.getLogger("disttrain").handlers[:] = [log]
    logging.getLogger("disttrain").setLevel(logging.INFO)
    trace, parameters = train(case)
    launch_order = os.environ.get(LAUNCH_ORDER) == "1" if case.launch_order is None else case.launch_order
    notes = [record.getMessage() for record in log.buffer]
    return trace, result_of(case, trace, links, launch_order, notes, parameters)


def check(case: Case, change: Callable[[], object] | None) -> Check:
    logging.getLogger("disttrain").handlers[:] = [logging.NullHandler()]
    if change is not None:
        change()
    trace, _ = train(case)
    return Check(races_in(trace), {entry.place for entry in trace.entries if entry.reads or entry.writes})


def train(case: Case) -> tuple[Trace, float]:
    """Returns the trace, and the number of trained parameters that the GPU holds."""
    scale_the_costs(CARDS[case.card])
    all_send_by_gloo = find_spec("disttrain.worlds.host_world") is not None
    if case.zero:
        with_deepspeed.import_deepspeed()
    install(Cluster(case.hosts, case.gpus, all_send_by_gloo, case.bus, has_triton=case.kernels), case.learning_rate)
    dist.init_process_group("cpu:gloo,cuda:nccl", store=dist.HashStore(), rank=0, world_size=case.hosts * case.gpus)
    scaler = torch.amp.GradScaler("cuda", enabled=case.scaler)
    model, optimizer = _prepare(case, scaler)
    swaps = [_swap_into(model, case)] if case.inside_adamw else []
    RECORDER.is_delayed = case.is_delayed
    for step in range(case.num_steps):
        RECORDER.begin_step(step)
        if case.zero:
            with_deepspeed.step(case, model)
        else:
            _step(case, model, optimizer, scaler)
        await_idle_threads()
    swaps.clear()
    _check_the_last_step(case)
    trained = sum(getattr(each, "ds_numel", each.numel()) for each in model.parameters() if each.requires_grad)
    return RECORDER.snapshot(), trained / case.num_shards


def _prepare(case: Case, scaler: torch.amp.GradScaler) -> tuple[nn.Module, Optimizer]:
    module = stand_in.build(case.shapes, case.micro_batches, case.num_shards)
    if case.zero:
        engine = with_deepspeed.engine_for(module, case)
        _drop_the_whole_weights()
        return engine, engine.optimizer
    if case.sharded:
        _shard(module, case)
        _drop_the_whole_weights()
    optimizer = _optimizer(module, case)
    settings = ({"delay_after": 1} if case.is_delayed else {}) | dict(case.settings)
    if case.find_unused_parameters and (case.sharded or case.product_builds_ddp):  # otherwise the script's DDP says it
        settings["find_unused_parameters"] = True
    if case.product_builds_ddp:
        return _in_the_drivers_ddp(module, optimizer, case.strategy, settings, scaler), optimizer
    model = module if case.sharded else _in_ddp(module, case)
    if case.without_driver:
        _hook_into(model, case, settings, scaler if case.scaler else None)
    elif not case.is_torch_alone:
        disttrain.attach(model, optimizer, case.strategy, scaler=scaler if case.scaler else None, **settings)
    elif not case.sharded:  # without a hook, DDP would wait for its all-reduce in C++, where the machine does not see it
        model.register_comm_hook(None, bf16_compress_hook if case.strategy == TORCH else allreduce_hook)
    return model, optimizer


def _shard(module: nn.Module, case: Case) -> None:
    if case.full_shard:
        mesh = init_device_mesh("cuda", (case.num_shards,))
    else:
        mesh = init_device_mesh("cuda", (case.hosts, case.gpus), mesh_dim_names=("replicate", "shard"))
    precision = MixedPrecisionPolicy(param_dtype=torch.bfloat16, reduce_dtype=torch.bfloat16)
    after_forward = case.gpus if case.strategy == TORCH_IN_HOSTS else None
    for block in module.layers.children():
        fully_shard(block, mesh=mesh, mp_policy=precision, reshard_after_forward=after_forward)
    fully_shard(module, mesh=mesh, mp_policy=precision)


def _drop_the_whole_weights() -> None:
    """A real script builds a large model on the meta device. Leftovers of whole weights would decide how memory fragments."""
    gc.collect()
    torch.cuda.empty_cache()


def _in_ddp(module: nn.Module, case: Case) -> DistributedDataParallel:
    return DistributedDataParallel(
        module,
        device_ids=[OWN_GPU],
        init_sync=False,
        bucket_cap_mb=case.bucket_cap_mb,
        find_unused_parameters=case.find_unused_parameters,
        gradient_as_bucket_view=True,
    )


def _in_the_drivers_ddp(
    module: nn.Module, optimizer: Optimizer, strategy: str, settings: dict[str, Any], scaler: torch.amp.GradScaler
) -> nn.Module:
    """Starts the driver as a config's run does. ``attach`` has no such way, so this one needs the product's inner names."""
    from disttrain.driver.attachment import attach
    from disttrain.integrations.beginning import connect
    from disttrain.integrations.choice import chosen
    from disttrain.worlds.process.introduction import introduce

    world = connect(module)
    introduce(world)
    attached = attach(module, chosen(strategy, settings).build(), world, scaler=scaler)
    attached.register_optimizer(optimizer)
    return attached.model


def _hook_into(model: nn.Module, case: Case, settings: dict[str, Any], scaler: torch.amp.GradScaler | None) -> None:
    """For FSDP, only the command ``attach`` has this way, so it needs the product's inner names."""
    if isinstance(model, DistributedDataParallel):
        model.register_comm_hook(disttrain.CommHookState(model, case.strategy, scaler=scaler, **settings), disttrain.comm_hook)
        return
    from disttrain.integrations.choice import chosen
    from disttrain.routes.base import RouteSetup
    from disttrain.routes.choice import route_for

    route_for(model, RouteSetup(chosen(case.strategy, settings)))


def _swap_into(model: nn.Module, case: Case) -> object:
    """Only the command ``attach`` has this way. It lasts as long as the returned object."""
    from disttrain.programs.unedited.other_optimizer import OtherOptimizer
    from disttrain.routes.base import RouteSetup
    from disttrain.strategies import QuantizedConfig

    config = optimizers[case.optimizer](**case.optimizer_settings)
    other = OtherOptimizer(config, RouteSetup(QuantizedConfig()), lambda: False, ExitStack())
    (other.meet_an_engine if case.zero else other.meet)(model)
    return other


def _optimizer(module: nn.Module, case: Case) -> Optimizer:
    if case.optimizer == TORCHS_MUON:
        return _torchs_muon(module, case)
    if case.optimizer != "adamw" and not case.inside_adamw:
        return optimizers[case.optimizer](**case.optimizer_settings).build(module)
    trained = [parameter for parameter in module.parameters() if parameter.requires_grad]
    return torch.optim.AdamW(trained, **({"fused": True} | dict({} if case.inside_adamw else case.optimizer_settings)))


def _torchs_muon(module: nn.Module, case: Case) -> Optimizer:
    """Gives it the matrices that the product's Muon would step, except for convolutions, which it refuses."""
    from disttrain.optim.several import SeveralOptimizers

    matrices: list[nn.Parameter] = []
    others: list[nn.Parameter] = []
    for group in build_param_groups(module):
        for _, parameter in group["params"]:
            is_matrix = group["role"] == "matrix" and parameter.ndim == 2
            (matrices if is_matrix else others).append(parameter)
    members: list[Optimizer] = [torch.optim.Muon(matrices, **case.optimizer_settings)] if matrices else []
    if others:
        members.append(torch.optim.AdamW(others, fused=True))
    return SeveralOptimizers(members)


def _step(case: Case, model: nn.Module, optimizer: Optimizer, scaler: torch.amp.GradScaler) -> None:
    for number in range(case.micro_batches):
        is_marked = number < case.micro_batches - 1 and not case.sends_in_every_pass
        with _without_sync(model, case) if is_marked else nullcontext():
            RECORDER.phase = "forward"
            loss = scaler.scale(model(torch.empty((), device="cuda")))
            RECORDER.phase = "backward"
            loss.backward()
    RECORDER.phase = "step"
    if case.clips:
        scaler.unscale_(optimizer)
        nn.utils.clip_grad_norm_(model.parameters(), 1.0)
    scaler.step(optimizer)
    scaler.update()
    optimizer.zero_grad()
    RECORDER.launch(Kind.MARK, END_OF_A_STEP, launches=0)


def _without_sync(model: nn.Module, case: Case) -> AbstractContextManager[None]:
    if isinstance(model, FSDPModule):  # a full shard has no room for whole gradients
        return _turned_off(model.set_requires_all_reduce if case.full_shard else model.set_requires_gradient_sync)
    return model.no_sync() if isinstance(model, DistributedDataParallel) else nullcontext()


@contextmanager
def _turned_off(switch: Callable[[bool], None]) -> Iterator[None]:
    switch(False)
    yield
    switch(True)


def _check_the_last_step(case: Case) -> None:
    """Tensors have no values, so a read gets a guess. A wrong one may make the product drop the step, which would look fast."""
    last = [entry for entry in RECORDER.entries if entry.step == case.num_steps - 1]
    if not any(entry.owner == "optimizer" and entry.launches for entry in last):
        places = "; ".join(dict.fromkeys(entry.place for entry in last if entry.kind is Kind.READ))
        raise RuntimeError(f"the optimizer has not stepped. Teach machine/values.py the right answer to a read at: {places}")
