"""Finds the matrices that Muon, SOAP and COSMOS step, and defines their common settings.

A *matrix block* is one matrix, or several of one shape: a whole parameter, the slices of stacked experts, a flattened
convolution, or a part of a fused QKV.

``host_sharding.py`` and ``sharded_matrices.py`` use :func:`assign_owners` to give each block an owner: the process that keeps its
state and computes its update.
"""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from fnmatch import fnmatchcase
from math import prod
from typing import Annotated, Any, ClassVar, Literal, TypeVar, cast

import torch
from pydantic import Field
from torch import Tensor, nn
from torch.optim import Optimizer

from disttrain.core.dtensors import shard_of
from disttrain.core.errors import UserError
from disttrain.core.modules import named
from disttrain.optim.base import OptimizerConfig, Role
from disttrain.optim.torch_optimizers import ADAMW_LR, Beta
from disttrain.worlds.shards import division_of, own_gradient
from disttrain.worlds.world import World


@dataclass(frozen=True, eq=False)
class MatrixBlock:
    """One matrix of a parameter, or several of the same shape; blocks of the same parameter and rows are equal."""

    parameter: nn.Parameter
    start: int
    stop: int
    """The block has the parameter's rows from ``start`` to ``stop``."""
    suffix: str
    """Appended to the names of the block's state; empty if the block is the whole parameter."""
    flat: bool
    """Whether all axes but the first are flattened into one."""
    host_shape: tuple[int, ...] | None = None
    """The shape of this host's shards of the block, if they are stepped without the other hosts'."""

    def __hash__(self) -> int:
        return hash((id(self.parameter), self.start, self.stop))

    def __eq__(self, other: object) -> bool:
        """A dataclass's own comparison would compare the parameters' values, from Python 3.13 on."""
        is_of_it = isinstance(other, MatrixBlock) and other.parameter is self.parameter
        return is_of_it and all(getattr(self, name) == getattr(other, name) for name in ("start", "stop", "suffix", "flat"))

    @property
    def part(self) -> Tensor:
        """A view of the block's weights."""
        return shard_of(self.parameter)[self.start : self.stop]

    @property
    def shape(self) -> tuple[int, ...]:
        """The shape of the block's momentum: ``[m, n]``, or ``[..., m, n]`` for a batch of matrices."""
        rows, *rest = self.host_shape or (self.stop - self.start, *self.parameter.shape[1:])
        return (rows, prod(rest)) if self.flat else (rows, *rest)

    @property
    def matrices(self) -> tuple[int, int, int]:
        """The number of matrices, and the shape of one: ``(count, m, n)``."""
        *batch, m, n = self.shape
        return prod(batch), m, n

    @property
    def num_matrices(self) -> int:
        return prod(self.shape[:-2])

    @property
    def matrix_shape(self) -> tuple[int, int]:
        *_, m, n = self.shape
        return m, n

    def key(self, entry: str) -> str:
        """Returns the key in the parameter's state of this block's ``entry``, such as "momentum" or "step"."""
        return entry + self.suffix

    @property
    def gradient(self) -> Tensor:
        return own_gradient(self.parameter)[self.start : self.stop].reshape(self.matrices)


def state_dtype(parameter: Tensor) -> torch.dtype:
    return torch.promote_types(parameter.dtype, torch.float32)


def blocks(group: Mapping[str, Any]) -> Iterator[MatrixBlock]:
    """Yields the blocks of a parameter group. Raises a UserError for a parameter that cannot be stepped as a matrix."""
    for name, parameter in named(group):
        _check(name, parameter, group["role"])
        parts = next((parts for pattern, parts in group["split"].items() if fnmatchcase(name, pattern)), 1)
        start = 0
        for number, rows in enumerate(rows_of_parts(name, len(parameter), parts)):
            suffix = "" if parts == 1 else f".{number}"
            yield MatrixBlock(parameter, start, start + rows, suffix, flat=group["role"] == "conv")
            start += rows


def _check(name: str, parameter: Tensor, role: str) -> None:
    shape = f"{name} has shape {list(parameter.shape)}"
    try:
        division_of(parameter)
    except ValueError as error:
        raise UserError(f"{name} {error}: use fully_shard without tensor parallelism, or set algorithm='adamw'") from None
    if parameter.is_complex():
        raise UserError(f"{name} is complex, and only real matrices are stepped: put it into a group with algorithm='adamw'")
    if parameter.ndim < 2:
        raise UserError(f"{shape}, which is no matrix: give the optimizer disttrain.optim.build_param_groups(model) in place of "
                        "model.parameters(), or put it into a group with algorithm='adamw'")  # fmt: skip
    if parameter.ndim > 2 and role == "matrix":
        raise UserError(f"{shape}: give its group role='conv' (with conv=True), role='other' (experts=True) or algorithm='adamw'")
    if not parameter.numel():
        raise UserError(f"{shape}, which is empty: leave it out")


def rows_of_parts(name: str, rows: int, parts: int | Sequence[int]) -> Sequence[int]:
    """Returns the number of rows of each part: ``parts`` equal ones, or the given sizes."""
    sizes = [rows // parts] * parts if isinstance(parts, int) else parts
    if sum(sizes) != rows:
        raise UserError(f"{name} has {rows} rows, which split={parts} does not divide: give a number of equal parts, or sizes")
    return sizes


WireDtype = Literal["bfloat16", "float32"]
Key = TypeVar("Key")


def assign_owners(costs: Mapping[Key, float], workers: int, loads: list[float] | None = None) -> dict[Key, int]:
    """Assigns an owner to each key: the costliest first, each to the worker with the least load. Updates ``loads`` if given.

    So no worker has more than the mean plus the largest cost (Graham, 1969).
    """
    if not loads:
        loads = [0.0] * workers
    owners = {}
    for key in sorted(costs, key=lambda key: -costs[key]):
        owners[key] = loads.index(min(loads))
        loads[owners[key]] += costs[key]
    return owners


def portions(blocks: Iterable[MatrixBlock], most_entries: int) -> Iterator[list[MatrixBlock]]:
    """Yields the blocks in their order, in lists of at most ``most_entries`` entries. No block may have more."""
    portion: list[MatrixBlock] = []
    entries = 0
    for block in blocks:
        if entries + prod(block.shape) > most_entries:
            yield portion
            portion = []
            entries = 0
        portion.append(block)
        entries += prod(block.shape)
    yield portion


Parts = Annotated[int, Field(ge=1)]
NSDtype = Literal["auto", "bfloat16", "float32", "float64"]
ADAMW = "adamw"
BUILD_ONLY_SETTINGS = ("name", "roles", "sharding")
"""Settings that ``build`` and ``share`` use; the optimizer's class does not take them."""
OPTIMIZER_WIDE_SETTINGS = (*BUILD_ONLY_SETTINGS, "conv", "experts", "whole_matrices")
"""Settings of the whole optimizer, which a single parameter group cannot override."""


class MatrixOptimizerConfig(OptimizerConfig):
    """The base of the configs of Muon, SOAP and COSMOS. Each optimizer's constructor checks its arguments by its config."""

    optimizer: ClassVar[type[Optimizer]]
    """The optimizer class that takes these settings. That class sets this variable when it is defined."""

    weight_decay: float = Field(0.1, ge=0)
    """Each step removes lr × weight_decay of a matrix."""
    conv: bool = False
    """Treat convolutions as matrices [out, in · height · width]. false: AdamW updates them."""
    experts: bool = False
    """Treat parameters with three or more axes, such as stacked experts, as stacks of matrices. false: AdamW updates them.
    Inside a program's AdamW, the default is true."""
    split: dict[str, Parts | tuple[Parts, ...]] = Field(default_factory=dict)
    """Fused matrices that are really several: a name or pattern, such as "*.qkv.weight", and the number or the sizes of the parts
    into which its rows divide."""
    sharding: WireDtype | None = None
    """Divide the matrices among the workers of each host. Each updates its own and sends the updates to the others of its host in
    this dtype. null: every worker updates all."""
    whole_matrices: bool = False
    """Update a matrix that is sharded over several hosts as a whole, which sends it between them uncompressed. false: where
    gradients are compressed, or inside a program's AdamW, each host treats its own rows as a matrix. A run that has begun with
    whole matrices keeps them, unless it is inside a program's AdamW."""
    adamw_lr: float = Field(ADAMW_LR, gt=0)
    """The peak learning rate of all parameters that AdamW updates. The schedule multiplies it."""
    adamw_betas: tuple[Beta, Beta] = (0.9, 0.95)
    """Decay rates of AdamW's first and second moment."""
    adamw_weight_decay: float = Field(0.1, ge=0)
    """Each step removes adamw_lr × adamw_weight_decay of a weight that AdamW updates. Embeddings, norms and biases do not
    decay."""

    @property
    def matrix_roles(self) -> set[Role]:
        roles: dict[Role, bool] = {"matrix": True, "conv": self.conv, "other": self.experts}
        return {role for role, wanted in roles.items() if wanted}

    def of_group(self, algorithm: str, own: Mapping[str, Any]) -> dict[str, Any]:
        """Returns all settings of a parameter group: its own, and otherwise this config's; both are checked.

        AdamW's settings are those that begin with ``adamw_``; the group has them without that prefix.
        """
        fields = [name for name in type(self).model_fields if name not in OPTIMIZER_WIDE_SETTINGS]
        # `names` maps each key of the group to the config's field.
        if algorithm == ADAMW:
            names = {name.removeprefix("adamw_"): name for name in fields if name.startswith("adamw_")}
        else:
            names = {name: name for name in fields if not name.startswith("adamw_")}
        unknown = sorted(own.keys() - names.keys())
        if unknown:
            raise TypeError(f"a group with algorithm={algorithm!r} has no {unknown[0]!r}; it knows {', '.join(names)}")
        # Not strict, so that a script may give a list where the config has a tuple, as in `betas`.
        checked = self.model_validate(dict(self) | {names[key]: value for key, value in own.items()}, strict=False)
        return {key: getattr(checked, name) for key, name in names.items()}

    def build(self, module: nn.Module) -> Optimizer:
        groups = [part for group in self.groups(module) for part in self._complex_apart(group)]
        groups.sort(key=lambda group: not self._has_matrices(group))  # matrices come first
        if not self._has_matrices(groups[0]):
            raise UserError(f"{type(module).__name__} has no weight matrix for {self.name}; use optimizer.name=adamw")
        optimizer: Any = self.optimizer(groups, **{name: value for name, value in self if name not in BUILD_ONLY_SETTINGS})
        # The constructor does not take `sharding`. Run and the Trainers get only the optimizer, and read the setting here.
        optimizer.config = optimizer.config.model_copy(update={"sharding": self.sharding})
        return cast(Optimizer, optimizer)

    def _has_matrices(self, group: Mapping[str, Any]) -> bool:
        return group["role"] in self.matrix_roles and group.get("algorithm") != ADAMW

    def _complex_apart(self, group: dict[str, Any]) -> list[dict[str, Any]]:
        """Divides a group of matrices into the real ones, and the complex ones, which AdamW steps."""
        if not self._has_matrices(group):
            return [group]
        real = group | {"params": [(name, p) for name, p in group["params"] if not p.is_complex()]}
        others = group | {"params": [(name, p) for name, p in group["params"] if p.is_complex()], "algorithm": ADAMW}
        return [part for part in (real, others) if part["params"]]

    def share(self, optimizer: Optimizer, world: World, replicated: bool) -> None:
        # Runs once the workers are known, and applies the setting `sharding`.
        if self.sharding is None:
            return
        if not replicated:
            raise UserError("optimizer.sharding is for strategies whose workers stay equal, such as ddp: set it to null")
        if world.elastic:
            raise UserError("optimizer.sharding needs fixed workers, and those of an elastic run come and go: set it to null")
        cast(Any, optimizer).shard(world, self.sharding)
