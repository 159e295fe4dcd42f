"""Local updates for thin links: one bit for each parameter and round, while workers go on training.

Each worker trains alone for a round, and sends the signs of what has changed; error feedback sends the rest later. The mean is
applied ``delay`` steps after the round. With A the anchor (the common model), D a worker's delta, and D̄ their compressed mean:

    A ← A − αD̄        x ← x + D − αD̄

So a worker replaces its own delta by the mean, and keeps what it has learned since the round closed. Nothing is counted twice,
because the next delta is taken from the new anchor. The decayed error feedback is SparseLoCo's (arXiv 2508.15706), the update
LOSCAR-SGD's (arXiv 2605.20866).

In fragments, each part of the model has such rounds of its own, and they close in turn (Streaming DiLoCo, arXiv 2501.18512).

Uncompressed, with α = 1 and a whole round of delay, this is CoCoD-SGD (arXiv 1906.12043).

With weights in 16 bits, small steps move only a few weights, by whole units of their last bit. Signs need several rounds for such
a delta, and workers cannot make up for what is dropped. So errors do not decay there, and the run ends with more exchanges.

Workers also improve their own steps, for no bytes: see `momentum_pull.py` and `refined_steps.py`. The mean of such steps is
shorter than each of them, so α grows with the number of workers. None of this is from a paper: see
`simulations/benchmarks/README.md`.
"""

from collections.abc import Iterator
from itertools import zip_longest
from typing import Any

import torch
from torch import Tensor
from torch.optim import Optimizer

from disttrain.compression import EF14, LowBit, ScaledSign
from disttrain.compression.means.compressed_mean import CompressedMean
from disttrain.compression.vector_passes import chunks
from disttrain.core.parameters import Layout
from disttrain.optim import Muon
from disttrain.optim.muon import OrthogonalMomentum
from disttrain.strategies.local_updates.engine import LocalUpdates
from disttrain.strategies.local_updates.fragments import Fragment, equal_fragments
from disttrain.strategies.local_updates.outer_step import OuterStep
from disttrain.strategies.optimizer_kind import OptimizerKind, Steps
from disttrain.strategies.roles import ToleratesLateRounds
from disttrain.strategies.thin_link import defaults, refined_steps
from disttrain.strategies.thin_link.late_rounds import LateRounds
from disttrain.strategies.thin_link.momentum_pull import MomentumPull
from disttrain.strategies.thin_link.offload import is_short_of_memory, state_bytes
from disttrain.strategies.thin_link.overshoot import Overshoot, sampled
from disttrain.strategies.thin_link.refined_steps import RefinedSteps
from disttrain.worlds.messages import Attendance, Header
from disttrain.worlds.process.memory import shares_memory_with_cpu
from disttrain.worlds.world import CPU, InFlight, World

LAST_EXCHANGES = 3
"""The maximum number of exchanges at the end of a run with a compressor. Each sends what the previous one has left out."""
LAST_EXCHANGES_IN_16_BITS = 8
NEGLIGIBLE = 0.05
"""The last exchanges stop when a mean's largest entry is below this share of the largest in the whole run."""
MOST_MISSES = 2
"""A delta that is left out of a round is sent with the next. After more misses in a row, a worker without a backlog drops it."""
LONE_SENDER = 1.001
"""The number of senders if one worker trains on without the others. Just above 1, it keeps the outer step of two workers."""
LONG = 0.0
"""A sentinel for the number of senders. The mean has a delta of several rounds' steps, and gets a plain outer step."""


class ThinLink(ToleratesLateRounds, LocalUpdates):
    """The strategy ``thin_link``. It adds `late_rounds.py`, `refined_steps.py` and `momentum_pull.py` to the engine.

    The engine (`local_updates/engine.py`) calls :meth:`close` at a round's end, :meth:`note_arrival` when it has the mean, and
    :meth:`apply` when the mean is due. It holds each fragment's error feedback in ``_means``, and its exchange in ``_pending``.
    ``backlog`` is None unless workers train on during late rounds. All methods of this class run in the training loop's thread.
    Only the inherited :meth:`average` runs on the lane.

    ``outer`` is chosen anew for each mean, and must be equal on all workers. So it follows the optimizer and the precision of the
    worker that has begun the run. Refining and the momentum pull depend on each worker's own optimizer.

    Attributes:
        refines: bool ``[1, 1]``: whether workers refine their steps. It may be changed before :meth:`register_optimizer`, or be
        restored.
        step_kind: the kind of steps that the optimizer of the run's first worker makes.
        was_left_out: whether the last mean has left out a worker of this process.
    """

    is_separable = True  # it supports sharded workers
    temporary_copies = 2.0
    optional_state = ("senders", "refined")
    may_retime = False
    """Whether :meth:`retime` may be called; set it before :meth:`begin`."""
    in_16_bits = False
    """Whether the worker that has begun the run has weights in 16 bits."""
    _has_agreed = False

    def __init__(self, config: Any) -> None:
        super().__init__(config)
        self.refines = torch.tensor([[config.refines_steps]], device=CPU)
        self.was_left_out = False

    def begin(self, x: Tensor, layout: Layout, world: World, seed: int = 0) -> None:
        self._agree_on_precision(x, world)
        self.state_device = self._choose_state_device(x, world)
        # For each fragment, the effective number of workers in its last mean. The default outer step grows with it.
        self._senders = torch.full((1, self.num_fragments), world.size // self.group_size, dtype=torch.float64, device="cpu")
        self._pulls: list[MomentumPull] = []
        self._run_has_pull = False  # whether the run's first worker pulls; that decides everybody's outer step
        self.step_kind = Steps.PROPORTIONAL
        self._has_adapters = defaults.has_adapters(world.part.whole(layout))
        self._ending: set[int] = set()  # the fragments in their last exchanges, which get a plain mean
        self._is_draining = False
        self._fit_outer(0)
        super().begin(x, layout, world, seed)
        self._late = LateRounds(self)
        self.backlog = self._late.backlog
        self._refined = RefinedSteps(self, self._late, self.refines)
        if self.config.leaves_outer_step_open:  # an outer step that is chosen later may have a momentum
            self.momentum = torch.zeros_like(self.anchor)
        self.keep_deltas(self._dtype_of_deltas(x))
        self._overshoot = Overshoot(len(self.fragments))
        self._misses = [0] * len(self.fragments)  # the means in a row that have left out this worker's delta
        # A mean's *peak* is its largest absolute entry. Each fragment has that of its last mean, and the highest so far.
        self._last_peak = torch.zeros(1, len(self.fragments), device=self.anchor.device)
        self._highest_peak = torch.zeros_like(self._last_peak)

    def _agree_on_precision(self, x: Tensor, world: World) -> None:
        """Takes :attr:`in_16_bits` from the run's first worker. With such weights, the default errors do not decay."""
        own = self.context.weights_have_16_bits or x.element_size() == 2
        if not self._has_agreed:  # sites may differ, and must end with the same exchanges
            self._has_agreed = True
            self.in_16_bits = world.founders(in_16_bits=own)["in_16_bits"]
        if self.in_16_bits and self.config.has_usual_feedback:
            self.config = self.config.model_copy(update={"feedback": EF14()})

    def _dtype_of_deltas(self, x: Tensor) -> torch.dtype:
        # bfloat16 is enough for a delta that is compressed to few bits. What it rounds off stays in x, for the next delta.
        coarse = x.dtype == torch.float32 and isinstance(self.config.compressor, ScaledSign | LowBit)
        return torch.bfloat16 if coarse and self.delay else self.dtype

    def _choose_state_device(self, x: Tensor, world: World) -> torch.device | None:
        """Returns the CPU if the state is offloaded, and None if it stays with the parameters."""
        offload = self.config.offload
        if offload is None:
            has_momentum = self.config.leaves_outer_step_open or self.config.outer_momentum > 0
            keeps_old_errors = CompressedMean.copies_of_errors(world) > 1
            offload = is_short_of_memory(x, state_bytes(has_momentum, keeps_old_errors, self.config.refines_steps))
        return CPU if offload and x.device != CPU else None

    def divide(self, layout: Layout) -> list[Fragment]:
        return equal_fragments(layout, self.num_fragments, self.period)

    def register_optimizer(self, optimizer: Optimizer) -> None:
        """Sets up the momentum pull, the refining and the outer step for an optimizer, before its first step."""
        super().register_optimizer(optimizer)
        own_kind = self.context.optimizer_kind.find(optimizer)
        run_kind = self.context.validity.optimizer or own_kind
        may_pull = self.config.momentum_pull != 0
        self._run_has_pull = run_kind.is_muon and may_pull
        if not isinstance(optimizer, OrthogonalMomentum):
            if self.config.momentum_pull and not run_kind.is_muon:
                name = f"{type(optimizer).__module__}.{type(optimizer).__name__}"
                raise ValueError(f"strategy.momentum_pull is for disttrain's Muon and COSMOS, not for {name}: remove it")
        elif may_pull:
            pull = MomentumPull(optimizer, self)
            if pull.locations:
                self._pulls.append(pull)
        if own_kind.steps is Steps.NORMALISED:
            self.expect_adams_steps()
        self.step_kind = run_kind.steps
        self._fit_outer(0)

    @property
    def _run_kind(self) -> OptimizerKind | None:
        """The kind of optimizer that decides everybody's outer step; None before :meth:`register_optimizer`."""
        return self.context.validity.optimizer or self.context.optimizer_kind.own

    def expect_adams_steps(self) -> None:
        self._refined.expect_adams_steps(self.in_16_bits or self.context.weights_have_16_bits or self.x.element_size() == 2)

    @property
    def _pull_share(self) -> float:
        """The share of the momentum pull."""
        if not self._pulls:
            return 0.0
        if self.config.momentum_pull:
            return float(self.config.momentum_pull)
        pulls_by_default = isinstance(self._pulls[0].optimizer, Muon) or bool(self.refines)
        return defaults.MOMENTUM_PULL_SHARE if pulls_by_default else 0.0

    def _fit_outer(self, number: int) -> None:
        """Fits the outer step to the senders of a fragment's exchange, unless the user has set a part of it."""
        senders = float(self._senders[0, number])
        total_steps = self.context.total_steps
        if self._is_plain(number):
            self.outer = OuterStep()
        elif self._chooses_outer_step and self._deltas_are_refined:
            self.outer = defaults.for_refined(senders, self.period, total_steps, self._has_adapters)
        elif self._chooses_outer_step:
            self.outer = defaults.for_fragments(senders, self.step_kind, self.period, total_steps, self._has_adapters)
        elif self.config.sets_outer_step:
            self.outer = self.config.outer
        else:
            self.outer = defaults.for_whole_models(senders, self._run_has_pull)

    def _is_plain(self, number: int) -> bool:
        """Returns whether a fragment's mean is applied as it is, without an outer learning rate or momentum."""
        return number in self._ending or self._has_long_delta(number)

    def _has_long_delta(self, number: int) -> bool:
        """Returns whether a fragment's last mean has a delta with the steps of several rounds: see `backlog.py`."""
        return float(self._senders[0, number]) == LONG

    @property
    def _chooses_outer_step(self) -> bool:
        """Whether the run chooses the outer step itself, usually with a rate above 1. SGD never gets such a step."""
        return self.config.leaves_outer_step_open and self.step_kind is not Steps.PROPORTIONAL

    @property
    def _deltas_are_refined(self) -> bool:
        """Whether the worker that has begun the run refines its deltas."""
        return self.step_kind is Steps.NORMALISED and bool(self.refines) and not self.in_16_bits

    @property
    def _errors_fade(self) -> bool:
        """Whether error feedback decays, so that a part of what compression leaves out is never sent."""
        return bool(self._means) and getattr(self.config.feedback, "decay", 1) < 1

    def retime(self, period: int, delay: int, anew: bool = False) -> None:
        """Changes the length of rounds and their delay. All workers must call it between the same two steps.

        With ``anew``, all fragments' rounds begin at this step. Nothing may be in flight then.
        """
        assert self.may_retime, "otherwise checkpoints would lack the change"
        if period < 1 or not 0 <= delay <= period:
            raise ValueError(f"rounds of {period} steps cannot have a delay of {delay}")
        self.timetable.change(max(0, self.steps), period, delay, anew)
        self._fit_outer(0)

    # --- a round -----------------------------------------------------------------------------------------------------

    def open(self) -> None:
        super().open()
        self._refined.begin_sums()

    def count_step(self, is_missed: bool = False, row: int = 0) -> None:
        if self.backlog is not None and not is_missed:
            self.backlog.count_step(row)
            self._refined.after_own_step(row)

    @property
    def flights_due(self) -> list[InFlight]:
        """The exchanges that the next tick would wait for. The driver puts the tick off until they have arrived."""
        tick = self.steps + 1
        turns = enumerate(zip(self.timetable.ages(tick), self.timetable.landings(tick), strict=True))
        return self._pending.flights(number for number, (age, mean_is_due) in turns if mean_is_due or age == 0)

    def after_step(self) -> None:
        self._refined.before_tick()
        super().after_step()

    def close(self, fragment: Fragment) -> None:
        self.land(fragment)  # if its delay is a whole round
        self.post_and_keep(fragment)
        if self.delay == 0:
            self.land(fragment)
            if not self._misses[fragment.number]:  # a worker that was left out keeps its work in x
                self._reset_to_anchor(fragment)

    def _describe(self, fragment: Fragment) -> Header:
        """Weights the deltas by their steps. Except at the run's end, a round may close without them, as the next has them."""
        number, work, update = self._late.describe(super()._describe(fragment))
        if update is not None:
            update = update._replace(may_be_late=not self._is_draining)
        return Header(number, work, update)

    def note_arrival(self, fragment: Fragment, attendance: Attendance) -> None:
        """Records the mean's number of senders, for the outer step, and whether the mean lacks this worker's delta."""
        number = fragment.number
        self._senders[0, number] = self._count_senders(number, attendance)
        self.was_left_out = bool(attendance.left_out)
        if self.backlog is not None:
            self.backlog.note_arrival(number, attendance.left_out)
            return
        if not attendance.left_out:
            self._misses[number] = 0
            return
        self._misses[number] += 1
        self._sent_of(fragment).zero_()  # with D = 0 its work stays in x, and is part of its next delta
        if self._misses[number] > MOST_MISSES:
            self._reset_to_anchor(fragment)

    def _count_senders(self, number: int, attendance: Attendance) -> float:
        """Returns the effective number of workers in a fragment's new mean, or the sentinel ``LONG``."""
        if attendance.has_long_delta:
            return LONG
        expects_others = self.backlog is not None and self._senders[0, number] != 1  # exactly 1: it has always been alone
        min_senders = LONE_SENDER if expects_others else 1.0
        return max(min_senders, attendance.weights.effective_number)

    def apply(self, fragment: Fragment, mean: Tensor) -> Tensor:
        """Makes the outer step of a fragment's anchor, and moves each worker by x ← x + D − αD̄."""
        self._note_peak(fragment.number, mean)
        self._fit_outer(fragment.number)
        if self._chooses_outer_step and self._overshoots(fragment, mean):
            self.outer = OuterStep()
            fragment.of(self.momentum).zero_()
        left_out, apart = self._late.note_landing(fragment)  # rows of x; both are empty without a backlog
        sent = self.sent_deltas(fragment)
        if self._pull_share and not self._is_plain(fragment.number):
            for pull in self._pulls:
                pull.apply(fragment, sent, mean, left_out, self._pull_share)
        self.outer.shape_(mean, fragment.layout, self.x.device, self.whole_layout.d)
        direction = super().apply(fragment, mean)
        for row in left_out:  # with D = 0 its work stays in x, and is part of its next delta
            sent[row].zero_()
        self._move_workers(fragment, sent, direction, apart)
        if self._errors_fade and self._has_long_delta(fragment.number) and fragment.number not in self._ending:
            self._move_errors_into_models(fragment)
        return direction

    def _note_peak(self, number: int, mean: Tensor) -> None:
        """Records the size of a mean, by which the last exchanges of the run decide when to stop."""
        low, high = mean.aminmax()  # a norm might round differently on another host, and drain() would hang
        self._last_peak[:, number] = self.world.shard_group.max(torch.maximum(-low, high))
        self._highest_peak[:, number].clamp_(min=self._last_peak[:, number])

    def _move_workers(self, fragment: Fragment, sent: Tensor, direction: Tensor, apart: list[int]) -> None:
        """Adds D − αD̄ to the workers' parameters, except in the rows that stay ``apart`` from the anchor."""
        for chunk in chunks(sent, fragment.layout.d):  # all at once would need another copy of the model
            shift = sent[:, chunk].to(self.dtype, copy=True).sub_(direction[:, chunk], alpha=self.outer.lr)
            for row in apart:
                shift[row].zero_()
            for x in map(fragment.of, self._refined.moved):
                x[:, chunk].add_(shift.to(x.device))

    def _overshoots(self, fragment: Fragment, mean: Tensor) -> bool:
        return self._overshoot.detect(fragment.number, self.part.sample(fragment, mean, sampled), self.outer.lr)

    def _move_errors_into_models(self, fragment: Fragment) -> None:
        """Moves the compression errors of long deltas into the workers' models. As errors, they would decay too soon."""
        compressed = self._means[fragment.number]
        for x in map(fragment.of, self._refined.moved):
            for param in compressed.layout.params:
                param.flat(x).sub_(compressed.memory.of(param)["error"].to(x.device))
        compressed.forget_errors()

    def _reset_to_anchor(self, fragment: Fragment) -> None:
        for x in map(fragment.of, self._refined.moved):
            x.copy_(fragment.of(self.anchor))

    # --- the end -----------------------------------------------------------------------------------------------------

    def finish(self) -> Tensor:
        """Drains all fragments concurrently, so that their last exchanges do not wait for each other's latency."""
        if self.steps > 0:
            generators = map(self._draining, self.fragments, self.timetable.ages(self.steps))
            for _ in zip_longest(*generators):  # advances them in turn, until all have ended
                pass
        return self.evaluation()

    def drain(self, fragment: Fragment, steps: int) -> None:
        for _ in self._draining(fragment, steps):
            pass

    def _draining(self, fragment: Fragment, steps: int) -> Iterator[None]:
        """Applies the pending mean, and closes the open round. Further exchanges send what its compression has left out.

        The generator yields whenever an exchange has started, so that :meth:`finish` can interleave the fragments.

        If errors fade, the anchor moves to about the mean of the workers' models, without an outer step. Old errors are dropped,
        because workers have made up for them. A pending exchange moves only the anchor: no step is left to make up for its error.
        """
        compressed = self._means[fragment.number] if self._means else None
        fades = self._errors_fade
        self._is_draining = True
        if compressed is not None and fades:
            self._ending.add(fragment.number)
            mean = self.take(fragment)
            if mean is not None:
                fragment.of(self.anchor).sub_(mean)
            compressed.forget_errors()
        self.land(fragment)
        for _ in range(self._max_last_exchanges(steps)):
            self.close(fragment)
            yield
            self.land(fragment)
            self._ending.add(fragment.number)
            if compressed is not None and compressed.holds_errors:
                compressed.holds_errors = False  # from now on, errors are also sent for entries that have not changed
                if not fades and steps == 0:
                    continue  # nothing had changed, so all errors were held back, and a small mean is no reason to stop
            if self._was_last_mean_negligible(fragment):
                break

    def _max_last_exchanges(self, steps: int) -> int:
        """Returns how many exchanges may end a fragment whose open round has so many ``steps``."""
        if self._means:
            return LAST_EXCHANGES_IN_16_BITS if self.in_16_bits else LAST_EXCHANGES
        has_unsent_steps = steps > 0 or self.backlog is not None  # ``steps`` lacks those made while a round was late
        return 1 if has_unsent_steps else 0

    def _was_last_mean_negligible(self, fragment: Fragment) -> bool:
        return bool((self._last_peak <= NEGLIGIBLE * self._highest_peak)[0, fragment.number])

    # --- when the weights are replaced -------------------------------------------------------------------------------

    def join(self) -> None:
        super().join()
        self._late.clear()
        self._refined.begin_sums()

    def rejoin(self, row: int = 0) -> bool:
        keeps_its_model = self._late.rejoin(row)
        self._refined.begin_sums(row)
        return keeps_its_model

    def recover(self) -> None:
        if self.backlog is not None:
            self._pending.settle()  # late exchanges hold this worker's tensors too
        super().recover()

    def restart(self, origin: Tensor) -> None:
        super().restart(origin)
        self._refined.begin_sums()
        self._ending.clear()
        self._is_draining = False
        self._highest_peak.zero_()

    # --- state and descriptions --------------------------------------------------------------------------------------

    @property
    def lag(self) -> int:
        return max(super().lag, 0 if self.backlog is None else self.backlog.longest())

    def backlog_state(self) -> dict[str, Any] | None:
        return self._late.state(self._pending.settled_slots)

    def restore_backlog(self, saved: dict[str, Any] | None) -> None:
        self._late.restore(saved, self._pending.settled_slots)

    def settle(self) -> None:
        super().settle()
        if self.may_retime:  # exchanges of an earlier delay may be in flight
            self._pending.settle(waits=self.backlog is None, shard_group=self.world.shard_group)

    @property
    def description(self) -> str:
        notes = [super().description, self.optimizer_note]
        chosen = [f"momentum_pull {self._pull_share:g}"] if self._pull_share else []
        if self._pull_share or self._run_has_pull or self.num_fragments > 1:
            notes.append(", ".join([*chosen, self.outer.description]))
        notes.append(self.refining_note)
        if self.backlog is not None:
            notes.append("workers train on if a round is late")
        if self._means and self.in_16_bits and self.config.feedback == EF14():
            notes.append("errors do not decay, for the weights have 16 bits")
        return "; ".join(filter(None, [*notes, self.offload_note]))

    @property
    def optimizer_note(self) -> str:
        if self._run_kind is None:
            return ""
        adapters = ", with LoRA's adapters" if self._has_adapters and self._chooses_outer_step else ""
        return f"optimizer_kind {self.step_kind.value}{adapters}"

    @property
    def refining_note(self) -> str:
        if self._refined.refiner is None:
            return ""
        return f"workers make every {refined_steps.STEPS} steps of a round isotropic"

    @property
    def offload_note(self) -> str:
        why = "" if self.config.offload else ", for the GPU would be short of it"
        return "" if self.state_device is None else f"its state is in the host's memory{why}"

    @property
    def warning(self) -> str:
        return "; ".join(filter(None, [self._warning_of_rounds, self._warning_of_the_kind, self._warning_of_offloading]))

    @property
    def _warning_of_the_kind(self) -> str:
        depends_on_it = self.config.leaves_outer_step_open or bool(self.refines)
        if self._run_kind is None or not (self._run_kind.is_assumed and depends_on_it):
            return ""
        return (
            f"no small copy of the optimizer could be stepped, so the rounds assume that it is like {self.step_kind.value}: "
            "set strategy.optimizer_kind to sgd, adam or muon"
        )

    @property
    def _warning_of_offloading(self) -> str:
        if self.state_device is None or not shares_memory_with_cpu(self.x.device):
            return ""
        return "strategy.offload=true frees nothing, because this GPU and the CPU share one memory: remove it"

    @property
    def _warning_of_rounds(self) -> str:
        if self._late.waits_against_the_config and not self.may_retime:
            return "strategy.waits=false is for elastic runs: these workers wait for a late round"
        if self._chooses_outer_step:  # it gives way to a plain one if it overshoots
            return ""
        max_lr = 2 * (1 + self.outer.momentum) / (1 + 2 * self.outer.momentum)  # Nesterov's limit, if workers reach their minimum
        if self.outer.lr > max_lr:
            return f"outer_lr above {max_lr:.2f} oscillates if the model converges within a round"
        return ""

    @property
    def shared(self) -> dict[str, Tensor]:
        states = {}
        if self._means:
            states["largest"] = self._highest_peak
        if self._run_has_pull or self.num_fragments > 1 or not self.config.waits:
            states["senders"] = self._senders
        if self.may_retime:
            states["timetable"] = self.timetable.state
            states["refines"] = self.refines
        if self.num_fragments > 1:
            states["last_means"] = self._overshoot.state
        return super().shared | states

    @property
    def local(self) -> dict[str, Tensor]:
        return super().local | self._refined.local
