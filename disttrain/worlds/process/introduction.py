"""Lets workers learn of each other's hosts, and share a result. All workers must make the same calls, in the same order."""

import socket
from collections.abc import Callable
from typing import Any

from disttrain.core.errors import UserError
from disttrain.worlds import TorchWorld, World
from disttrain.worlds.process.host_finding import find_hosts
from disttrain.worlds.process.waiting import WaitWatch


def introduce(world: World, local_rank: int | None = None, **metadata: Any) -> list[dict[str, Any]]:
    """Returns every worker's host name and ``metadata``.

    From now on, the world knows its hosts, and a worker that waits long logs for whom it waits.
    """
    metadata = {"host": socket.gethostname()} | metadata
    if not isinstance(world, TorchWorld) or world.size == 1 or world.elastic:
        return world.exchange_metadata(metadata)
    everybody = find_hosts(world, local_rank, metadata)
    WaitWatch(world, [worker["host"] for worker in everybody])  # starts a thread, which runs until the world is gone
    return everybody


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
