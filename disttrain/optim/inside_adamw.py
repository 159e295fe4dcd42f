"""Gives the matrices of a program's own AdamW the update of COSMOS, Muon or SOAP, and sends nothing between hosts for that.

AdamW steps everything as ever, so its object, groups, rates, state and checkpoints stay. The matrices' old weights are kept
during that step, and their new ones are then overwritten. Each host treats its own rows as a matrix: see `matrix_pieces.py`.

AdamW's first moment is the momentum of COSMOS and Muon. The rest of a rule's state is an average over about 20 steps. It is not
saved, and begins anew after a restart, in COSMOS from that momentum.
"""

from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from inspect import unwrap
from itertools import chain, zip_longest
from math import prod
from typing import Any

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from disttrain.core.batching import in_batches
from disttrain.core.errors import UserError
from disttrain.optim.base import OptimizerConfig
from disttrain.optim.matrices import MatrixOptimizerConfig, state_dtype
from disttrain.optim.matrix_optimizer import Group, State
from disttrain.optim.matrix_pieces import HostBlock, SteppedMatrix
from disttrain.worlds.shards import Cut, Holders

LR_RATIO = 0.4
"""At a rate that suits AdamW, COSMOS's usual ``lr_ratio`` of 0.2 gains less."""
DEFAULTS = {"lr_ratio": LR_RATIO, "experts": True}
"""These differ from those of the optimizers themselves. Stacked weights may be most of a model's hidden matrices."""
WAVE_ENTRIES = 2**24
"""A process computes the directions of about so many entries at a time."""
OF_THE_PROGRAM = ("lr", "weight_decay", "betas", "momentum", "sharding", "adamw_lr", "adamw_betas", "adamw_weight_decay")
"""The settings that do not apply, because the program's optimizer has them."""
ADAMS = ("torch.optim.adamw.AdamW", "torch.optim.adam.Adam", "deepspeed.ops.adam.fused_adam.FusedAdam")
"""The classes whose step is known. A subclass counts only if it inherits that step: its own may skip, or keep other weights."""


def for_a_programs_adamw(config: OptimizerConfig) -> MatrixOptimizerConfig:
    """Returns the settings with the defaults that hold here. Raises a UserError for those that do not apply."""
    if not isinstance(config, MatrixOptimizerConfig):
        raise UserError(f"a loop of its own and DeepSpeed keep their optimizer, so they cannot get {config.name}: set "
                        "optimizer.name to cosmos, muon or soap, which work inside the program's AdamW")  # fmt: skip
    for name in config.model_fields_set.intersection(OF_THE_PROGRAM):
        raise UserError(f"optimizer.{name} does not apply, because {config.name} works inside this program's AdamW: remove it, "
                        "and set the rate, the decay and the betas in the program")  # fmt: skip
    unset = type(config).model_fields.keys() - config.model_fields_set
    return config.model_copy(update={name: value for name, value in DEFAULTS.items() if name in unset})


def is_an_adam(optimizer: Optimizer) -> bool:
    known: list[Any] = [base for base in type(optimizer).__mro__ if _full_name(base) in ADAMS]
    return any(unwrap(base.step) is unwrap(type(optimizer).step) for base in known)  # torch wraps each class's step


def _full_name(kind: type) -> str:
    return f"{kind.__module__}.{kind.__name__}"


def refuse_other_optimizers(optimizer: Optimizer, name: str) -> None:
    """Raises a UserError unless the optimizer makes AdamW's step. Adam does so without weight decay."""
    kind = type(optimizer)
    cure = "use torch's AdamW or DeepSpeed's FusedAdam, or remove optimizer.name"
    if not is_an_adam(optimizer):
        raise UserError(f"{name} works inside AdamW, and the program's {_full_name(kind)} makes another step: {cure}")
    for group in optimizer.param_groups:
        says_so = group.get("decoupled_weight_decay") or getattr(optimizer, "adam_w_mode", 0)
        is_decoupled = says_so or isinstance(optimizer, torch.optim.AdamW)
        if group.get("maximize") or (group["weight_decay"] and not is_decoupled):
            raise UserError(f"{name} works inside AdamW, and the program's {kind.__name__} maximizes, or adds its weight decay "
                            f"to the gradient: {cure}")  # fmt: skip


class MatrixUpdates:
    """Overwrites AdamW's update of some matrices. All ``holders`` must make the same calls.

    Args:
        config: must name its ``ns_dtype``.
        by_holder: the matrices, with the pieces of each of the ``holders``.
        holders: the processes of this host that share the matrices; None if this one has its blocks alone.
    """

    def __init__(
        self, config: MatrixOptimizerConfig, by_holder: Sequence[Sequence[SteppedMatrix]], holders: Holders | None
    ) -> None:
        kind: Any = config.optimizer
        self._rule = kind([nn.Parameter(torch.zeros(1, 1, device="cpu"))])  # only its mathematics is used
        self._settings = config.of_group(config.name, {})
        self._borrows_momentum = "momentum" in self._rule.rowwise_entries  # SOAP's is rotated
        self._holders = holders
        self._rank = 0 if holders is None else holders.rank
        self._pieces = [matrix.piece for matrix in by_holder[self._rank]]
        self._blocks = [
            HostBlock(alike[0].columns, [(each.piece.start, each.piece.length) for each in alike])
            for alike in zip(*by_holder, strict=True)
        ]
        self._owners = _owners_of(self._blocks, len(by_holder))
        self._states: dict[int, State] = {}  # like all below, by the number of a matrix
        self._steps = [0] * len(self._blocks)
        self._groups: dict[int, Group] = {}  # the program's, during a step
        self._old: dict[int, Tensor] = {}

    @property
    def state(self) -> list[Tensor]:
        return [tensor for _, state in sorted(self._states.items()) for tensor in state.values()]

    @property
    def state_bytes(self) -> int:
        own = (block for block, owner in zip(self._blocks, self._owners, strict=True) if owner == self._rank and block.shape[0])
        return 4 * sum(prod(shape) for block in own for shape in self._state_shapes(block.shape).values())

    @property
    def step_bytes(self) -> int:
        """The memory of the old weights."""
        return sum(piece.length * piece.tensor.element_size() for piece in self._pieces)

    def _state_shapes(self, shape: tuple[int, ...]) -> dict[str, tuple[int, ...]]:
        shapes: dict[str, tuple[int, ...]] = self._rule.state_shapes(shape, self._settings)
        return {name: each for name, each in shapes.items() if name != "momentum" or not self._borrows_momentum}

    def before_step(self, optimizer: Optimizer) -> None:
        """Torch's checkpoints step at the rate 0 to create AdamW's state, which must not begin ours."""
        read: list[Group] = [group | {"lr": float(group["lr"])} for group in optimizer.param_groups]  # a rate may be on a GPU
        groups = {id(tensor): group for group in read if group["lr"] > 0 for tensor in group["params"]}
        self._groups = {
            number: groups[id(piece.tensor)]
            for number, piece in enumerate(self._pieces)
            if id(piece.tensor) in groups and self._blocks[number].shape[0]
        }
        self._old = {number: self._pieces[number].of(self._pieces[number].tensor).clone() for number in self._groups}

    @torch.no_grad()
    def after_step(self, optimizer: Optimizer) -> None:
        is_skipped = bool(getattr(optimizer, "found_inf", False))  # a GradScaler lets a fused AdamW skip the step itself
        stepped = [number for number in self._groups if self._pieces[number].tensor.grad is not None and not is_skipped]
        by_owner = defaultdict[int, list[int]](list)
        for number in stepped:
            by_owner[self._owners[number]].append(number)
        portions = (in_batches(own, lambda number: prod(self._blocks[number].shape), WAVE_ENTRIES) for own in by_owner.values())
        for wave in zip_longest(*portions, fillvalue=()):
            self._step_a_wave(list(chain(*wave)), optimizer)
        self._old = {}

    def _step_a_wave(self, numbers: list[int], optimizer: Optimizer) -> None:
        """Brings gradients and momenta to the blocks' owners, and moves each piece along the direction that comes back."""
        pieces = [self._pieces[number] for number in numbers]
        owners = [self._owners[number] for number in numbers]
        lengths = [self._blocks[number].lengths for number in numbers]
        inputs = [self._inputs_of(number, optimizer) for number in numbers]
        like = inputs[0].new_empty(0)
        if self._holders is not None:
            inputs = self._holders.collect([Cut((len(inputs[0]), sum(each)), 1, each) for each in lengths], owners, inputs)
        own = [number for number in numbers if self._owners[number] == self._rank]
        computed = dict(self._directions({number: self._blocks[number].filled(x) for number, x in zip(own, inputs, strict=True)}))
        directions = [self._blocks[number].pieces_of(computed[number]) for number in own]
        if self._holders is not None:
            directions = self._holders.spread([Cut((sum(each),), 0, each) for each in lengths], owners, directions, like)
        for number, piece, direction in zip(numbers, pieces, directions, strict=True):
            group = self._groups[number]
            lr = group["lr"]
            decayed = self._old.pop(number).to(direction.dtype).mul_(1 - lr * group["weight_decay"])
            piece.of(piece.tensor).copy_(decayed.sub_(direction, alpha=lr))

    def _inputs_of(self, number: int, optimizer: Optimizer) -> Tensor:
        piece = self._pieces[number]
        tensors: list[Any] = [piece.tensor.grad, *([optimizer.state[piece.tensor]["exp_avg"]] if self._borrows_momentum else [])]
        return torch.stack([piece.of(each) for each in tensors]).to(state_dtype(piece.tensor))

    def _directions(self, inputs: Mapping[int, Tensor]) -> Iterator[tuple[int, Tensor]]:
        """Yields each block's update before the learning rate. Blocks that are alike are computed together."""
        stacks = defaultdict[tuple[Any, int, float], list[int]](list)
        for number, x in inputs.items():
            self._steps[number] += 1
            stacks[x.shape, self._steps[number], float(self._groups[number]["betas"][0])].append(number)
        for (_, step, beta), numbers in stacks.items():
            stacked = torch.stack([inputs[number] for number in numbers], dim=1)
            yield from zip(numbers, self._directions_of_a_stack(numbers, step, beta, stacked), strict=True)

    def _directions_of_a_stack(self, numbers: list[int], step: int, beta: float, inputs: Tensor) -> Tensor:
        g = inputs[0]
        settings = self._settings | {"betas": (beta, self._settings.get("betas", (0, 0))[1]), "momentum": beta}
        shapes = self._state_shapes(g.shape[1:])
        state = {
            name: torch.stack([self._states[number][name] for number in numbers]) if step > 1 else g.new_zeros(len(g), *shape)
            for name, shape in shapes.items()
        }
        if self._borrows_momentum:  # as it was before AdamW added this gradient, which the rule does again
            state["momentum"] = torch.lerp(g, inputs[1], 1 / beta) if beta else inputs[1]
        with torch.autocast(g.device.type, enabled=False):
            directions: Tensor | None = self._rule.direction(g, state, step, settings)
        for index, number in enumerate(numbers):
            self._states[number] = {name: state[name][index] for name in shapes}
        if directions is None:
            return torch.zeros_like(g)
        moves = g.any(dim=(1, 2), keepdim=True) if self._rule.normalises_steps else 1
        return directions * (moves * self._rule.scale(*g.shape[1:], settings))


def _owners_of(blocks: Sequence[HostBlock], num_processes: int) -> list[int]:
    """A process that has most of a block owns it, as under ZeRO-1 and 2. Any other block goes to the least loaded process."""
    loads = [0] * num_processes
    owners = [0] * len(blocks)
    for number in sorted(range(len(blocks)), key=lambda number: -prod(blocks[number].shape)):
        lengths = blocks[number].lengths
        has_a_holder = 4 * max(lengths) > 3 * sum(lengths)
        owners[number] = lengths.index(max(lengths)) if has_a_holder else loads.index(min(loads))
        loads[owners[number]] += sum(lengths)
    return owners
