"""Reads and writes the parameters of a module that ``fully_shard`` has sharded."""

from collections.abc import Callable, Collection, Iterator, Mapping
from typing import Any

import torch
from torch import Tensor, nn

from disttrain.core.dtensors import gathered, is_sharded, reshard, shard_of
from disttrain.core.errors import UserError
from disttrain.core.parameters import check_alike
from disttrain.routes.fsdp2.autocast import free_autocast_copies
from disttrain.routes.fsdp2.inner import fsdp_groups_of
from disttrain.routes.fsdp2.unused import reduce_unused_parameters
from disttrain.worlds.same_start import sync_initial_state
from disttrain.worlds.shard_group import ShardGroup
from disttrain.worlds.shards import ShardHolders
from disttrain.worlds.torch_world import TorchWorld

OTHER_PARALLELISM = (
    "the model has tensor or expert parallelism, which only the command supports: remove the call of disttrain, and put "
    "`disttrain attach` before the program's launcher"
)


class ShardedModel:
    """The parameters of a sharded module. All processes must call :meth:`one_by_one` alike.

    Raises a ValueError unless all trained parameters have one dtype, and are sharded over all processes of the ``shard_group``.
    In a hybrid mesh, the shard group is one row. The shards must lie on the mesh's device, unless FSDP ``may_offload`` them.

    Attributes:
        holders: the processes that hold the shards. Its ``collect`` gathers tensors onto their owners, and ``spread`` scatters.
        cuts: for each trained parameter, the axis along which FSDP has sharded it, and how much each process has.
        like: an empty tensor with the dtype and device of the shards.
        after_writing: is called whenever this class has changed the parameters' shards.
    """

    def __init__(self, module: nn.Module, shard_group: ShardGroup, may_offload: bool = False) -> None:
        refuse_other_parallelism(module)
        self._module = module
        self.after_writing: Callable[[], None] = lambda: None
        self.reshard()
        self.parameters = dict(module.named_parameters())
        self.trained: dict[str, Any] = {name: p for name, p in self.parameters.items() if p.requires_grad}
        self.frozen = {name: p for name, p in self.parameters.items() if not p.requires_grad}
        check_alike(list(self.trained.items()))
        for name, parameter in self.trained.items():
            _check(name, parameter, shard_group.ranks, may_offload)
        reduce_unused_parameters(module)
        free_autocast_copies(module)
        first = next(iter(self.trained.values()))
        self.holders = ShardHolders(first.device_mesh, first.device_mesh.ndim - 1)
        self.like = shard_of(first).new_empty(0)
        self.cuts = {name: self.holders.cut(p.shape, p.placements[-1].dim) for name, p in self.trained.items()}

    def reshard(self) -> None:
        reshard(self._module)

    def one_by_one(self, names: Collection[str]) -> Mapping[str, Tensor]:
        """Returns a lazy mapping of whole parameters. Each lookup gathers one, so all processes must make the same lookups."""
        return _Fetched(names, lambda name: nn.Parameter(gathered(self.parameters[name].detach()), requires_grad=False))

    @torch.no_grad()
    def overwrite(self, name: str, whole: Tensor) -> None:
        """Sets this process's shard of a parameter from the values of the ``whole`` parameter."""
        self.reshard()
        shard_of(self.trained[name]).copy_(self.cuts[name].parts(whole)[self.holders.rank])
        self.after_writing()

    # --- this process's shards ---------------------------------------------------------------------------------------

    @property
    def shards(self) -> list[Tensor]:
        return [shard_of(parameter) for parameter in self.trained.values()]

    def copy(self) -> Tensor:
        """Returns this process's shards as one flat tensor in the host's memory, for :meth:`put_back`."""
        return torch.cat([shard.flatten().cpu() for shard in self.shards])

    def put_back(self, copy: Tensor) -> None:
        self.reshard()
        shards = self.shards
        for shard, values in zip(shards, copy.split([shard.numel() for shard in shards]), strict=True):
            shard.copy_(values.view(shard.shape))
        self.after_writing()


def start_from_one_model(module: nn.Module, shard_group: ShardGroup) -> None:
    """Gives all processes of a worker the leader's buffers and unsharded parameters."""
    reshard(module)
    named = [*module.named_parameters(), *module.named_buffers()]
    ignored = {name for name, tensor in named if is_sharded(tensor) or tensor.is_meta}
    sync_initial_state(module, TorchWorld(shard_group.group), ignored=ignored)


def refuse_other_parallelism(module: nn.Module) -> None:
    """Raises a UserError if a parameter's mesh has more processes than FSDP uses. A driver would take them for replicas."""
    for fsdp_group in fsdp_groups_of(module):
        used_by_fsdp = fsdp_group.num_shards * fsdp_group.num_replicas
        if any(each.sharded.device_mesh.size() > used_by_fsdp for each in fsdp_group.parameters):
            raise UserError(OTHER_PARALLELISM)


def own_row(mesh: Any) -> list[int]:
    """Returns the ranks with which this process shares one replica: all of a plain mesh, or a row of a hybrid one."""
    ranks: list[int] = mesh.mesh[tuple(mesh.get_coordinate()[:-1])].tolist()
    return ranks


def _check(name: str, parameter: Any, ranks: list[int], may_offload: bool) -> None:
    if not is_sharded(parameter):
        raise ValueError(f"{name} is trained and not sharded, so nobody averages its gradients: call fully_shard with the whole "
                         "model too, and let it ignore only frozen parameters")  # fmt: skip
    *replicas, sharding = parameter.placements
    is_plainly_sharded = type(sharding).__name__ == "Shard" and all(placement.is_replicate() for placement in replicas)
    if not is_plainly_sharded or own_row(parameter.device_mesh) != ranks:
        raise ValueError(f"{name} is not sharded over all {len(ranks)} processes in their order: call fully_shard without a mesh")
    if parameter.device.type not in (parameter.device_mesh.device_type, *(["cpu"] if may_offload else [])):
        raise ValueError(f"{name} is on {parameter.device}, and its mesh on {parameter.device_mesh.device_type}: give the model "
                         "its weights before attach(), and leave out FSDP's offload_policy")  # fmt: skip


class _Fetched(Mapping[str, Tensor]):
    def __init__(self, names: Collection[str], fetch: Callable[[str], Tensor]) -> None:
        self._names = names
        self._fetch = fetch

    def __getitem__(self, name: str) -> Tensor:
        if name not in self._names:
            raise KeyError(name)
        return self._fetch(name)

    def __iter__(self) -> Iterator[str]:
        return iter(self._names)

    def __len__(self) -> int:
        return len(self._names)


def mesh_of(module: nn.Module) -> Any:
    sharded: Any = next(filter(is_sharded, module.parameters()), None)
    return None if sharded is None else sharded.device_mesh
