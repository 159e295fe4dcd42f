"""The handshake before a route or a driver begins: all workers check that they run the same thing."""

from typing import Any

import torch
from torch.distributed import ProcessGroup
from torch.optim import Optimizer

from disttrain.core.errors import users_mistakes
from disttrain.core.parameters import exchange_device
from disttrain.core.settings.paths import by_dotted_key
from disttrain.routes.base import RouteSetup
from disttrain.strategies import StrategyConfig
from disttrain.worlds import TorchWorld, World
from disttrain.worlds.process.differences import refuse_differences, refuse_other_versions
from disttrain.worlds.process.introduction import introduce
from disttrain.worlds.process.rendezvous import prepare_gloo


def connect(group: ProcessGroup | None, device: torch.device, setup: RouteSetup) -> tuple[TorchWorld, int]:
    """Returns the world of a library's process ``group``, which knows its hosts, and the seed that all its workers take."""
    traffic = setup.traffic
    spans_hosts = traffic.spans_hosts
    prepare_gloo(group)
    world = TorchWorld(group, traffic=traffic, device=exchange_device(device))
    seed = handshake_for_attach(world, None, setup.config, steps=None, seed=setup.seed)
    world.hosts = world.hosts._replace(copies=setup.copies)
    traffic.spans_hosts |= spans_hosts  # an earlier group may span hosts, even if this one does not
    with users_mistakes(f"strategy {setup.config.name}: "):
        setup.config.check_world(world.size)
    return world, seed


def handshake_for_attach(
    world: World, optimizer: Optimizer | None, strategy: StrategyConfig, steps: int | None, seed: int
) -> int:
    """Runs the handshake for ``attach``, whose script has made its own process group. All workers raise the same UserError.

    Returns worker 0's ``seed``, because all must draw the strategy's random numbers alike.
    """
    everybody = introduce(world, seed=seed)
    refuse_other_versions(world)
    settings = by_dotted_key({"strategy": strategy.model_dump(mode="json", exclude={"offload"}), "steps": steps})
    if optimizer is not None and strategy.build().replicated:  # otherwise every worker may step in its own way
        settings |= _optimizer_settings(optimizer)
    length = {"steps": settings.pop("steps")}
    refuse_differences(world, "settings", settings, "Give every worker the same")
    refuse_differences(world, "length", length, "Give every worker the same; Trainers whose data differ in size need max_steps")
    return int(everybody[0]["seed"])


def _optimizer_settings(optimizer: Optimizer) -> dict[str, Any]:
    """Returns an optimizer's class and the numbers in its groups, without switches such as ``fused``, which may differ."""
    settings: dict[str, Any] = {"the optimizer": type(optimizer).__name__}
    for number, group in enumerate(optimizer.param_groups):
        for key in sorted(group):
            values = group[key] if isinstance(group[key], tuple) else (group[key],)
            if all(type(value) in (int, float) for value in values):
                settings[f"{key} of the optimizer's group {number}"] = ", ".join(f"{value:.6g}" for value in values)
    return settings
