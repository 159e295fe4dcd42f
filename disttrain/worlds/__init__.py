"""The communication layer. A ``World`` stands for all workers of a run, much like torch's default process group.

Begin with `world.py`, which defines the collectives and the lanes that run them in the background. Its implementations:

- `stacked_world.py`: simulated workers, as the rows of tensors in one process;
- `torch_world.py`: one process for each worker, connected by ``torch.distributed``;
- `elastic_runs/worlds/elastic_world.py`, an add-on: workers that may join and leave, connected through a hub or a bucket;
- `sharded_world.py`: wraps one of the last two, for a worker that is sharded over several processes.

`hosts.py` says which workers share a host. Each of these sends a part (`group_lanes.py`), and for rounds they are one worker
(`host_world.py`). `bounded_mean.py` averages models so that an entry on which all agree keeps its bits. `in_flight.py` runs one
job of a lane. `process/` starts, connects and ends the processes themselves.
"""

from importlib import import_module
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from disttrain.worlds.stacked_world import StackedWorld
    from disttrain.worlds.torch_world import TorchWorld
    from disttrain.worlds.world import MixingRound, World

__all__ = ["MixingRound", "StackedWorld", "TorchWorld", "World"]

_HOMES = {
    "MixingRound": "world",
    "StackedWorld": "stacked_world",
    "TorchWorld": "torch_world",
    "World": "world",
}


def __getattr__(name: str) -> Any:
    """Imports a class when it is first used, because commands that run without torch need parts of `process/`."""
    if name not in _HOMES:
        raise AttributeError(name)
    return getattr(import_module(f"{__name__}.{_HOMES[name]}"), name)
