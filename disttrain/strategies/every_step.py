"""The strategies that average gradients in every step: ``ddp`` and ``ddp_cast``. `compressed.py` has the others.

``ddp`` is torch's own ("PyTorch Distributed: Experiences on Accelerating Data Parallel Training", arXiv 2006.15704): buckets of
gradients are all-reduced while backward computes the next ones. In fp32 the result is bitwise identical to torch DDP's.
"""

from collections.abc import Iterator, Sequence
from typing import Annotated, ClassVar, Literal

import torch
from pydantic import Field, field_validator
from torch import Tensor

from disttrain.compression.base import DTYPES
from disttrain.compression.means.pipelines import ByParts
from disttrain.compression.messages.by_width import FLAT, Stacking
from disttrain.core.parameters import ParameterSlice
from disttrain.core.tensors import is_on_cpu, overwrite
from disttrain.strategies.base import Strategy, StrategyConfig, strategies
from disttrain.strategies.delayed import Delayed
from disttrain.strategies.in_groups import InGroups, needs_of_groups
from disttrain.strategies.needs import Capability, Need
from disttrain.strategies.roles import OnlyAveragesGradients
from disttrain.worlds.group_lanes import check_division
from disttrain.worlds.messages import Packed, Result
from disttrain.worlds.parts import cut
from disttrain.worlds.weighing import Weights, rank_ordered_mean
from disttrain.worlds.world import World


class DDP(OnlyAveragesGradients, Strategy):
    """Leaves the averaging to torch's own all-reduce, which `routes/ddp/route.py` starts for each bucket."""

    replicated = True
    lockstep = True
    averages_gradients = True


WIDENED_ENTRIES = 2**20
"""Entries of each worker that are in fp32 at a time, to save memory."""


class DDPCast(OnlyAveragesGradients, InGroups):
    """Averages gradients that are rounded to 16 bits, summed in fp32 in the workers' order, and rounded once more.

    It sends as much as a ring all-reduce in 16 bits, which would round after each of its n - 1 additions. A group
    (`in_groups.py`) first averages exactly among its members, so only the groups' means are rounded. Under DDP, the methods that
    reduce run as jobs on the gradient lane.
    """

    temporary_copies = 3.0

    def arrange(self, group_size: int, order: Sequence[int] | None) -> None:
        super().arrange(group_size, order)
        self._dtype = DTYPES[self.config.dtype]
        self._by_parts: ByParts | None = None
        group_lanes = self.group_lanes
        if group_lanes is not None:  # each worker of a group averages its own part, with that part's owners in the other groups
            # Rounding ignores shapes, so the parameters are joined FLAT before they are cut into parts.
            stacking = Stacking(self.layout, lambda _: FLAT, group_lanes.num_parts, group_lanes.num_groups)
            # `local_rank` is a worker's rank in its group, `own` its parts, and across[local rank] its lane to the other groups.
            self._by_parts = ByParts(
                group_lanes, stacking, lambda local_rank, _, own, __: self._rounded_means(own, group_lanes.across[local_rank])
            )

    def reduce(self, units: Sequence[ParameterSlice], gradients: Sequence[Tensor]) -> list[Tensor]:
        if self._by_parts is not None:
            return self._by_parts.reduce(units, gradients)
        return [mean.to(gradient.dtype) for mean, gradient in zip(self._rounded_means(gradients), gradients, strict=True)]

    def reduce_in_place(self, params: Sequence[ParameterSlice], gradients: Sequence[Tensor]) -> None:
        if self._by_parts is not None:
            self._by_parts.reduce_(params, gradients)
        else:
            overwrite(gradients, self._rounded_means(gradients))

    def _rounded_means(self, gradients: Sequence[Tensor], lane: World | None = None) -> Sequence[Tensor]:
        """Copies the gradients into one vector in 16 bits, averages that, and returns a view of the mean for each gradient."""
        sizes = [gradient.shape[1] for gradient in gradients]
        rounded = gradients[0].new_empty(len(gradients[0]), sum(sizes), dtype=self._dtype)
        torch._foreach_copy_(rounded.split(sizes, dim=1), list(gradients))
        lane = lane or self.gradients or self.world
        result = lane.with_whole(self._mean, rounded, codec=Packed())  # a sharded worker's leader may send for all
        return result.rows.split(sizes, dim=1)

    def _mean(self, lane: World, x: Tensor) -> Result:
        """Averages in two phases: an all-to-all gives each worker one part to average, and an all-gather joins the parts."""
        mean = lane.gather(self._part_of_mean(lane, x)).flatten(1)[:, : x.shape[1]]
        return Result(mean, True, lane.everybody(Weights(lane.size)))

    def _part_of_mean(self, lane: World, x: Tensor) -> Tensor:
        """Returns the rounded mean of the part ``[L, ⌈d/n⌉]`` that each of the n workers computes for all."""
        received = lane.transpose(cut(x.to(self._dtype), lane.size)).transpose(0, 1)  # [n, L, ⌈d/n⌉], by sender
        if not is_on_cpu(received):  # one kernel; its order of summation does not matter, because nobody else adds this part
            return received.mean(0, dtype=torch.float32).to(self._dtype)
        parts = received.split(WIDENED_ENTRIES, dim=-1)
        return torch.cat([rank_ordered_mean(part.float()).to(self._dtype) for part in parts], dim=-1)

    @property
    def description(self) -> str:
        return f"{self.groups_text}in {self.config.dtype}" if self.groups_text else ""


class GradientConfig(StrategyConfig):
    """Base of the configs of strategies that average gradients during backward."""

    find_unused_parameters: bool = False
    """Set this if some parameters get no gradient in some steps. It takes some time in each step."""


class InGroupsConfig(GradientConfig):
    """Base of the configs of strategies that send gradients in fewer bits."""

    group_size: Annotated[int, Field(ge=1)] | None = None
    """Workers that first average exactly, and then send once together. null: those of a host, if the run has several
    hosts. 1: every worker sends for itself."""
    delay: Literal[0, 1] = 0
    """1: each mean is applied a step later, so that its whole exchange is hidden behind that step. Workers meanwhile make a trial
    step of their own. It needs 10 more bytes for each parameter."""
    delay_after: int = Field(16, ge=1)
    """Under a delay, the first steps that wait for their own mean. With fewer, a high learning rate may do lasting harm."""
    weight_bits: Literal["exact", "no_copy"] = "exact"
    """Only for a model that is sharded over several hosts. exact: each host keeps a copy of the weights, which gets their changes
    without loss. no_copy: saves that memory, and sends the whole weights in every pass."""

    @field_validator("weight_bits", mode="before")
    @classmethod
    def _is_no_number(cls, value: object) -> object:
        if str(value) in ("2", "4"):
            raise ValueError("weights are never rounded, and their exact changes mostly need fewer bits: remove this setting")
        return value

    def check_world(self, world_size: int) -> None:
        check_division(world_size, self.group_size or 1)

    def needs(self) -> Iterator[Need]:
        yield from needs_of_groups(self.group_size or 1)
        if self.delay:
            yield Need(Capability.FIXED_MEMBERS, "delay=1", "all must apply each mean in the same step", "use thin_link")

    def build(self) -> Strategy:
        if self.delay:
            return Delayed(self, inner=type(self).runs(self))
        return super().build()


def keeps_a_full_shard(config: StrategyConfig) -> bool:
    """Returns whether a strategy can serve a model that is sharded over several hosts. Others need a model on each host."""
    return isinstance(config, InGroupsConfig) and not config.delay


@strategies.register
class DDPConfig(GradientConfig):
    """Gradients are averaged in every step, as by torch's DDP."""

    name: Literal["ddp"] = "ddp"
    runs: ClassVar = DDP

    def needs(self) -> Iterator[Need]:
        """Needs no whole model: FSDP averages inside a worker, and the driver between workers."""
        yield Need(Capability.FIXED_MEMBERS, "name=ddp", "torch all-reduces its gradients", "use auto, thin_link or compressed")


@strategies.register
class DDPCastConfig(InGroupsConfig):
    """Gradients are averaged in every step, and sent in 16 bits: half the bytes."""

    name: Literal["ddp_cast"] = "ddp_cast"
    runs: ClassVar = DDPCast
    dtype: Literal["bf16", "fp16"] = "bf16"
    """The format of the gradients that are sent. Sums are in fp32. fp16 is three bits more precise, but values beyond 65,504
    overflow, and the step is non-finite: it changes nothing."""

    def needs(self) -> Iterator[Need]:
        yield Need(Capability.FIXED_MEMBERS, "name=ddp_cast", "each averages a part of the gradients", "use compressed")
        yield from super().needs()
