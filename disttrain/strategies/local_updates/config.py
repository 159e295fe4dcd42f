"""The settings that all methods of local updates share."""

from collections.abc import Iterator
from typing import Literal, NamedTuple

from pydantic import Field

from disttrain.compression import Compressor, Identity
from disttrain.compression.means.compressed_mean import CompressedMeanConfig
from disttrain.strategies.base import StrategyConfig
from disttrain.strategies.in_groups import needs_of_groups
from disttrain.strategies.local_updates.outer_step import OuterStep
from disttrain.strategies.needs import Capability, Need, needs_of_compression
from disttrain.worlds.group_lanes import check_division


class Landing(NamedTuple):
    """When and how a round's exchange reaches the workers."""

    delay: int = 0
    """The local steps from the round's end until its mean is applied."""
    fragments: int = 1
    mix: float = 0.0
    """The share of a worker's own parameters that stays, where a method resets them to the anchor."""


class LocalUpdatesConfig(CompressedMeanConfig, StrategyConfig):
    """Base of all methods' configs; a ``compressor`` other than ``identity`` compresses the deltas."""

    period: int = Field(12, ge=1)
    """Local steps in a round."""
    warmup_steps: int = Field(0, ge=0)
    """Steps at the start in which gradients are averaged, as under ddp."""
    compressor: Compressor = Identity()
    """The compressor for what workers exchange after a round."""
    group_size: int = Field(1, ge=1)
    """Workers in a group. They average gradients in every step, and the groups exchange what a round has changed. 1:
    no groups."""
    inner: Literal["ddp", "zero1", "fsdp"] = "ddp"
    """What the members of a group divide among them. ddp: only the batch. zero1: also the optimizer's state (arXiv 1910.02054).
    fsdp: also trained parameters and gradients (arXiv 2304.11277). A group is then one worker, as under training.sharding=fsdp.
    With training.precision=bf16, fsdp then computes with all parameters of a block rounded to bf16."""
    find_unused_parameters: bool = False
    """Set this if some parameters get no gradient in some steps of the warm-up or of a group."""

    @property
    def outer(self) -> OuterStep:
        """The outer step. The default averages the workers' parameters; a method with an outer optimizer overrides this."""
        return OuterStep()

    @property
    def landing(self) -> Landing:
        """When and how means are applied. The default is at once, for the whole model."""
        return Landing()

    @property
    def has_ddp(self) -> bool:
        """Whether torch's DDP averages gradients in some steps."""
        return self.warmup_steps > 0 or (self.group_size or 1) > 1

    @property
    def compresses(self) -> bool:
        """Whether deltas need more than a plain all-reduce."""
        keeps_estimates = bool(self.feedback.shared)  # as EF21 does
        return not isinstance(self.compressor, Identity) or keeps_estimates or self.reducer not in ("auto", "all_reduce")

    def check_settings(self) -> None:
        if self.inner != "ddp" and (self.group_size or 1) == 1:
            raise ValueError(f"inner={self.inner} shards inside replica groups, and group_size=1 has none: set group_size")
        if self.inner == "fsdp" and self.warmup_steps:
            raise ValueError(f"inner=fsdp averages gradients inside groups only: warmup_steps={self.warmup_steps} must be 0")
        if self.find_unused_parameters and not self.has_ddp and self.group_size is not None:
            raise ValueError("find_unused_parameters=true is for gradients that DDP averages, in warmup_steps or in groups")

    def check_world(self, world_size: int) -> None:
        check_division(world_size, self.group_size or 1)

    def needs(self) -> Iterator[Need]:
        yield from needs_of_groups(self.group_size or 1, self.inner)
        if self.warmup_steps:
            for capability in (Capability.FIXED_MEMBERS, Capability.WHOLE_MODEL):
                yield Need(capability, f"warmup_steps={self.warmup_steps}", "torch's DDP makes them", "set warmup_steps=0")
        if self.inner != "fsdp":  # groups are equal, so no process has to join the others' payloads
            yield from needs_of_compression(self)
        if not getattr(self.build(), "is_separable", False):  # the method does not support sharded workers
            yield Need(Capability.WHOLE_MODEL, f"name={self.name}")

    def check_steps(self, steps: int) -> None:
        if steps < self.warmup_steps + self.period:
            warmup = f" after strategy.warmup_steps={self.warmup_steps}" if self.warmup_steps else ""
            raise ValueError(
                f"steps={steps} is less than a round: shorten strategy.period={self.period}{warmup}, or use strategy.name=local"
            )
