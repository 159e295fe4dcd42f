"""``compressed`` and its settings ``quantized``, ``ef21`` and ``econtrol``: gradients are compressed and averaged in every step.

All workers apply the same mean to the same optimizer, so the recipe is DDP's. `compression/` has the compressors and the rules.

The three settings use the quantizer ``row_column``. It cuts matrices into small blocks, the tiles, and gives each row and each
column of a tile a scale.

Backward passes a step's gradients to ``reduce_in_place``, some parameters at a time, and that to a ``GradientMean``. Usually this
is a ``GroupedMean``, which fuses them into a few messages. Each of several hosts averages its own workers first, and each of its
processes sends a part (`in_groups.py`). Gradients that are not finite never enter the error feedback.

In two other cases, each parameter is sent by itself: if a hub or another process passes the messages on, and if a host's only
worker has another compressor.

Among many senders, an exchange has two phases, like a reduce-scatter and an all-gather. Each sender is then the server of one
slice: it averages that slice and compresses the mean, which leaves a ``SERVER_ERROR``. See `compression/means/reducers.py`.

A gradient is ``[L, entries]``, where L counts this process's workers: one, unless they are simulated.

Checkpoints call the methods under "states": see `roles.py`.
"""

from collections.abc import Iterator, Mapping, Sequence
from typing import Any, ClassVar, Literal

import torch
from pydantic import Field
from torch import Tensor

from disttrain.compression import EF14, EF21, CompactEF14, Compressor, EControl, Feedback, NoFeedback, PowerSGD, RowColumn
from disttrain.compression.base import MissingMethod
from disttrain.compression.feedback.states import is_expendable
from disttrain.compression.means.compressed_mean import CompressedMeanConfig
from disttrain.compression.means.gradient_mean import MeanByParameter, StepOptions
from disttrain.compression.means.grouped_mean import GroupedMean, Packing, packing_for, plan_for, whole_states, without_index
from disttrain.compression.means.moving_states import LaidOutStates, move_states
from disttrain.compression.means.reducers import SERVER_ERROR
from disttrain.core.following_defaults import FollowingDefaults
from disttrain.core.parameters import ParameterSlice
from disttrain.strategies.base import share_of_ddp, strategies
from disttrain.strategies.every_step import InGroupsConfig
from disttrain.strategies.in_groups import InGroups
from disttrain.strategies.needs import Capability, Need, needs_of_compression
from disttrain.strategies.roles import (
    HasStateLayouts,
    HasStatesByParameter,
    OnlyAveragesGradients,
    StateLayout,
    report_lost_errors,
)
from disttrain.worlds.group_lanes import GroupLanes, lanes_without_groups, sends_directly
from disttrain.worlds.messages import EMPTY_HEADER

FEEDBACK_OF_ROW_COLUMN = {1: EF14(decay=0.8), 2: EF14(decay=0.9), 3: EF14(decay=0.9), 4: EF14(decay=0.9)}
"""By bits, the default feedback of ``row_column``. An old error says little about the present weights."""
FEEDBACK_OF_QUANTIZED = {1: CompactEF14(decay=0.8), 2: CompactEF14(), 3: CompactEF14(), 4: NoFeedback()}
"""By bits, the feedback of ``quantized``."""
KEEPS_SCALES = "keeps_scales"
"""With this key in a saved arrangement, a run that began without tiles goes on without them. ``compressed`` always does."""


class Compressed(OnlyAveragesGradients, HasStateLayouts, HasStatesByParameter, InGroups):
    """Averages compressed gradients in every step, with error feedback if the config has a rule for it.

    Under DDP, FSDP and a delay, the methods that reduce run on the gradient lane, one portion after another. ``settle`` may
    run there too, or in DDP's hook before a pass's first job. All other methods run in the training loop's thread, when no such
    job is left. So no lock is needed.
    """

    temporary_copies = 4.0
    mean: MeanByParameter | GroupedMean

    def __init__(self, config: "CompressedConfig") -> None:
        super().__init__(config)
        self._lanes_without_groups: GroupLanes | None = None
        self._packing_of_a_new_run = packing_for(config)
        # A checkpoint may change these two: see rearrange().
        self._packing = self._packing_of_a_new_run
        self._keeps_scales = False
        self._saved_group_size: int | None = None
        self._saved_packing: Packing | None = None

    def arrange(self, group_size: int, order: Sequence[int] | None) -> None:
        super().arrange(group_size, order)
        self._lay_out_states()

    def _lay_out_states(self) -> None:
        """Creates ``mean`` for the present groups, with new states of error feedback."""
        layout = self.layout
        whole = self.world.part.whole(layout)  # the unsharded model's; it differs only under FSDP
        mean = MeanByParameter(self.config, self.gradients or self.world)
        self.mean = mean  # frees the old states before the new ones are allocated
        # A hub or a sharded worker's leader passes the messages on. Both need a payload for each parameter.
        self._is_relayed = self.group_lanes is None and not sends_directly(self.world)
        if self._is_relayed:
            self._packing = Packing.BY_WIDTH
        if self.group_lanes is None and self._packing is not Packing.TILES:
            mean.begin(layout, self.world, self.x.dtype, self.x.device, self.seed, whole=whole, relays_parts=True)
        else:
            self.mean = GroupedMean(self.config, self._senders(), layout, whole, self.x, self.seed, self._packing)
        self._reduced: set[str] = set()  # the parameters of this step so far
        self._unread_flag: Tensor | None = None  # whether the last exchange was finite
        self._finite = True

    def _senders(self) -> GroupLanes:
        if self.group_lanes is not None:
            return self.group_lanes
        if self._lanes_without_groups is None:
            self._lanes_without_groups = lanes_without_groups(self.world)
        return self._lanes_without_groups

    def _repack(self) -> None:
        """Moves the states into this run's packing, if a checkpoint had them in another one."""
        packing = Packing.BY_WIDTH if self._is_relayed or self._keeps_scales else self._packing_of_a_new_run
        if packing is self._packing:
            return
        old = LaidOutStates.of(self.mean, self._senders())
        old.offload()
        self._packing = packing
        self._lay_out_states()
        move_states(old, LaidOutStates.of(self.mean, self._senders()), self.x.device)

    # --- a step ------------------------------------------------------------------------------------------------------

    def reduce(self, units: Sequence[ParameterSlice], gradients: Sequence[Tensor]) -> list[Tensor]:
        """Returns the gradients' mean. The step ends when all of its parameters were reduced."""
        self._note_params(units)
        means = self.mean.reduce(units, gradients)
        self._end_a_complete_exchange()
        return means

    def reduce_in_place(self, params: Sequence[ParameterSlice], gradients: Sequence[Tensor]) -> None:
        self._note_params(params)
        self.mean.reduce_(params, gradients)
        self._end_a_complete_exchange()

    def before_the_first_job(self) -> None:
        """Commits the last step, unless that has been done. Inside a job, the CPU would wait for the GPU."""
        self.settle()

    def _note_params(self, params: Sequence[ParameterSlice]) -> None:
        """Notes that ``params`` are reduced now, and begins a step if they are its first."""
        names = {param.name for param in params}
        was_interrupted = bool(names & self._reduced)  # a parameter comes again before all have come
        if was_interrupted or not self._reduced:
            self.settle()
            self._repack()
            self._reduced = set()
            is_compressed = int(self.mean.exchanges) >= self.config.warmup_steps
            scale = None if self.context.loss_scale is None else self.context.loss_scale()
            header = self.world.header(0, self.work, lambda: self.context.validity.next_gradient(self.x))
            if header.update is None:  # not an elastic run, so the gradients are weighted by their samples already
                header = EMPTY_HEADER
            self.mean.begin_step(StepOptions(is_compressed, self.context.find_unused_parameters, scale, header))
        self._reduced |= names

    def _end_a_complete_exchange(self) -> None:
        """Ends the exchange if all parameters have come. Reading its flag would wait for a GPU, so there that is put off."""
        if len(self._reduced) < len(self.layout.params):
            return
        self._reduced = set()
        self._unread_flag, attendance = self.mean.end_step()
        if attendance is not None:
            self.context.validity.note(attendance)  # an elastic run may have left this worker's gradients out
        if not self._unread_flag.is_cuda:
            self.settle()

    def settle(self) -> None:
        """Reads whether the last step's gradients were all finite, and if so commits the step. On a GPU, this synchronizes."""
        finite = self._unread_flag
        if finite is None:
            return
        self._unread_flag = None
        assert self.gradients is not None
        with self.gradients.on_its_stream():
            self._finite = bool(finite)
        if self.group_lanes is None and self.world.shard_group.size > 1:
            # A sharded worker's processes must all commit, or none. A GroupedMean has compared their flags already.
            self._finite = not self._in_any_process(not self._finite)
        if self._finite:
            self.mean.commit_step()

    def _in_any_process(self, is_true: bool) -> bool:
        """Returns the logical or over all processes of a sharded worker. Inside a job, it must use the lane's own channel."""
        if self.gradients is not None and self.gradients.is_inside:
            return bool(self.gradients.over_parts(torch.tensor(int(is_true), device="cpu")))
        return self.world.shard_group.any(is_true)

    def before_step(self) -> bool:
        """Lets the optimizer step only if all workers' gradients were finite."""
        self.settle()
        return self._finite

    # --- states ------------------------------------------------------------------------------------------------------

    def join(self) -> None:
        """Drops this worker's error feedback. Its model is the common one anyway."""
        for state in self.local.values():
            state.zero_()
        self.mean.lose_estimates(0)  # row 0 is this worker; only rules such as EF21 keep estimates of the gradient

    @property
    def shared(self) -> dict[str, Tensor]:
        return self.mean.shared

    @property
    def local(self) -> dict[str, Tensor]:
        return self.mean.local

    @property
    def state_layouts(self) -> dict[str, StateLayout]:
        """Each state covers fragment 0, which is the whole model, and has no padding between parameters."""
        return {kind: StateLayout((0,), is_packed=True, size_of=size_of) for kind, size_of in self.mean.entries_by_kind().items()}

    def states_by_parameter(self) -> dict[str, dict[str, Tensor]]:
        return self.mean.states_by_parameter()

    def load_states(self, states: Mapping[str, Mapping[str, Tensor]]) -> None:
        self.mean.load_states(states)

    def load_server_errors(self, errors: Mapping[str, Tensor]) -> None:
        self.mean.load_server_errors(errors)

    @property
    def arrangement(self) -> dict[str, int]:
        own = {"relays_parts": 1, "joins": int(self._packing is not Packing.APART)}
        if self._packing is Packing.TILES:
            own["tiles"] = 1
        return super().arrangement | own

    def rearrange(self, saved: Mapping[str, int]) -> None:
        """Lays out the states as the saved run did, to read them. :meth:`_repack` moves them before the first step."""
        self._keeps_scales = not saved.get("tiles") and (KEEPS_SCALES in saved or self.config.name == "compressed")
        leaves_tiles = self._keeps_scales and self._packing is Packing.TILES
        if leaves_tiles:
            self.context.notify("note: gradients keep the checkpoint's scales; a new run uses tiles, which are faster")
        if not self.local and saved.get("joins") and not leaves_tiles:  # without states, any groups will do
            return
        self._saved_group_size = saved.get("group_size", 1)
        # Only row_column joins parameters, and only in groups.
        joins = saved.get("joins") or self._saved_group_size == 1 or not isinstance(self.config.compressor, RowColumn)
        self._saved_packing = Packing.TILES if saved.get("tiles") else Packing.BY_WIDTH if joins else Packing.APART
        if self._packing is not self._saved_packing:
            self._packing = self._saved_packing
            self._lay_out_states()
        super().rearrange(saved)

    def adopt(self, saved: Sequence[Mapping[str, Tensor]]) -> str:
        """Takes over the error feedback of other workers. States that are cheap to lose, the expendable ones, begin anew."""
        report_lost_errors(saved[0])
        for name, state in self.local.items():
            if is_expendable(name):
                state.zero_()
        self._adopt_states(saved)
        estimates = ", and all estimates begin at the shared one" if self.config.feedback.means else ""
        return f"error feedback begins anew where its state is not at hand{estimates}" if self.local else ""

    def _adopt_states(self, saved: Sequence[Mapping[str, Tensor]]) -> None:
        """Copies the saved states. If they were cut into other parts, it joins them to whole parameters and cuts them anew."""
        size = self._saved_group_size or self.group_size  # of the saved run's groups
        mean = self.mean
        packing = self._saved_packing or self._packing
        are_tiles = packing is Packing.TILES
        if size == self.group_size == 1 and (self.world.part.restores_by_parameter or not are_tiles):
            mean.adopt(saved)
            return
        servers = len(saved) // size if SERVER_ERROR in without_index(saved[0]) else 1
        # This is how the saved run has joined the parameters, and cut them into parts.
        if size == 1 and not are_tiles:
            packing = Packing.APART
        plan = plan_for(self.config, self.layout, self.layout, size, servers, packing)
        rule = self.config.feedback
        has_all = without_index(saved[0]).keys() >= {*rule.local, *rule.shared}
        if has_all and size == self.group_size and mean.has_the_stacks_of(plan):
            mean.adopt(saved)
        else:
            mean.load_whole(whole_states(saved, self.config, self.layout, plan))

    @property
    def description(self) -> str:
        sent = self.mean.wire_bytes
        compressor = self.config.compressor
        try:
            # nominal_delta is the share of a vector's squared norm that compression is sure to keep.
            is_coarse = compressor.nominal_delta < 0.5 and not isinstance(compressor, RowColumn)
        except MissingMethod:  # without error feedback, a compressor needs no bound
            is_coarse = False
        advice = ""
        if is_coarse:
            advice = "; with so few bytes, use SGD: Adam and Muon learn much worse, except with row_column"
        sender = "worker" if self.group_size == 1 else "group"
        cost = f"{sent:,} bytes per step and {sender}{share_of_ddp(self, sent)}"
        return f"{self.groups_text}{self.mean.description}: {cost}{advice}"


@strategies.register
class CompressedConfig(CompressedMeanConfig, InGroupsConfig, FollowingDefaults):
    """Gradients are compressed and averaged in every step, with error feedback."""

    name: Literal["compressed"] = "compressed"
    runs: ClassVar = Compressed
    is_for_gradients: ClassVar[bool] = True
    feedback: Feedback = EF14()
    """What happens to the part of a gradient that compression leaves out. With row_column, the default's decay is 0.9, and 0.8
    for one bit."""
    warmup_steps: int = Field(0, ge=0)
    """Steps at the start in which gradients are not compressed."""

    @classmethod
    def defaults_for(cls, given: Mapping[str, Any]) -> Mapping[str, Any]:
        if cls.model_fields["feedback"].default != EF14():  # a subclass has its own rule
            return {}
        compressor = given.get("compressor")
        settings = dict(compressor) if isinstance(compressor, Compressor | dict) else {}
        bits = settings.get("bits", RowColumn().bits)
        is_row_column = settings.get("name") == "row_column" and type(bits) is int and bits in FEEDBACK_OF_ROW_COLUMN
        return {"feedback": FEEDBACK_OF_ROW_COLUMN[bits]} if is_row_column else {}

    def needs(self) -> Iterator[Need]:
        yield from needs_of_compression(self, relays_parts=True)
        if isinstance(self.compressor, PowerSGD):
            yield Need(Capability.FIXED_MEMBERS, "the compressor power_sgd", "a step needs two exchanges", "use another")
        yield from super().needs()


@strategies.register
class QuantizedConfig(CompressedConfig):
    """Gradients are averaged in every step, and sent in four bits or fewer. Under DDP, it needs next to no memory."""

    name: Literal["quantized"] = "quantized"  # type: ignore[assignment]
    bits: Literal[1, 2, 3, 4] = 4
    """Bits of a gradient's entry."""
    compressor: Compressor = RowColumn(bits=4)
    """It is row_column with these bits. For another one, use the strategy compressed."""
    feedback: Feedback = NoFeedback()
    """What happens to the part of a gradient that compression leaves out. The default is none for four bits, and otherwise
    ef14_compact, which keeps half a byte for each parameter."""

    @classmethod
    def defaults_for(cls, given: Mapping[str, Any]) -> Mapping[str, Any]:
        bits = given.get("bits", 4)
        if type(bits) is not int or bits not in FEEDBACK_OF_QUANTIZED:
            return {}
        return {"compressor": RowColumn(bits=bits), "feedback": FEEDBACK_OF_QUANTIZED[bits]}  # type: ignore[arg-type]

    def check_settings(self) -> None:
        super().check_settings()
        if self.compressor != RowColumn(bits=self.bits):
            raise ValueError("quantized's compressor follows from bits: remove it and set bits, or use the strategy compressed")
        if isinstance(self.feedback, NoFeedback) and self.bits <= 2:
            raise ValueError(f"with bits={self.bits}, gradients lose too much without error feedback: use feedback ef14_compact")


@strategies.register
class EF21Config(CompressedConfig):
    """``compressed`` with the rule of EF21 (arXiv 2106.05203), and gradients in three bits."""

    name: Literal["ef21"] = "ef21"  # type: ignore[assignment]
    compressor: Compressor = RowColumn(bits=3)
    """How gradients are compressed. With fewer bits, EF21 falls behind DDP: use quantized."""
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
