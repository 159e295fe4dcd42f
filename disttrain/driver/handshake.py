"""The handshake before training: workers learn of each other's hosts, and check that they run the same thing.

Every function that takes a ``world`` is a collective: all workers must call it, in the same order.
"""

import socket
from collections.abc import Callable
from typing import Any

from torch.optim import Optimizer

from disttrain.core.errors import UserError
from disttrain.core.log import logger
from disttrain.core.settings.paths import by_dotted_key
from disttrain.strategies import Strategy, StrategyConfig
from disttrain.strategies.optimizer_kind import OptimizerKind, Steps
from disttrain.worlds import TorchWorld, World
from disttrain.worlds.process.differences import refuse_differences, refuse_other_versions
from disttrain.worlds.process.rendezvous import first_rank_here
from disttrain.worlds.process.waiting import WaitWatch

RATE_WARNING_FACTOR = 5
"""A worker warns if its learning rate differs from worker 0's by this factor or more."""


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


def compare_optimizers(world: World, strategy: Strategy, optimizer: Optimizer) -> None:
    """Gives the strategy the kind of worker 0's optimizer, because all workers must derive the same outer step from it.

    Workers may have different optimizers. A worker warns if its learning rate is far from worker 0's.
    """
    # Only workers that train apart and then exchange can have an outer step.
    if strategy.replicated or not strategy.lockstep or not world.has_others:
        return
    kind = strategy.context.optimizer_kind.find(optimizer)
    group = optimizer.param_groups[0]
    # The peak rate: a scheduler may have lowered "lr" already.
    rate = float(group.get("max_lr") or group.get("initial_lr") or group.get("lr") or 0.0)
    own = {
        "optimizer": type(optimizer).__name__,
        "rate": rate,
        "steps": kind.steps.name,  # this and the next two are the fields of OptimizerKind
        "is_muon": kind.is_muon,
        "is_assumed": kind.is_assumed,
    }
    first = world.exchange_metadata(own)[0]
    strategy.context.validity.optimizer = OptimizerKind(Steps[first["steps"]], first["is_muon"], first["is_assumed"])
    lower, higher = sorted([rate, first["rate"]])
    if first["optimizer"] != own["optimizer"]:
        logger.info(f"{world.own_label} has {own['optimizer']} at a learning rate of {rate:g}, and {world.label(0)} "
                    f"{first['optimizer']} at {first['rate']:g}; all use the outer step that suits the latter")  # fmt: skip
    elif higher != 0 and higher >= RATE_WARNING_FACTOR * lower:
        logger.warning(f"{world.own_label} has a learning rate of {rate:g}, and {world.label(0)} one of {first['rate']:g}: "
                       "check that this is meant")  # fmt: skip


def introduce(world: World, local_rank: int | None = None, **metadata: Any) -> list[dict[str, Any]]:
    """Returns every worker's host name and ``metadata``.

    From now on, the world knows its hosts, and a worker that waits long logs for whom it waits.
    """
    metadata = {"host": socket.gethostname()} | metadata
    if not isinstance(world, TorchWorld) or world.size == 1 or world.elastic:
        return world.exchange_metadata(metadata)
    everybody = world.exchange_metadata(metadata | {"node": first_rank_here(local_rank)})
    world.note_hosts([(worker["host"], worker.get("node")) for worker in everybody])
    WaitWatch(world, [worker["host"] for worker in everybody])  # starts a thread, which runs until the world is gone
    return everybody


def _optimizer_settings(optimizer: Optimizer) -> dict[str, Any]:
    """Returns an optimizer's class and the numbers in its groups, without switches such as ``fused``, which may differ."""
    settings: dict[str, Any] = {"the optimizer": type(optimizer).__name__}
    for number, group in enumerate(optimizer.param_groups):
        for key in sorted(group):
            values = group[key] if isinstance(group[key], tuple) else (group[key],)
            if all(type(value) in (int, float) for value in values):
                settings[f"{key} of the optimizer's group {number}"] = ", ".join(f"{value:.6g}" for value in values)
    return settings


def run_and_share(world: World, act: Callable[[], Any], acts: bool) -> Any:
    """Calls ``act`` on the workers where ``acts`` is true, and returns worker 0's result on all workers.

    If ``act`` raises a UserError on any worker, all workers raise it.
    """
    answer = {"result": None, "complaint": ""}
    try:
        if acts:
            answer["result"] = act()
    except UserError as error:
        answer["complaint"] = str(error)
    everybody = world.exchange_metadata(answer)
    for worker in everybody:
        if worker["complaint"]:
            raise UserError(worker["complaint"])
    return everybody[0]["result"]
