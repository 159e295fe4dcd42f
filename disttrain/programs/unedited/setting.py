"""Describes where a trial runs: versions, devices and the link. It names no host, path, user or model."""

import platform
import sys
from collections.abc import Sequence
from math import prod
from typing import Any

import torch
import torch.distributed as dist

from disttrain import __version__
from disttrain.routes.deepspeed import whole_shape
from disttrain.routes.switching import Switchable, SwitchableFSDP, SwitchableZeRO
from disttrain.strategies.auto.measuring import SECOND, probe
from disttrain.worlds import TorchWorld
from disttrain.worlds.timer import StepTimer

LIBRARIES = ("accelerate", "transformers", "lightning", "diffusers", "trl", "deepspeed")


def setting_of(world: TorchWorld, models: Sequence[Switchable]) -> dict[str, Any]:
    """Returns plain values. All workers must call it, because they measure the link together."""
    trained = [each for model in models for each in model.trained]
    gradient_bytes = sum(_entries(each) * each.element_size() for each in trained)
    link = probe(world, StepTimer(world.traffic), gradient_bytes, world.device)
    devices = [each["device"] for each in world.exchange_metadata({"device": _device_name(world.device)})]
    zero_stage = max((each.stage for each in models if isinstance(each, SwitchableZeRO)), default=None)
    return {
        "versions": _versions(world),
        "hosts": len(set(world.hosts.numbers)),
        "devices": {name: devices.count(name) for name in dict.fromkeys(devices)},
        "backend": "nccl" if world.has_nccl and world.device.type == "cuda" else str(dist.get_backend()).split(",")[0],
        "link_bytes_per_second": link.bytes_per_second,
        "latency_seconds": link.latency / SECOND,
        "models": len(models),
        "is_sharded": zero_stage == 3 or any(isinstance(each, SwitchableFSDP) for each in models),
        "zero_stage": zero_stage,
        "takes_strategies": all(each.takes_strategies(world.hosts) for each in models),
        "trained_parameters": sum(_entries(each) for each in trained),
        "gradient_bytes": gradient_bytes,
        "model_bytes": sum(_entries(each) * each.element_size() for model in models for each in model.module.parameters()),
    }


def _entries(parameter: torch.Tensor) -> int:
    return prod(whole_shape(parameter))


def _device_name(device: torch.device) -> str:
    return torch.cuda.get_device_name(device) if device.type == "cuda" else f"CPU ({platform.machine()})"


def _versions(world: TorchWorld) -> dict[str, str]:
    versions = {"disttrain": __version__, "python": platform.python_version(), "torch": str(torch.__version__)}
    if world.has_nccl and world.device.type == "cuda":
        versions["nccl"] = ".".join(map(str, torch.cuda.nccl.version()))  # type: ignore[no-untyped-call]
    return versions | {name: str(getattr(sys.modules[name], "__version__", "")) for name in LIBRARIES if name in sys.modules}
