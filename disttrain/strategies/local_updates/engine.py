"""The round loop of all local-update methods: workers train alone for a round, and then average their changes.

Each fragment has rounds of its own; most methods have one fragment, with all parameters. A round has three stages:

1. It closes after ``period`` steps. Each worker computes its delta, and posts it: it starts the exchange on a lane.
2. The exchange is in flight, while training may go on for ``delay`` steps.
3. The mean delta is applied (``land``): the loop waits for it if necessary, and the outer step moves the anchor by it.

The engine holds the state that all methods need. That is the anchor, which is the global model and equal on all workers, the
outer momentum, one pending exchange for each fragment, and the timetable. A method defines how a round closes, and how its mean
is applied. Begin to read at ``after_step``, which the driver calls.

A delta is the parameters at a round's start minus those at its end, in float32. If all workers began at the same anchor, the mean
delta is equivalent to the mean of the parameters. But it has smaller rounding errors, and can be compressed.

In shapes, ``d_f`` is a fragment's number of entries. A process may hold or send less than all of them, in two ways:

- A group of workers averages gradients in every step, and so has one model (``has_parts``). Each member keeps and sends only its
  part of the deltas and of their error feedback: ``parts[f].own`` cuts that out, and ``parts[f].whole`` gathers it again. The
  anchor and the outer momentum stay whole, so that any worker can evaluate or export the model without the others.
- A sharded worker has several processes, each with a ``part`` of the model. ``layout`` and ``fragments`` then describe this
  process's vector, and ``whole_layout`` and ``whole_fragments`` the model.
"""

from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import NamedTuple

import torch
from torch import Tensor

from disttrain.compression import EF14
from disttrain.compression.means.compressed_mean import CompressedMean
from disttrain.compression.means.grouped_mean import stacking_for
from disttrain.compression.means.vector_parts import SentParts, Uncut, VectorParts
from disttrain.compression.vector_passes import in_chunks
from disttrain.core import random
from disttrain.core.parameters import Layout
from disttrain.core.products import lengths
from disttrain.core.tensors import fresh_zeros
from disttrain.strategies.base import share_of_ddp
from disttrain.strategies.local_updates.config import Landing as Landing, LocalUpdatesConfig as LocalUpdatesConfig
from disttrain.strategies.local_updates.fragments import Fragment, fragments_of
from disttrain.strategies.local_updates.timetable import DELAY, PERIOD, SINCE, Timetable
from disttrain.strategies.pending import Pending
from disttrain.strategies.roles import Cadence, HasStateLayouts, StateLayout, steps_late, trains_on
from disttrain.strategies.rounds import InRounds
from disttrain.worlds.messages import Attendance, Floats, Header, Message, length_of
from disttrain.worlds.traffic import all_gather_wire_bytes
from disttrain.worlds.world import InFlight, Lane, World

NOTING_STEPS = 2
"""The steps at the start of a run in fragments that record which entries change: see ``CompressedMean.note_changes``."""
NOT_FINITE = "some worker's parameters are not finite any more"
TOO_LARGE = (
    "the mean update is over 1,000 times as large as the weights; check every worker's learning rate, or set the strategy's "
    "guard=false if that is meant"
)


class Arrival(NamedTuple):
    """The result of a fragment's exchange."""

    fragment: int
    mean: Tensor
    """This process's part of the mean ``[1, d_f]``; zero if nobody has counted."""
    finite: Tensor
    attendance: Attendance


def _is_finite(mean: Tensor) -> Tensor:
    largest: Tensor = torch.linalg.vector_norm(mean, float("inf"))  # isfinite() alone would copy all entries
    return largest.isfinite()


class LocalUpdates(HasStateLayouts, InRounds):
    """The base of local-update methods. A subclass defines :meth:`close`, and may override :meth:`land` and :meth:`drain`.

    Threads: :meth:`average` and the ``_average*`` methods run as a job on the lane. The job reads the lent delta, and writes the
    fragment's error feedback, but never touches the parameters or the anchor. All other methods run in the training loop's
    thread. That includes :meth:`_receive`, which takes the job's result and commits the error feedback. No lock is needed,
    because each fragment has its own error feedback, and at most one exchange in flight. In elastic and sharded runs, the jobs of
    several fragments may be pipelined on threads of their own, of which only one computes at a time.

    Attributes:
        between: the world in which deltas are averaged: the lane, or that of the groups.
        parts: for each fragment, what this process sends of it.
        part: this process's share of a sharded model. Inside ``part.live()``, ``x`` is up to date and may be changed.
        sent: the deltas in flight, if a method keeps them by :meth:`keep_deltas`. They are lent to the lane.
    """

    one_result = True
    is_separable = False
    """Whether the method supports sharded workers: each process runs it on some parameters, with the same overall result."""
    sent: Tensor | None = None
    state_device: torch.device | None = None
    """The device of the anchor, of all other state, and of the exchanges. With None, it is the parameters' device."""
    after_exchange: Callable[[], None] = staticmethod(lambda: None)
    """A callback that runs on the lane, at the end of each fragment's exchange."""

    def __init__(self, config: LocalUpdatesConfig) -> None:
        super().__init__(config)
        self.outer = config.outer
        self.group_size = config.group_size or 1
        delay, self.num_fragments, self.mix = config.landing
        self.timetable = Timetable(config.period, delay)
        self.averages_gradients = config.has_ddp

    def begin(self, x: Tensor, layout: Layout, world: World, seed: int = 0) -> None:
        self.part = world.part
        self.whole_layout = self.part.whole(layout)
        self.whole_fragments = self.divide(self.whole_layout)
        x, layout = self.part.vector_for(self.whole_fragments, x, layout)
        super().begin(x, layout, world, seed)
        self.fragments = self.part.of(self.whole_fragments)
        self.timetable = Timetable(self.period, self.delay, [fragment.lead for fragment in self.fragments])
        self.lane = world.lane("deltas")
        self.between = self.groups or self.lane
        self.parts = list(map(self._parts_of, self.fragments, self.whole_fragments))
        self.dtype = torch.promote_types(x.dtype, torch.float32)
        self.anchor = x[:1].to(self.state_device or x.device, self.dtype, copy=True)
        self.momentum = torch.zeros_like(self.anchor) if self.outer.momentum else self.anchor.new_zeros(1, 0)
        self._means: list[CompressedMean] = []  # one for each fragment, with its error feedback; none without compression
        if self.config.compresses:
            self._means = [self._compressed_mean(number, parts) for number, parts in enumerate(self.parts)]
        self.sent = None
        self._headers: dict[int, Header] = {}  # of each fragment's latest exchange
        self.context.validity.reset_scales()
        self._pending = Pending([parts.layout.d for parts in self.parts], self.anchor, self._receive)
        self._seconds_in_flight = 0.0
        self._seconds_waited = 0.0

    def divide(self, layout: Layout) -> list[Fragment]:
        return fragments_of(layout, self.num_fragments, self.period)

    def _compressed_mean(self, number: int, parts: SentParts) -> CompressedMean:
        mean = CompressedMean(self.config)
        world = self.groups or self.world
        key = random.key(self.seed, random.Stream.COMPRESSION, number)
        mean.begin(parts.layout, world, self.dtype, self.anchor.device, key, may_drop=False, whole=parts.of_the_host)
        return mean

    def _parts_of(self, fragment: Fragment, whole: Fragment) -> SentParts:
        """Returns how a group divides a fragment among its members; ``Uncut`` if this process sends all that it has."""
        layout = fragment.layout
        if self.groups is None:
            return Uncut(layout, whole.layout)
        if not self.config.compresses:
            return VectorParts(layout, self.groups)
        return VectorParts(layout, self.groups, stacking_for(self.config, layout, layout, self.group_size, num_servers=1))

    # --- the schedule ------------------------------------------------------------------------------------------------

    @property
    def period(self) -> int:
        return int(self.timetable.state[0, PERIOD])

    @period.setter
    def period(self, steps: int) -> None:
        self.timetable.state[0, PERIOD] = steps

    @property
    def delay(self) -> int:
        """The local steps from a round's end until its mean is applied, from 0 to ``period``."""
        return int(self.timetable.state[0, DELAY])

    @delay.setter
    def delay(self, steps: int) -> None:
        self.timetable.state[0, DELAY] = steps

    @property
    def cadence(self) -> Cadence:
        gap = max(1, self.period // len(self.fragments))
        delay = self.delay
        return Cadence(gap, delay, reach=gap + delay, in_flight=delay)

    @property
    def steps_to_landing(self) -> int:
        has_just_closed = self.steps > 0 and 0 in self.timetable.ages(self.steps)
        return self.delay if has_just_closed else 0

    def steps_in_rounds(self, steps: int) -> int:
        return self.steps + steps_late(self) - int(self.timetable.state[0, SINCE])

    @property
    def gradients_due(self) -> bool:
        """True during the warm-up, when all workers average gradients, and later only with groups, which average inside."""
        return self.reduces_gradients and (self.steps < 0 or self.groups is not None)

    @property
    def gradient_lanes(self) -> Sequence[Lane]:
        return () if self.steps < 0 else super().gradient_lanes

    @property
    def agrees_late(self) -> bool:
        """False during the warm-up, in which workers wait for each other in every step anyway."""
        return self.steps >= 0

    @property
    def steps(self) -> int:
        """The local steps since the warm-up; negative during it."""
        return int(self._steps) - self.config.warmup_steps

    @property
    def exchange_due(self) -> bool:
        return self.steps >= 0 and 0 in self.timetable.ages(self.steps + 1)

    @property
    def lag(self) -> int:
        """The number of the latest steps that the anchor lacks, in the fragment that is furthest behind."""
        applied_until = self.steps - self.delay  # the anchor has the rounds that have closed by this step
        if applied_until <= 0:
            return max(0, self.steps)
        return self.delay + max(0, *self.timetable.ages(applied_until))

    def before_step(self) -> bool:
        if self.steps != 0:
            return True
        with self.part.live():  # the first round opens, and reads the parameters
            return super().before_step()

    def after_step(self) -> None:
        self._steps += 1
        steps = self.steps
        if steps <= 0:  # the warm-up has no rounds
            return
        ages = self.timetable.ages(steps)
        for fragment, age, mean_is_due in zip(self.fragments, ages, self.timetable.landings(steps), strict=True):
            closes = age == 0
            is_first_round = age == steps
            notes_changes = is_first_round and self._notes_changes and self._means[fragment.number].holds_errors
            if not (notes_changes or mean_is_due or closes):
                continue  # in a sharded worker, live() would copy the fragment between processes
            with self.part.live(fragment):
                if notes_changes:
                    self.note_changes(fragment)
                if mean_is_due:
                    self.land(fragment)
                if closes:
                    self.close(fragment)

    def pass_step(self) -> None:
        """Counts a step in which no round closes and no mean is applied, in place of :meth:`after_step`."""
        self._steps += 1

    @property
    def _notes_changes(self) -> bool:
        """Whether this step of the first round records which entries have changed. In long rounds, a few steps show enough."""
        return bool(self._means) and (len(self.fragments) == 1 or self.steps <= NOTING_STEPS)

    def note_changes(self, fragment: Fragment) -> None:
        """Tells the error feedback which entries have moved, so that it does not take them for frozen ones."""
        self._means[fragment.number].note_changes(self.parts[fragment.number].own(self.delta(fragment)))

    def open(self) -> None:
        self.anchor.copy_(self.x[:1])

    def close(self, fragment: Fragment) -> None:
        """Closes a fragment's round and starts its exchange.

        Without a delay, it also applies the mean. With a delay of a whole round, it applies the previous round's mean.
        """
        raise NotImplementedError(f"{type(self).__name__} must define close()")

    def land(self, fragment: Fragment) -> None:
        """Makes the outer step with a fragment's pending mean delta, if there is one."""
        mean = self.take(fragment)
        if mean is not None:
            self.apply(fragment, mean)

    def drain(self, fragment: Fragment, steps: int) -> None:
        """Ends a fragment's training: applies its pending mean, and then that of its open round, which has ``steps`` steps."""
        self.land(fragment)
        if steps:
            self.post(fragment, self.anchor - self.x)  # right for one fragment only; methods with several override this
            self.land(fragment)

    # --- the exchange ------------------------------------------------------------------------------------------------

    def delta(self, fragment: Fragment) -> Tensor:
        """Returns the change since the anchor, which is first rounded to the precision of the live parameters.

        Otherwise the anchor's rounding error would count as progress.
        """
        return self._subtract(fragment.of(self.anchor), fragment.of(self.x))

    def _subtract(self, anchor: Tensor, x: Tensor, out: Tensor | None = None) -> Tensor:
        def subtract(out: Tensor, anchor: Tensor, x: Tensor) -> None:
            torch.sub(anchor.to(x.dtype).to(self.dtype), x.to(anchor.device), out=out)

        out = fresh_zeros(anchor.expand(x.shape)) if out is None else out
        in_chunks(subtract, out, anchor, x)
        return out

    def post(self, fragment: Fragment, delta: Tensor) -> None:
        """Starts to average a fragment's deltas ``[L, d_f]``, which are lent until :meth:`take`."""
        self._post(fragment, self.parts[fragment.number].own(delta))

    def keep_deltas(self, dtype: torch.dtype) -> None:
        """Allocates :attr:`sent`, for a method whose fragments are contiguous."""
        self.sent = self.anchor.new_zeros(len(self.between.ids), sum(parts.layout.d for parts in self.parts), dtype=dtype)

    def post_and_keep(self, fragment: Fragment) -> None:
        """Posts the deltas of a fragment's open round, and keeps them for :meth:`sent_deltas`."""
        parts = self.parts[fragment.number]
        anchor = parts.own(fragment.of(self.anchor))
        x = parts.own(fragment.of(self.x))
        self._post(fragment, self._subtract(anchor, x, out=self._sent_of(fragment)))

    def sent_deltas(self, fragment: Fragment) -> Tensor:
        """Returns the kept deltas ``[L, d_f]``, once their mean is taken. Groups gather a copy; otherwise it is a view."""
        return self.parts[fragment.number].whole(self._sent_of(fragment))

    def _sent_of(self, fragment: Fragment) -> Tensor:
        """Returns the view of :attr:`sent` that holds this process's part of a fragment's deltas."""
        assert self.sent is not None
        start = sum(parts.layout.d for parts in self.parts[: fragment.number])
        return self.sent.narrow(1, start, self.parts[fragment.number].layout.d)

    def _post(self, fragment: Fragment, delta: Tensor) -> None:
        """Like :meth:`post`, for this process's part of the deltas."""
        header = self._describe(fragment)
        self._headers[fragment.number] = header
        # A job with a single collective may send while earlier jobs still wait for their answers.
        gathers_once = self.groups is None and (not self._means or self._means[0].is_decodable_alone)
        start = self.lane.start_pipelined if gathers_once else self.lane.start
        self._pending.post(fragment.number, start(self.average, self.lane, header, delta))

    def _describe(self, fragment: Fragment) -> Header:
        """Returns the header of the deltas that are being posted."""
        number = fragment.number
        return self.world.header(number, self.work, lambda: self.context.validity.next_update(number, fragment.of(self.anchor)))

    def average(self, lane: World, header: Header, delta: Tensor) -> Arrival:
        """Runs on the lane, and averages this process's part of a fragment's deltas."""
        average = self._average if self.groups is None else self._average_groups
        arrival = average(lane, header, delta)
        self.after_exchange()
        return arrival

    def _average_groups(self, lane: World, header: Header, delta: Tensor) -> Arrival:
        assert self.groups is not None
        weights = lane.weigh(header.work, self.group_size, self.rank_order)  # a group counts by the work of all its members
        arrival = self._average(self.groups, Header(header.fragment), weights.scaled(delta, self.groups.positions))
        return arrival._replace(attendance=lane.everybody(weights))

    def _average(self, lane: World, header: Header, delta: Tensor) -> Arrival:
        if self._means:
            return self._average_compressed(lane, header, delta)
        mean, _, attendance = lane.exchange_update(Message(delta, Floats(), header))
        return Arrival(header.fragment, mean, _is_finite(mean), attendance)

    def _average_compressed(self, lane: World, header: Header, delta: Tensor) -> Arrival:
        compressed = self._means[header.fragment]
        if header.update is not None and not compressed.is_decodable_alone:
            # The guards cannot compute the delta's norm from such a message, so the header states it.
            header = header._replace(update=header.update._replace(norm=length_of(delta)))
        params = compressed.layout.params
        mean = fresh_zeros(delta[:1], self.dtype)
        _, finite, attendance = compressed.exchange_update(
            lane, params, [param.flat(delta) for param in params], header, into=mean
        )
        return Arrival(header.fragment, mean, finite, attendance)

    def take(self, fragment: Fragment) -> Tensor | None:
        """Waits for a fragment's pending mean delta, and returns it; None if no exchange is pending."""
        mean = self.take_part(fragment)
        return None if mean is None else self.parts[fragment.number].whole(mean)

    def take_part(self, fragment: Fragment) -> Tensor | None:
        """Like :meth:`take`, but returns only this process's part of the mean."""
        mean = self._pending.take(fragment.number)
        if mean is not None and self.has_parts:  # a group checks here and not in _receive(), by the norm of all its parts
            length = self._length(fragment, mean)
            self._check(fragment.number, length, ~length.isnan(), is_guarded=False)
        return mean

    def _length(self, fragment: Fragment, own: Tensor) -> Tensor:
        """Returns the norm ``[1, 1]`` of a vector of which this process has its part. All workers must call it."""
        if self.has_parts:
            return lengths(self.parts[fragment.number].measure_each(lengths, own))
        return self.part.length(fragment, own)

    def _receive(self, flight: InFlight) -> Tensor:
        """Waits for an exchange, commits its error feedback, and returns its mean. Raises RuntimeError if training diverged."""
        number, mean, finite, attendance = flight.take()
        if self.has_parts:  # all workers of the group see a NaN in the mean's length, and so end together
            mean.masked_fill_(~finite.to(mean.device), float("nan"))
        else:
            self._check(number, mean, finite, attendance.is_guarded)
        self.context.validity.note(attendance)
        if self._means:
            self._means[number].commit(self._headers[number], attendance)
        self.note_arrival(self.fragments[number], attendance)
        self._seconds_waited += flight.waited_seconds
        self._seconds_in_flight += flight.seconds
        return mean

    def _check(self, number: int, mean: Tensor, finite: Tensor, is_guarded: bool) -> None:
        """Raises a RuntimeError if a mean is not finite, or far too large. If it ``is_guarded``, its size is checked already."""
        common = partial(self.fragments[number].of, self.anchor)
        is_bounded = is_guarded or self.context.validity.is_bounded(number, common, mean, self.period)
        if not (finite & is_bounded):  # one read from the GPU for both
            reason = TOO_LARGE if finite else NOT_FINITE
            raise RuntimeError(f"diverged: after {int(self._steps)} steps {reason}")

    def note_arrival(self, fragment: Fragment, attendance: Attendance) -> None:
        """Runs when a mean has arrived, before it is applied. In an elastic run, the mean may lack this worker's delta."""

    def apply(self, fragment: Fragment, mean: Tensor) -> Tensor:
        """Makes the outer step of a fragment's anchor; overwrites ``mean [1, d_f]``, and returns the step's direction."""
        anchor = fragment.of(self.anchor)
        momentum = fragment.of(self.momentum) if self.outer.momentum else self.momentum
        direction = self.outer.step_(anchor, momentum, mean)
        if len(fragment.ranges) > 1:  # a single range is a view, which is up to date
            fragment.put(self.anchor, anchor)
            if self.outer.momentum:
                fragment.put(self.momentum, momentum)
        return direction

    # --- results, state and descriptions -----------------------------------------------------------------------------

    def evaluation(self) -> Tensor:
        """Returns the anchor; before the first round, the parameters themselves, which are equal."""
        if self.steps <= 0:
            return self.x[:1]
        if self.dtype == self.x.dtype:
            return self.anchor
        return self.anchor.cpu().to(self.x.dtype)  # on the GPU, this copy would take memory

    def finish(self) -> Tensor:
        """Applies pending means, closes open rounds, and returns the anchor. Training cannot continue afterwards."""
        if self.steps > 0:
            for fragment, age in zip(self.fragments, self.timetable.ages(self.steps), strict=True):
                self.drain(fragment, age)
        return self.evaluation()

    @property
    def merge_lane(self) -> Lane | None:
        return self.lane

    @property
    def metrics(self) -> dict[str, float]:
        anchor = self.evaluation() if self.dtype == self.x.dtype else self.anchor
        return self.part.norms(anchor_norm=anchor) | self.exchange_metrics

    @property
    def exchange_metrics(self) -> dict[str, float]:
        """The duration of exchanges, and the share of it that overlapped with steps. It is empty on a GPU."""
        values = {}
        if self._seconds_in_flight > 0 and self.x.device.type != "cuda":
            values["communication_seconds"] = self._seconds_in_flight
            values["overlap_ratio"] = max(0.0, 1 - self._seconds_waited / self._seconds_in_flight)
        return values

    def settle(self) -> None:
        if self.delay:
            self._pending.settle(waits=not trains_on(self), shard_group=self.world.shard_group)

    def restart(self, origin: Tensor) -> None:
        """Makes ``origin`` the anchor, and forgets the outer momentum and all deltas, because the user has loaded weights."""
        self.forget(self._pending)
        if self.has_parts and self.sent is not None:
            self.sent.zero_()
        self.anchor.copy_(origin)
        self.momentum.zero_()
        for mean in self._means:
            if isinstance(mean.feedback, EF14):  # estimates, as EF21 has them, must stay as the others know them
                mean.forget_errors()

    def widen(self, x: Tensor, layout: Layout) -> None:
        self.outer = self.config.outer  # finish() may have replaced it by a plain mean
        super().widen(x, layout)

    def adopt(self, saved: Sequence[Mapping[str, Tensor]]) -> str:
        """Makes the mean of the workers' models the anchor, and drops what is in flight. The outer momentum stays."""
        self._pending.drop()
        for mean in self._means:
            for kind in mean.feedback.shared:  # EF21's mean estimate must match the workers' own, which begin at zero
                mean.memory.now[kind].zero_()
        for fragment, parts in zip(self.fragments, self.parts, strict=True):
            deltas = Message(parts.own(self.delta(fragment)), Floats(), Header(fragment.number))
            fragment.put(self.anchor, fragment.of(self.anchor) - parts.whole(self.between.exchange_update(deltas).rows))
        self.x.copy_(self.anchor)
        self.open()
        errors = " and without the errors of compression" if self._means else ""
        return f"all go on from the mean of their models, without the exchange in flight{errors}"

    def join(self) -> None:
        """Starts at the anchor, without an error of its own to feed back."""
        self.x.copy_(self.anchor)
        for row in range(len(self.x)):
            self.forget_own_state(row)

    def forget_own_state(self, row: int) -> None:
        for state in self.local.values():
            state[row] = 0
        self.lose_estimates(row)

    def lose_estimates(self, row: int) -> None:
        """Notes that a worker's estimate, as EF21 keeps one, no longer matches the others'. It matters only in elastic runs."""
        for mean in self._means:
            mean.lose_estimates(row)

    @property
    def shared(self) -> dict[str, Tensor]:
        """The saved state that is equal on all workers. What differs between a group's members is in :attr:`local` instead."""
        common = {"anchor": self.anchor, "momentum": self.momentum, "steps": self._steps}
        return common if self.has_parts else common | self._state_of_the_means

    @property
    def _state_of_the_means(self) -> dict[str, Tensor]:
        """The state that is equal on all workers that send the same part."""
        feedback = {f"{name}.{number}": x for number, mean in enumerate(self._means) for name, x in mean.shared.items()}
        return feedback | self._pending.state

    @property
    def local(self) -> dict[str, Tensor]:
        states = {f"{name}.{number}": x for number, mean in enumerate(self._means) for name, x in mean.local.items()}
        if self.sent is not None:
            states["sent"] = self.sent
        if self.groups is not None:
            states |= self._state_of_the_means
        return states

    @property
    def state_layouts(self) -> dict[str, StateLayout]:
        """The states' layouts, for a sharded worker: error feedback covers one fragment, and the pending means cover all."""
        feedback = {
            f"{kind}.{number}": StateLayout((number,), is_packed=True, size_of=partial(mean.entries_in, kind))
            for number, mean in enumerate(self._means)
            for kind in mean.memory.now
        }
        return feedback | {"landed": StateLayout(tuple(range(len(self.fragments))))}

    @property
    def _round_bytes(self) -> int:
        """The bytes that a worker sends in a round; those of its whole group if the members send compressed parts."""
        if self._means:
            return sum(mean.wire_bytes for mean in self._means)
        num_parts = self.group_size if self.has_parts else 1
        sizes = [parts.of_the_host.d // num_parts * self.anchor.element_size() for parts in self.parts]
        return sum(self.between.mean_wire_bytes(size) + all_gather_wire_bytes(size, num_parts) for size in sizes)

    @property
    def description(self) -> str:
        sent = self._round_bytes
        compressed = f"{self._means[0].description}, " if self._means else ""
        share = share_of_ddp(self, sent)
        delay = "1 step" if self.delay == 1 else f"{self.delay} steps"
        how = "waited for" if self.delay == 0 else f"applied {delay} later"
        every = "step" if self.period == 1 else f"{self.period} local steps"
        inside = f"gradients inside groups of {self.group_size} in every step; between them " if self.group_size > 1 else ""
        parts = f"{len(self.fragments)} fragments in turn, each " if len(self.fragments) > 1 else ""
        between = f"{inside}{parts}every {every}, {compressed}{how}"
        sender = "group" if self._means and self.has_parts else "worker"
        return f"{between}: {sent:,} bytes per round and {sender}{share}"
