"""Chooses the route for a model. Every entry point calls :func:`route_for`."""

from collections.abc import Callable
from contextlib import ExitStack
from importlib import import_module
from typing import Any

from torch.nn.parallel import DistributedDataParallel

from disttrain.routes.base import Route, RouteSetup
from disttrain.routes.deepspeed import engine_in
from disttrain.routes.fsdp2 import has_replicas

Begin = Callable[[Any, RouteSetup, ExitStack], Route]
"""The function ``begin`` in each route's `route.py`. It takes the model, and the stack to which it adds its hooks' removal."""


def route_for(model: Any, setup: RouteSetup) -> Route:
    """Replaces the collectives of a DeepSpeed engine, a DDP, or a module that FSDP2 has sharded. All processes must call it.

    If the model or the strategy is refused, this raises a UserError, and leaves no hook behind. The wait for the other processes
    does not count as waiting for the network.
    """
    begin: Begin = import_module(f"disttrain.routes.{_folder_for(model, setup)}.route").begin  # a program loads only its own
    traffic = setup.traffic
    traffic.count_stalls()
    waited = (traffic.exposed_seconds, traffic.coding_seconds)
    undo = ExitStack()
    try:
        route = begin(model, setup, undo)
    except BaseException:
        undo.close()
        raise
    traffic.forget_waiting(*waited)
    return route


def _folder_for(model: Any, setup: RouteSetup) -> str:
    if engine_in(model) is not None:
        return "deepspeed"
    if isinstance(model, DistributedDataParallel):
        return "ddp"
    has_a_model_on_each_host = setup.strategy is not None or has_replicas(model)
    return "hybrid" if has_a_model_on_each_host else "full_shard"
