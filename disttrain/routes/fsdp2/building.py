"""Builds a module and shards it by torch's ``fully_shard``, while no process holds more than about one block of it whole.

The blocks are the layers that FSDP gathers as one, such as a transformer's. While the module is built, `paging.py` keeps its
large tensors divided among the processes. Then each block in turn is made whole, and sharded.
"""

import gc
import os
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Set
from contextlib import contextmanager, nullcontext
from typing import Any

import torch
from torch import Tensor, nn
from torch.distributed import ProcessGroup, get_world_size

from disttrain.core.log import logger
from disttrain.routes.fsdp2.autocast import free_autocast_copies
from disttrain.routes.fsdp2.paging import Paging
from disttrain.routes.fsdp2.unused import refuse_older_torch

LARGE = 100_000_000
"""The number of parameters outside the blocks from which we warn that every process holds them whole during a pass."""
LOADS_IN_ONE_THREAD = "HF_DEACTIVATE_ASYNC_LOAD"
"""Without this variable, transformers loads weights in other threads, which do not see the paging."""


def mesh_of(device: torch.device) -> Any:
    """Returns a mesh of all processes."""
    from torch.distributed.device_mesh import init_device_mesh

    return init_device_mesh(device.type, (get_world_size(),))


def build_sharded(build: Callable[[], nn.Module], mesh: Any, group: ProcessGroup) -> nn.Module:
    """Returns what ``build`` makes, with all parameters sharded. All processes of the ``mesh`` must build the same.

    ``group`` connects them by gloo: the module is built on the CPU, from which the mesh's own group may be unable to send.
    """
    refuse_older_torch(mesh)  # before the long build
    paging = Paging(group)
    paging_if_needed = paging if mesh.size() > 1 else nullcontext()
    with paging_if_needed, _environment_flag(LOADS_IN_ONE_THREAD):
        module = build()
    shard(module, mesh, paging.release)
    return module


def shard(
    module: nn.Module,
    mesh: Any,
    make_whole: Callable[[Iterable[Tensor] | None], None] = lambda _: None,
    ignored: Set[nn.Parameter] = frozenset(),
    uses_all_parameters: bool = False,
) -> None:
    """Moves a module to the mesh's device block by block, and shards each at once. ``ignored`` parameters stay as they are.

    ``make_whole`` gathers a block's paged tensors before it is sharded; with None, it gathers all that are left. A torch before
    2.13 is refused, unless every pass is known to use all parameters.
    """
    from torch.distributed.fsdp import fully_shard  # takes a second to import

    if not uses_all_parameters:
        refuse_older_torch(mesh)
    _refuse_unshardable((name, p) for name, p in module.named_parameters() if p not in ignored)
    _warn_if_mostly_whole(module)
    for block in blocks_of(module):
        make_whole([*block.parameters(), *block.buffers()])
        if any(p not in ignored for p in block.parameters()):
            fully_shard(block, mesh=mesh, ignored_params=set(ignored))
    gc.collect()  # gathering is a collective, so no process may still have a paged tensor that the others have freed
    make_whole(None)
    fully_shard(module, mesh=mesh, ignored_params=set(ignored))
    free_autocast_copies(module)


def _refuse_unshardable(named: Iterable[tuple[str, nn.Parameter]]) -> None:
    for name, parameter in named:
        if hasattr(parameter, "quant_state"):
            raise ValueError("a base in 4 bits cannot be sharded: remove model.lora.base_bits, or set training.sharding=none")
        if not parameter.dim():
            raise ValueError(f"FSDP cannot shard the scalar {name}: give it the shape [1], or train without sharding")


def _warn_if_mostly_whole(module: nn.Module) -> None:
    total = sum(p.numel() for p in module.parameters())
    outside = total - sum(p.numel() for block in blocks_of(module) for p in block.parameters())
    if outside >= LARGE and outside > total / 2:
        logger.warning(f"{outside:,} of the model's {total:,} parameters are in no nn.ModuleList, so every process holds them "
                       "whole during a pass: put the layers into one")  # fmt: skip


@contextmanager
def _environment_flag(name: str) -> Iterator[None]:
    was_set = name in os.environ
    os.environ.setdefault(name, "1")
    try:
        yield
    finally:
        if not was_set:
            del os.environ[name]


def blocks_of(module: nn.Module) -> list[nn.Module]:
    """Returns the blocks: the entries of the outermost module lists, unless they have no forward or share a parameter."""
    all_uses = _uses(module)
    lists = [part for part in module.modules() if isinstance(part, nn.ModuleList)]
    nested = {id(part) for layers in lists for part in layers.modules() if part is not layers}
    entries = [entry for layers in lists if id(layers) not in nested for entry in layers]
    blocks = []
    for entry in entries:
        if type(entry).forward is nn.Module.forward:
            continue
        own_uses = _uses(entry)
        shares_a_parameter = any(count != all_uses[parameter] for parameter, count in own_uses.items())
        if own_uses and not shares_a_parameter:
            blocks.append(entry)
    return blocks


def _uses(module: nn.Module) -> Counter[nn.Parameter]:
    """Counts for each parameter the layers of ``module`` that hold it."""
    return Counter(p for part in module.modules() for p in part.parameters(recurse=False))
