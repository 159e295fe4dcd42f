"""The strategies that average gradients in every step: ``ddp``, ``ddp_cast`` and ``compressed``.

``ddp`` is torch's own ("PyTorch Distributed: Experiences on Accelerating Data Parallel Training", arXiv 2006.15704): buckets of
gradients are all-reduced while backward computes the next ones. In fp32 the result is bitwise identical to torch DDP's.
"""

from collections.abc import Iterator, Mapping, Sequence
from typing import ClassVar, Literal

import torch
from pydantic import Field
from torch import Tensor

from disttrain.compression.base import DTYPES
from disttrain.compression.compressed_mean import CompressedMean, CompressedMeanConfig
from disttrain.compression.power_sgd import PowerSGD
from disttrain.compression.reducers import cut
from disttrain.core.parameters import Layout, Unit
from disttrain.strategies.base import Strategy, StrategyConfig, share_of_ddp, strategies
from disttrain.strategies.needs import Capability, Need, needs_of_compression
from disttrain.strategies.roles import Blocks, HasBlocks
from disttrain.worlds.messages import PLAIN, Attendance, Header, Packed, Result
from disttrain.worlds.weighing import Weights, rank_ordered_mean
from disttrain.worlds.world import World


class DDP(Strategy):
    """Leaves the averaging to torch's own all-reduce, which `driver/ddp/hook.py` starts for each bucket."""

    replicated = lockstep = averages_gradients = True


WIDENED_ENTRIES = 2**20
"""Entries of each worker that are in fp32 at a time, to save memory."""


class DDPCast(Strategy):
    """Averages gradients that are rounded to 16 bits, summed in fp32 in the workers' order, and rounded once more.

    It sends as much as a ring all-reduce in 16 bits, which would round after each of its n - 1 additions.
    :meth:`reduce` and :meth:`reduce_whole` keep no state. Under DDP they run as jobs on the gradient lane.
    """

    replicated = lockstep = True
    temporary_copies = 3.0

    def reduce(self, units: Sequence[Unit], gradients: Sequence[Tensor]) -> list[Tensor]:
        return list(self.reduce_whole(torch.cat(list(gradients), dim=1)).split([unit.numel for unit in units], dim=1))

    def reduce_whole(self, x: Tensor) -> Tensor:
        return (self.gradients or self.world).with_whole(self._mean, x, codec=Packed()).rows

    def _mean(self, lane: World, x: Tensor) -> Result:
        mean = lane.gather(self._part_of_mean(lane, x)).flatten(1)[:, : x.shape[1]].to(x.dtype)
        return Result(mean, True, lane.everybody(Weights(lane.size)))

    def _part_of_mean(self, lane: World, x: Tensor) -> Tensor:
        """Returns the rounded mean of the part ``[L, ⌈d/n⌉]`` that each worker computes for all."""
        dtype = DTYPES[self.config.dtype]
        received = lane.transpose(cut(x.to(dtype), lane.size)).transpose(0, 1)
        parts = received.split(WIDENED_ENTRIES, dim=-1)
        return torch.cat([rank_ordered_mean(part.float()).to(dtype) for part in parts], dim=-1)


class Compressed(HasBlocks, Strategy):
    """Averages compressed gradients in every step, with error feedback.

    Under DDP, :meth:`reduce` and :meth:`_close` run on the gradient lane, one bucket after another. All other methods run in the
    training loop's thread. No lock is needed, because backward ends only after the last bucket's job.
    """

    replicated = lockstep = True
    temporary_copies = 4.0

    def __init__(self, config: "CompressedConfig") -> None:
        super().__init__(config)
        self.mean = CompressedMean(config)

    def begin(self, x: Tensor, layout: Layout, world: World, seed: int = 0) -> None:
        super().begin(x, layout, world, seed)
        self._dtype = torch.promote_types(x.dtype, torch.float32)
        self.mean.begin(layout, world, self._dtype, x.device, seed, whole=world.part.whole(layout))
        self._open: dict[str, Tensor] = {}  # for each parameter exchanged so far in this step, whether its vectors were finite
        self._finite, self._scale = True, 1.0

    def reduce(self, units: Sequence[Unit], gradients: Sequence[Tensor]) -> list[Tensor]:
        """Returns the gradients' mean. The states change only after all parameters of the step were reduced."""
        if any(unit.name in self._open for unit in units):  # the last exchange was interrupted
            self._open = {}
        if not self._open:
            self._scale = 1.0 if self.context.loss_scale is None else self.context.loss_scale()
        scale = self._scale
        true = [g if scale == 1.0 else g.to(self._dtype) / scale for g in gradients]
        lane = self.gradients or self.world
        header = self.world.header(0, self.work, lambda: self.context.soundness.next_gradient(self.x))
        if header.update is None:  # fixed workers have multiplied their gradients by their weights
            header = PLAIN
        if int(self.mean.exchanges) < self.config.warmup_steps:
            means, finite, attendance = self.mean.exchange_plainly(lane, units, true, header)
        else:
            means, finite, attendance = self.mean.exchange_update(lane, units, true, header, self.context.find_unused_parameters)
        self._close(units, finite, header, attendance)
        return [(mean if scale == 1.0 else mean * scale).to(g.dtype) for g, mean in zip(gradients, means, strict=True)]

    def _close(self, units: Sequence[Unit], finite: Tensor, header: Header, attendance: Attendance) -> None:
        """Notes that ``units`` are reduced. After the step's last unit, commits the exchange if all gradients were finite."""
        self._open |= dict.fromkeys((unit.name for unit in units), finite)
        if len(self._open) < len(self.layout.units):
            return
        self._finite = not self.world.site.any(not torch.stack(list(self._open.values())).all())
        self._open = {}
        self.context.soundness.note(attendance)
        if self._finite:
            self.mean.commit(header, attendance)

    def before_step(self) -> bool:
        return self._finite

    def join(self) -> None:
        """Drops this worker's error feedback. Its model is the common one anyway."""
        for state in self.local.values():
            state.zero_()
        self.mean.lose_estimates(0)

    @property
    def shared(self) -> dict[str, Tensor]:
        return self.mean.shared

    @property
    def local(self) -> dict[str, Tensor]:
        return self.mean.local

    @property
    def blocks(self) -> dict[str, Blocks]:
        return dict.fromkeys(self.mean.memory.now, Blocks((0,), is_packed=True))

    def adopt(self, saved: Sequence[Mapping[str, Tensor]]) -> None:
        self.mean.adopt(saved)

    @property
    def description(self) -> str:
        sent, little = self.mean.wire_bytes, self.mean.compressor.nominal_delta < 0.5
        advice = "; with so few bytes, take SGD: Adam and Muon learn much worse" if little else ""
        return f"{self.mean.description}: {sent:,} bytes per step and worker{share_of_ddp(self, sent)}{advice}"


class GradientConfig(StrategyConfig):
    """Base of the configs of strategies that average gradients during backward."""

    find_unused_parameters: bool = False
    """Set this if some parameters get no gradient in some steps. It takes some time in each step."""


@strategies.register
class DDPConfig(GradientConfig):
    """Gradients are averaged in every step, as by torch's DDP."""

    name: Literal["ddp"] = "ddp"
    runs: ClassVar = DDP

    def needs(self) -> Iterator[Need]:
        """Needs no whole model: FSDP averages inside a worker, and the driver between workers."""
        yield Need(Capability.FIXED_MEMBERS, "name=ddp", "torch all-reduces its gradients", "take auto, thin_link or compressed")


@strategies.register
class DDPCastConfig(GradientConfig):
    """Gradients are averaged in every step, and sent in 16 bits: half the bytes."""

    name: Literal["ddp_cast"] = "ddp_cast"
    runs: ClassVar = DDPCast
    dtype: Literal["bf16", "fp16"] = "bf16"
    """The format of the gradients that are sent. Sums are in fp32. fp16 is three bits more precise, but values beyond 65,504
    overflow, and the step is non-finite: it changes nothing."""

    def needs(self) -> Iterator[Need]:
        yield Need(Capability.FIXED_MEMBERS, "name=ddp_cast", "each averages a part of the gradients", "take compressed")


@strategies.register
class CompressedConfig(CompressedMeanConfig, GradientConfig):
    """Gradients are compressed and averaged in every step, with error feedback."""

    name: Literal["compressed"] = "compressed"
    runs: ClassVar = Compressed
    warmup_steps: int = Field(0, ge=0)
    """Steps at the start in which gradients are not compressed."""

    def needs(self) -> Iterator[Need]:
        yield from needs_of_compression(self)
        if isinstance(self.compressor, PowerSGD):
            yield Need(Capability.FIXED_MEMBERS, "the compressor power_sgd", "a step needs two exchanges", "take another")
