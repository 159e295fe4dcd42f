"""``compressed``, ``ef21`` and ``econtrol``: gradients are compressed and averaged in every step, with error feedback.

All workers apply the same mean to the same optimizer, so the recipe is DDP's. `compression/` has the compressors and the rules.
"""

from collections.abc import Iterator, Mapping, Sequence
from functools import partial
from typing import Any, ClassVar, Literal

import torch
from pydantic import Field, model_validator
from torch import Tensor

from disttrain.compression import EF14, EF21, Compressor, EControl, Feedback, PowerSGD, RowColumn
from disttrain.compression.compressed_mean import CompressedMean, CompressedMeanConfig
from disttrain.compression.grouped_mean import GroupedMean, whole_states
from disttrain.core.parameters import Unit
from disttrain.strategies.base import share_of_ddp, strategies
from disttrain.strategies.every_step import InGroupsConfig
from disttrain.strategies.in_groups import InGroups
from disttrain.strategies.needs import Capability, Need, needs_of_compression
from disttrain.strategies.roles import Blocks, HasBlocks
from disttrain.worlds.messages import PLAIN, Attendance, Header

FADING = {1: EF14(decay=0.8), 2: EF14(decay=0.9), 3: EF14(decay=0.9), 4: EF14(decay=0.9)}
"""By bits, the default feedback of ``row_column``. An old error says little about the present weights."""


class Compressed(HasBlocks, InGroups):
    """Averages compressed gradients in every step, with error feedback.

    Under DDP, :meth:`reduce` and :meth:`_close` run on the gradient lane, one bucket after another, and under a delay for all
    parameters at once. All other methods run in the training loop's thread, when no such job is left. So no lock is needed.
    """

    temporary_copies = 4.0

    def __init__(self, config: "CompressedConfig") -> None:
        super().__init__(config)
        self.mean: CompressedMean | GroupedMean = CompressedMean(config)
        self._relays_parts = True
        self._saved_group_size: int | None = None

    def arrange(self, group_size: int) -> None:
        super().arrange(group_size)
        self._dtype, layout, device = torch.promote_types(self.x.dtype, torch.float32), self.layout, self.x.device
        self.mean = mean = CompressedMean(self.config)  # which frees the old states first
        if self.groups is None:
            whole = self.world.part.whole(layout)
            mean.begin(layout, self.world, self._dtype, device, self.seed, whole=whole, relays_parts=self._relays_parts)
        else:
            self.mean = GroupedMean(self.config, self.groups, layout, self._dtype, device, self.seed)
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
        self._finite = not self._in_any_process(not torch.stack(list(self._open.values())).all())
        self._open = {}
        self.context.soundness.note(attendance)
        if self._finite:
            self.mean.commit(header, attendance)

    def _in_any_process(self, is_true: bool) -> bool:
        """Asks the other processes of a sharded worker. A job needs its lane's own channel for that."""
        if self.gradients is not None and self.gradients.is_inside:
            return bool(self.gradients.over_parts(torch.tensor(int(is_true), device="cpu")))
        return self.world.site.any(is_true)

    def before_step(self) -> bool:
        return self._finite

    def join(self) -> None:
        """Drops this worker's error feedback. Its model is the common one anyway."""
        for state in self.local.values():
            state.zero_()
        if isinstance(self.mean, CompressedMean):
            self.mean.lose_estimates(0)

    @property
    def shared(self) -> dict[str, Tensor]:
        return self.mean.shared

    @property
    def local(self) -> dict[str, Tensor]:
        return self.mean.local

    @property
    def blocks(self) -> dict[str, Blocks]:
        mean = self.mean
        assert isinstance(mean, CompressedMean), "a sharded worker is in no group"
        return {kind: Blocks((0,), is_packed=True, size_of=partial(mean.entries_in, kind)) for kind in mean.memory.now}

    @property
    def arrangement(self) -> dict[str, int]:
        return super().arrangement | {"relays_parts": int(self._relays_parts)}

    def rearrange(self, saved: Mapping[str, int]) -> None:
        """The sharded workers of earlier releases have gathered their payloads, however many they were."""
        self._saved_group_size = saved.get("group_size", 1)
        has_relayed, self._relays_parts = self._relays_parts, bool(saved.get("relays_parts"))
        if has_relayed != self._relays_parts and self.groups is None:
            self.arrange(1)
        super().rearrange(saved)

    def adopt(self, saved: Sequence[Mapping[str, Tensor]]) -> None:
        """Into groups of another size, only the rule's own states are carried over. So one rounding error of a mean is lost."""
        if self._saved_group_size in (None, self.group_size):
            self.mean.adopt(saved)
            return
        assert self._saved_group_size is not None
        rule = self.config.feedback
        states = whole_states(saved, rule.local + rule.shared, self.layout, self._saved_group_size)
        self.mean.take_whole(states | {own: states[shared] for own, shared in rule.means.items()})

    @property
    def description(self) -> str:
        sent, compressor = self.mean.wire_bytes, self.config.compressor
        little = compressor.nominal_delta < 0.5 and not isinstance(compressor, RowColumn)
        advice = "; with so few bytes, take SGD: Adam and Muon learn much worse, except with row_column" if little else ""
        cost = f"{sent:,} bytes per step and {'worker' if self.groups is None else 'group'}{share_of_ddp(self, sent)}"
        return f"{self.groups_text}{self.mean.description}: {cost}{advice}"


@strategies.register
class CompressedConfig(CompressedMeanConfig, InGroupsConfig):
    """Gradients are compressed and averaged in every step, with error feedback."""

    name: Literal["compressed"] = "compressed"
    runs: ClassVar = Compressed
    feedback: Feedback = EF14()
    """What happens to the part of a gradient that compression leaves out. With row_column, the default's decay is 0.9, and 0.8
    for one bit."""
    warmup_steps: int = Field(0, ge=0)
    """Steps at the start in which gradients are not compressed."""

    @model_validator(mode="before")
    @classmethod
    def _default_feedback(cls, given: Any) -> Any:
        if not isinstance(given, dict) or "feedback" in given or cls.model_fields["feedback"].default != EF14():
            return given
        compressor = given.get("compressor")
        settings = dict(compressor) if isinstance(compressor, Compressor | dict) else {}
        bits = settings.get("bits", RowColumn().bits)
        is_ours = settings.get("name") == "row_column" and type(bits) is int and bits in FADING
        return given | {"feedback": FADING[bits]} if is_ours else given

    def needs(self) -> Iterator[Need]:
        yield from needs_of_compression(self, relays_parts=True)
        if isinstance(self.compressor, PowerSGD):
            yield Need(Capability.FIXED_MEMBERS, "the compressor power_sgd", "a step needs two exchanges", "take another")
        yield from super().needs()


@strategies.register
class EF21Config(CompressedConfig):
    """``compressed`` with the rule of EF21 (arXiv 2106.05203), and gradients in three bits."""

    name: Literal["ef21"] = "ef21"  # type: ignore[assignment]
    compressor: Compressor = RowColumn(bits=3)
    """How gradients are compressed. With fewer bits, EF21 falls behind DDP: take econtrol."""
    feedback: Feedback = EF21()
    """The rule of error feedback."""


@strategies.register
class EControlConfig(CompressedConfig):
    """``compressed`` with the rule of EControl (arXiv 2311.05645), and gradients in two bits."""

    name: Literal["econtrol"] = "econtrol"  # type: ignore[assignment]
    compressor: Compressor = RowColumn(bits=2)
    """How gradients are compressed."""
    feedback: Feedback = EControl()
    """The rule of error feedback."""
