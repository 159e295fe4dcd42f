"""The strategies that average gradients in every step: ``ddp`` and ``ddp_cast``. `compressed.py` has the others.

``ddp`` is torch's own ("PyTorch Distributed: Experiences on Accelerating Data Parallel Training", arXiv 2006.15704): buckets of
gradients are all-reduced while backward computes the next ones. In fp32 the result is bitwise identical to torch DDP's.
"""

from collections.abc import Iterator, Sequence
from typing import Annotated, ClassVar, Literal

import torch
from pydantic import Field
from torch import Tensor

from disttrain.compression.base import DTYPES
from disttrain.core.parameters import Unit
from disttrain.strategies.base import Strategy, StrategyConfig, strategies
from disttrain.strategies.delayed import Delayed
from disttrain.strategies.in_groups import InGroups, needs_of_groups
from disttrain.strategies.needs import Capability, Need
from disttrain.worlds.groups import check_division
from disttrain.worlds.messages import Packed, Result
from disttrain.worlds.parts import cut
from disttrain.worlds.weighing import Weights, rank_ordered_mean
from disttrain.worlds.world import World


class DDP(Strategy):
    """Leaves the averaging to torch's own all-reduce, which `driver/ddp/hook.py` starts for each bucket."""

    replicated = lockstep = averages_gradients = True


WIDENED_ENTRIES = 2**20
"""Entries of each worker that are in fp32 at a time, to save memory."""


class DDPCast(InGroups):
    """Averages gradients that are rounded to 16 bits, summed in fp32 in the workers' order, and rounded once more.

    It sends as much as a ring all-reduce in 16 bits, which would round after each of its n - 1 additions. In groups, only
    the groups' means are rounded.
    :meth:`reduce` and :meth:`reduce_whole` keep no state. Under DDP they run as jobs on the gradient lane.
    """

    temporary_copies = 3.0

    def reduce(self, units: Sequence[Unit], gradients: Sequence[Tensor]) -> list[Tensor]:
        return list(self.reduce_whole(torch.cat(list(gradients), dim=1)).split([unit.numel for unit in units], dim=1))

    def reduce_whole(self, x: Tensor) -> Tensor:
        if (groups := self.groups) is None:
            return (self.gradients or self.world).with_whole(self._mean, x, codec=Packed()).rows
        parts = groups.mean_by_parts(cut(x, groups.size), lambda place, own: self._mean(groups.across[place], own).rows)
        return parts.flatten(1)[:, : x.shape[1]].to(x.dtype)

    def _mean(self, lane: World, x: Tensor) -> Result:
        mean = lane.gather(self._part_of_mean(lane, x)).flatten(1)[:, : x.shape[1]].to(x.dtype)
        return Result(mean, True, lane.everybody(Weights(lane.size)))

    def _part_of_mean(self, lane: World, x: Tensor) -> Tensor:
        """Returns the rounded mean of the part ``[L, ⌈d/n⌉]`` that each worker computes for all."""
        dtype = DTYPES[self.config.dtype]
        received = lane.transpose(cut(x.to(dtype), lane.size)).transpose(0, 1)
        parts = received.split(WIDENED_ENTRIES, dim=-1)
        return torch.cat([rank_ordered_mean(part.float()).to(dtype) for part in parts], dim=-1)

    @property
    def description(self) -> str:
        return self.groups_text and f"{self.groups_text}in {self.config.dtype}"


class GradientConfig(StrategyConfig):
    """Base of the configs of strategies that average gradients during backward."""

    find_unused_parameters: bool = False
    """Set this if some parameters get no gradient in some steps. It takes some time in each step."""


class InGroupsConfig(GradientConfig):
    """Base of the configs of strategies that send gradients in fewer bits."""

    group_size: Annotated[int, Field(ge=1)] | None = None
    """Consecutive workers that first average exactly, and then send once together. null: those of a host, if the run has several
    hosts. 1: every worker sends for itself."""
    delay: Literal[0, 1] = 0
    """1: each mean is applied a step later, so that its whole exchange is hidden behind that step. Workers meanwhile make a trial
    step of their own. It needs 14 more bytes for each parameter."""
    delay_after: int = Field(16, ge=1)
    """Under a delay, the first steps that wait for their own mean. With fewer, a high learning rate may do lasting harm."""

    def check_world(self, world_size: int) -> None:
        check_division(world_size, self.group_size or 1)

    def needs(self) -> Iterator[Need]:
        yield from needs_of_groups(self.group_size or 1)
        if self.delay:
            yield Need(Capability.FIXED_MEMBERS, "delay=1", "all must apply each mean in the same step", "take thin_link")

    def build(self) -> Strategy:
        return Delayed(self, type(self).runs(self)) if self.delay else super().build()


@strategies.register
class DDPConfig(GradientConfig):
    """Gradients are averaged in every step, as by torch's DDP."""

    name: Literal["ddp"] = "ddp"
    runs: ClassVar = DDP

    def needs(self) -> Iterator[Need]:
        """Needs no whole model: FSDP averages inside a worker, and the driver between workers."""
        yield Need(Capability.FIXED_MEMBERS, "name=ddp", "torch all-reduces its gradients", "take auto, thin_link or compressed")


@strategies.register
class DDPCastConfig(InGroupsConfig):
    """Gradients are averaged in every step, and sent in 16 bits: half the bytes."""

    name: Literal["ddp_cast"] = "ddp_cast"
    runs: ClassVar = DDPCast
    dtype: Literal["bf16", "fp16"] = "bf16"
    """The format of the gradients that are sent. Sums are in fp32. fp16 is three bits more precise, but values beyond 65,504
    overflow, and the step is non-finite: it changes nothing."""

    def needs(self) -> Iterator[Need]:
        yield Need(Capability.FIXED_MEMBERS, "name=ddp_cast", "each averages a part of the gradients", "take compressed")
        yield from super().needs()
