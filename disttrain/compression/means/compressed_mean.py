"""A compressed all-reduce with error feedback: for gradients in every step, or for deltas after a round.

Strategies call :class:`CompressedMean`. It combines a compressor, a feedback rule, and an exchange of `reducers.py`:

1. The rule adds to each vector what compression has left out before.
2. The exchange encodes the vector, sends these bytes (the payload), and averages all workers' payloads.
3. The rule stores what this payload has left out.

Every worker sees the same payloads or means, so the results are bitwise equal on all. A payload's status byte says whether its
gradient was finite, and no spike (`compression/feedback/spikes.py`). The least such byte of all workers, ``least_status``,
decides whether a parameter's new states are kept. A ``Header`` is something else: the metadata of a whole message.

A state's ``kind`` is its name, such as "error". A ``local`` state has a row for each worker, and a ``shared`` one is equal on
all. Rules like EF21 keep local estimates of the gradients, and their shared mean; only for these is ``feedback.means`` not empty.

An exchange in two phases (`reducers.py`) also compresses the mean. What that leaves out is kept too: see
`compression/feedback/server_errors.py`.

In shapes, L counts the workers of this process (1 unless simulated), c the stacked parameters of one shape, and d their entries.
Messages are *relayed* if a hub's store, or a sharded worker's leader, passes them on.

Workers may be weighted by their ``work``, the number of samples or tokens that they have trained on. There are two ways (see
`worlds/weighing.py`):

- Vectors are scaled before compression. An error then keeps the weight of its own exchange, and nothing is ever lost.
- The work is piggybacked on the payload. An error then gets the weight of the exchange that sends it. So a weight that changes by
  Δw moves the sum of all means by Δw times that one error. At a weight of zero, the error waits.
"""

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import replace
from itertools import filterfalse
from typing import ClassVar, Literal, NamedTuple

import torch
from pydantic import ValidationInfo, field_validator
from torch import Tensor

from disttrain.compression.base import FINITE, NO_SPIKE, Compressor, is_built_in
from disttrain.compression.contract import check_contract
from disttrain.compression.feedback.compact_error import CompactEF14, error_bytes
from disttrain.compression.feedback.estimates import EstimateTracker
from disttrain.compression.feedback.held_errors import CHANGED
from disttrain.compression.feedback.rules import EF14, Feedback, NoFeedback
from disttrain.compression.feedback.server_errors import ServerErrors
from disttrain.compression.feedback.spikes import NORM_LIMIT, SpikeGuard
from disttrain.compression.feedback.states import FeedbackStates, NewStates, States, is_expendable
from disttrain.compression.feedback.step import FeedbackStep, without_idle
from disttrain.compression.feedback.unused import UseMasks
from disttrain.compression.means.alike import alike
from disttrain.compression.means.codecs import by_shape
from disttrain.compression.means.reducers import (
    SERVER_ERROR,
    AllReduce,
    Exchange,
    Gather,
    ReduceRequest,
    ReduceResult,
    TwoPhase,
    statuses_are_finite,
)
from disttrain.compression.power_sgd import PowerSGD
from disttrain.compression.quantize import Int8
from disttrain.compression.vector_passes import fill_, is_zero
from disttrain.core import random
from disttrain.core.component import Config
from disttrain.core.parameters import Layout, ParameterSlice
from disttrain.core.tensors import fresh_zeros
from disttrain.worlds.messages import EMPTY_HEADER, Attendance, Header
from disttrain.worlds.weighing import Weights
from disttrain.worlds.world import World

ReducerName = Literal["auto", "gather", "two_phase", "all_reduce"]


class Means(NamedTuple):
    """The result of a compressed exchange."""

    vectors: list[Tensor]
    """``[1, numel]`` for each parameter."""
    finite: Tensor
    """A boolean: whether all vectors on all workers were finite."""
    attendance: Attendance
    """The workers that have counted, and their weights."""


class CompressedMean:
    """Averages the vectors of all workers in compressed form, and keeps the states of error feedback.

    :meth:`exchange_update` communicates, and writes the states. :meth:`commit` or :meth:`advance` then ends the step. All
    workers must make the same exchanges in the same order.

    In an elastic run, a worker learns only afterwards whether it has counted. There, and for a user's own rule, the states have
    a second copy, and change only when the step is ended.

    Threads: :meth:`exchange_update` and :meth:`exchange_plainly` block, and usually run in a job on a lane. Local updates commit
    in the training loop's thread, after they have taken the job's result. Under DDP, ``compressed`` commits in the job of the
    step's last bucket, or on a GPU before the optimizer's step. There is no lock, so the caller must not change the states while
    an exchange runs.
    """

    def __init__(self, config: "CompressedMeanConfig") -> None:
        self.compressor = config.compressor
        self.mean_compressor = config.mean_compressor
        self.reducer_name = config.reducer
        self.feedback = config.feedback.fitted_to(config.compressor)
        self.holds_errors = isinstance(self.feedback, EF14) and not self.compressor.has_level_zero
        """Whether the errors of frozen entries are held back (`compression/feedback/held_errors.py`). A strategy clears it to
        send them at the end."""

    def begin(
        self,
        layout: Layout,
        world: World,
        dtype: torch.dtype,
        device: torch.device,
        seed: int,
        may_drop: bool = True,
        whole: Layout | None = None,
        relays_parts: bool = False,
        exchange: Exchange | None = None,
        joined: Mapping[str, Sequence[int]] | None = None,
    ) -> None:
        """Lays out the parameters' states, and chooses the ``exchange`` unless it is given.

        Args:
            layout: the parameters of this process.
            dtype: the highest precision that vectors have.
            may_drop: whether the vectors are gradients, whose step may be clipped or skipped. The caller then leaves out
                :meth:`advance` if they were not finite.
            whole: the parameters of all processes of a sharded worker; None if this process has them all.
            relays_parts: allows two phases even if the worker's leader relays the messages. A server error is shorter than its
                parameter, so the caller must then take the states' sizes from :meth:`entries_in`.
            joined: for each vector that joins several parameters, their sizes.
        """
        self.layout = layout
        self.world = world
        self.seed = seed
        self._whole = whole or layout
        self.dtype = torch.promote_types(dtype, torch.float32)
        self._use_masks = UseMasks(joined or {})
        self._estimates: EstimateTracker | None = None
        self._guard: SpikeGuard | None = None
        like = torch.empty(0, dtype=self.dtype, device=device)
        if world.elastic:
            self._begin_elastic(exchange, like, may_drop)
        else:
            self._begin_fixed(exchange, like, may_drop, relays_parts)
        self.is_stateless = type(self.feedback) is NoFeedback and not self.memory.now and self._guard is None
        self._step = FeedbackStep(self.feedback, self.compressor, self.exchange, self.memory, world, self.dtype)
        self.server_errors = ServerErrors(self.feedback, self.compressor, self.memory, layout, world, self.dtype)
        self.exchanges = torch.zeros(1, 1, dtype=torch.int64, device="cpu")  # the number of committed exchanges
        # A parameter's index seeds its random draws. The whole model's index is preferred, so sharding changes no draw.
        self._numbers = {param.name: number for number, param in enumerate(layout.params)}
        self._numbers |= {param.name: number for number, param in enumerate(self._whole.params)}
        for param in layout.params:
            self.exchange.start(self._numbers[param.name], self.memory.of(param), seed)

    def _begin_fixed(self, exchange: Exchange | None, like: Tensor, may_drop: bool, relays_parts: bool) -> None:
        """Chooses the exchange and allocates the states for fixed workers. ``like`` gives the states' dtype and device."""
        self._is_relayed = self.world.part.is_joined
        self._size_on_the_wire = self.world.size  # the number of workers for which wire_bytes is computed
        self._choose_exchange(exchange, allows_two_phases=relays_parts or not self._is_relayed)
        is_gathered = isinstance(self.exchange, Gather) or (self._is_relayed and not isinstance(self.exchange, TwoPhase))
        # Only gathered messages can carry the work. Rules like EF21 scale their vectors even then, because the shared
        # estimate would be wrong after a change of weights.
        self._piggybacks_work = is_gathered and not self.feedback.shared
        self._allocate_states(like, may_drop)
        if may_drop and self.memory.now:  # without any state, a spike leaves no trace
            self._guard = SpikeGuard(self.layout, len(self.world.ids), like)

    def _begin_elastic(self, exchange: Exchange | None, like: Tensor, may_drop: bool) -> None:
        """Like :meth:`_begin_fixed`. Spikes are not detected, because a coordinator's mean loses the payloads' first bytes."""
        self._is_relayed = True
        self._size_on_the_wire = 2  # a payload is uploaded once, which costs as much as sending it to one peer
        self._choose_exchange(exchange, allows_two_phases=False)  # they would divide states among workers that may leave
        self._piggybacks_work = True
        if self.feedback.means:
            self._estimates = EstimateTracker(self.world.ids)
        self._allocate_states(like, may_drop)

    def _choose_exchange(self, given: Exchange | None, allows_two_phases: bool) -> None:
        reducer = self.reducer_name
        if not allows_two_phases and reducer == "auto" and not self.compressor.is_linear:
            reducer = "gather"
        self.exchange = given or self.exchange_for(self._whole.params, self.world.size, reducer)
        if not isinstance(self.exchange, AllReduce):  # an all-reduce sends floats, and no payloads
            needs_size = isinstance(self.exchange, Gather) or self._is_relayed
            check_contract(self.compressor, needs_status_byte=True, needs_size=needs_size)

    def _allocate_states(self, like: Tensor, may_drop: bool) -> None:
        self.local_kinds = self.feedback.local + self.exchange.local
        shared_kinds = self.feedback.shared + self.exchange.shared
        rows = dict.fromkeys(self.local_kinds, len(self.world.ids)) | dict.fromkeys(shared_kinds, 1)
        sizes = [self._sizes(param) for param in self.layout.params]
        self.memory = FeedbackStates(self.layout, sizes, rows, like, self._memory_for_new_states(may_drop))

    def _memory_for_new_states(self, may_drop: bool) -> NewStates:
        """Returns where an exchange computes new states. That depends on how long the old ones may still be needed."""
        if self.copies_of_errors(self.world) > 1:
            return NewStates.SECOND_COPY
        if not may_drop and isinstance(self.feedback, EF14):
            return NewStates.IN_PLACE
        return NewStates.TEMPORARY if is_built_in(self.feedback) else NewStates.SECOND_COPY

    def _sizes(self, param: ParameterSlice) -> dict[str, int]:
        entries = error_bytes(param.shape, self.compressor) if isinstance(self.feedback, CompactEF14) else param.numel
        own = dict.fromkeys(self.feedback.local + self.feedback.shared, entries)
        return own | dict(self.exchange.sizes(param, self.world.size))

    def entries_in(self, kind: str, param: ParameterSlice) -> int:
        """Returns how many entries a parameter has in one kind of state."""
        return 1 if kind == NORM_LIMIT else self._sizes(param).get(kind, 0)

    @staticmethod
    def copies_of_errors(world: World) -> int:
        """Returns 2 in an elastic run, where a worker needs its old errors until it knows that it was not left out; else 1."""
        return 2 if world.elastic else 1

    def exchange_for(self, params: Sequence[ParameterSlice], num_workers: int, reducer: ReducerName = "auto") -> Exchange:
        """Returns the exchange that ``reducer`` names. ``auto`` takes the simplest one, unless two phases save bytes."""
        if isinstance(self.compressor, PowerSGD):
            return self.compressor
        if reducer == "all_reduce" or (reducer == "auto" and self.compressor.is_linear):
            return AllReduce()
        remembers = not isinstance(self.feedback, NoFeedback)
        is_compact = isinstance(self.feedback, CompactEF14)
        two_phase = TwoPhase(self.compressor, self.mean_compressor, remembers, is_compact)
        gather = Gather(self.compressor)
        saves_bytes = two_phase.wire_bytes(params, num_workers) < 0.95 * gather.wire_bytes(params, num_workers)
        if reducer == "two_phase" or (reducer == "auto" and saves_bytes):  # a smaller saving is not worth compressing twice
            return two_phase
        return gather

    # --- an exchange -------------------------------------------------------------------------------------------------

    def compress(
        self,
        lane: World,
        params: Sequence[ParameterSlice],
        vectors: Sequence[Tensor],
        may_be_unused: bool = False,
        into: Tensor | None = None,
    ) -> tuple[list[Tensor], Tensor]:
        """Returns the means of vectors that count equally, and whether all were finite: see :meth:`exchange_update`."""
        return self.exchange_update(lane, params, vectors, EMPTY_HEADER, may_be_unused, into)[:2]

    def exchange_update(
        self,
        lane: World,
        params: Sequence[ParameterSlice],
        vectors: Sequence[Tensor],
        header: Header = EMPTY_HEADER,
        may_be_unused: bool = False,
        into: Tensor | None = None,
        overwrites: bool = False,
        is_final: bool = True,
    ) -> Means:
        """Returns the compressed means of ``vectors [L, numel]``, one for each of the ``params``, and writes the states.

        Args:
            may_be_unused: a parameter whose vectors are zero on all workers gets a mean of zero, and its states stay as they are.
                DDP gives it no gradient, so the optimizer would never see what was sent.
            into: zeros ``[1, d]``, in which the means are written to their parameters' slices. That saves memory.
            overwrites: whether the vectors may be overwritten. A returned mean may then be the very tensor that was given.
            is_final: if not, these parameters are exchanged again in this step, and so no state changes now.
        """
        header = self._with_changed_rows(header)
        weights = None
        # After this branch, `header.work` is None unless the work travels with the payloads.
        if not self._piggybacks_work:
            weights = lane.weigh(header.work)  # a collective, unless all count equally
            header = header._replace(work=None)
            vectors = [weights.scaled(x, lane.positions) for x in vectors]
        given = {param.name: x for param, x in zip(params, vectors, strict=True)}
        groups = alike(params, vectors)  # pairs of c parameters of one shape, and their stacked vectors [c, L, d]
        use_masks = self._find_used(lane, groups, may_be_unused)

        requests = [self._propose(group, x, into, overwrites, is_weight_known=header.work is None) for group, x in groups]
        results = self._run(self.exchange, lane, requests, header)

        means: dict[str, Tensor] = {}
        least_statuses = []
        attendance = lane.everybody(Weights(lane.size))
        for (group, x), used, request, received in zip(groups, use_masks, requests, results, strict=True):
            attendance = received.attendance or attendance
            if not attendance.contributors:
                return self._without_a_mean(vectors, attendance)
            idle_rows = [] if self.feedback.means else attendance.weights.idle_rows(header.work)  # the workers of weight 0
            if idle_rows:
                received = without_idle(received, x, idle_rows)
            is_kept = self._is_kept(received) if is_final else _none_kept(x.device)
            if self.is_stateless:
                mean = received.decode_mean(request.into)
            else:
                mean = self._step.accept(group, request, received, is_kept, used)
            least_statuses.append(received.least_status)
            if mean is x and len(group) == 1:  # the mean has overwritten the caller's vector
                means[group[0].name] = given[group[0].name]
            else:
                is_in_place = mean is request.into
                means |= _unstacked(group, mean, copy_to=None if is_in_place else into)
        if weights is not None:
            attendance = replace(attendance, weights=weights)
        return Means([means[param.name] for param in params], statuses_are_finite(least_statuses), attendance)

    def _with_changed_rows(self, header: Header) -> Header:
        """Adds to the header what the others need to keep their estimates right, in an elastic run."""
        if header.update is None or self._estimates is None:
            return header
        update = header.update._replace(changed_rows=self._estimates.changed_rows(header.work))
        return header._replace(update=update)

    def _find_used(
        self, lane: World, groups: Sequence[tuple[list[ParameterSlice], Tensor]], may_be_unused: bool
    ) -> Sequence[Tensor | None]:
        """Returns for each group a mask of the parameters that some worker has used. None stands for all."""
        if may_be_unused and self.memory.now and not self._is_relayed:  # without states, zeros stay zeros anyway
            return self._use_masks.of(lane, groups)  # a collective
        return [None] * len(groups)

    def _propose(
        self, params: Sequence[ParameterSlice], g: Tensor, into: Tensor | None, overwrites: bool, is_weight_known: bool
    ) -> ReduceRequest:
        """Applies the feedback to the stacked vectors ``g [c, L, d]``, and chooses the memory for their mean.

        Piggybacked work gives a worker's weight only after the exchange. If that is 0, ``without_idle`` reads ``g`` again. So
        ``g`` is never overwritten unless ``is_weight_known``.
        """
        old = {} if self.is_stateless else self.memory.old(params)
        is_spare = (overwrites or len(params) > 1) and is_weight_known  # several parameters are stacked, and so copied
        may_overwrite = is_spare and g.dtype == self.dtype and self.memory.where is NewStates.TEMPORARY
        keys = self._keys(params, g.device)
        mean_fits_in_g = into is None and may_overwrite and g.shape[1] == 1
        mean_memory = g if mean_fits_in_g else _view_in(into, params)
        plain = ReduceRequest(
            params[0], g, old, new={}, keys=keys, into=mean_memory, is_spike_free=self._are_spike_free(params, g)
        )
        if self.is_stateless:
            return plain
        return self._step.propose(params, plain, may_overwrite, is_weight_known, self.holds_errors)

    def _are_spike_free(self, params: Sequence[ParameterSlice], g: Tensor) -> Tensor | None:
        """Returns booleans ``[c, L]``; None if this run does not look for spikes."""
        return None if self._guard is None else self._guard.are_spike_free(params, g)

    def _keys(self, params: Sequence[ParameterSlice], device: torch.device) -> Tensor | None:
        if not self.compressor.is_random:
            return None
        own = [draw_keys(self.seed, self._numbers[param.name], int(self.exchanges), self.world.ids) for param in params]
        return torch.stack(own).to(device, non_blocking=True)

    def _run(self, exchange: Exchange, lane: World, requests: Sequence[ReduceRequest], header: Header) -> Iterable[ReduceResult]:
        """Runs an exchange. If its payloads cannot mark spikes, a small extra all-reduce finds that out."""
        spike_free_here = [request.is_spike_free for request in requests if request.is_spike_free is not None]
        if not spike_free_here or exchange.marks_payloads:
            return exchange.run(lane, requests, header)
        unmarked = [replace(request, is_spike_free=None) for request in requests]
        results = list(exchange.run(lane, unmarked, header))  # a generator communicates only when it is read
        if self._is_relayed:  # a relay cannot carry that all-reduce, so no finite gradient counts as a spike
            return [each._replace(least_status=NO_SPIKE * each.least_status.clamp(max=FINITE)) for each in results]
        return _with_spikes_marked(lane, results, spike_free_here)

    def _is_kept(self, received: ReduceResult) -> Tensor | None:
        """Returns booleans ``[c, 1, 1, 1]``: whether each parameter's new states are stored. None stands for all."""
        return None if self._guard is None else (received.least_status == NO_SPIKE).view(-1, 1, 1, 1)

    def _without_a_mean(self, vectors: Sequence[Tensor], attendance: Attendance) -> Means:
        """Ends an exchange without contributors, so that :meth:`advance` changes no state."""
        self.memory.keep_kinds(list(self.memory.now))
        return Means([fresh_zeros(x[:1]) for x in vectors], torch.tensor(True, device="cpu"), attendance)

    def average(self, lane: World, params: Sequence[ParameterSlice], vectors: Sequence[Tensor]) -> tuple[list[Tensor], Tensor]:
        """Returns the plain means of vectors that count equally, and whether all were finite: see :meth:`exchange_plainly`."""
        return self.exchange_plainly(lane, params, vectors)[:2]

    def exchange_plainly(
        self, lane: World, params: Sequence[ParameterSlice], vectors: Sequence[Tensor], header: Header = EMPTY_HEADER
    ) -> Means:
        """Like :meth:`exchange_update`, without compression. The feedback's states begin from these means."""
        given = dict(zip(params, vectors, strict=True))
        order = list(params)
        if self._is_relayed:  # a relay takes the message apart, and expects the order of `codecs.py`
            order = [params[number] for numbers in by_shape(params) for number in numbers]
        requests = []
        for param in order:
            g = given[param][None]
            requests.append(ReduceRequest(param, g, old={}, new={}, is_spike_free=self._are_spike_free([param], g)))
        results = list(self._run(AllReduce(), lane, requests, header))
        attendance = results[0].attendance
        means = {}
        assert attendance is not None
        if not attendance.contributors:
            return self._without_a_mean(vectors, attendance)
        for param, request, received in zip(order, requests, results, strict=True):
            mean = received.decode_mean(None)  # None: no memory is offered for the result
            self._start_states(param, request.x, mean, self._is_kept(received))
            means[param] = mean[0].clone()
        return Means([means[param] for param in params], statuses_are_finite([each.least_status for each in results]), attendance)

    def _start_states(self, param: ParameterSlice, g: Tensor, mean: Tensor, is_kept: Tensor | None) -> None:
        """Lets the feedback rule set a parameter's states from its vectors ``g`` and their exact ``mean``."""
        old = self.memory.old([param])
        new = {kind: state.copy_(old[kind]) for kind, state in self.memory.new([param], old).items()}
        self.feedback.start(g, mean, new)
        for kind, state in new.items():
            self.memory.write([param], kind, old[kind], state, is_kept)

    def advance(self, left_out: bool | Sequence[int] = False) -> None:
        """Ends a finite step. ``left_out`` has the rows whose payloads have not counted (True: all); their local states stay."""
        self.exchanges += 1
        if self.is_stateless:
            return
        if left_out is True:
            self.memory.keep_kinds(self.local_kinds)
        elif left_out is not False:
            for row in left_out:
                self.memory.keep_kinds(self.local_kinds, row)
        self.memory.advance()
        if self._guard is not None:
            self._guard.advance()

    def commit(self, header: Header, attendance: Attendance) -> None:
        """Calls :meth:`advance`. In an elastic run, also resets the estimates if the contributors differ."""
        if self._estimates is None:
            self.advance(attendance.left_out)
            return
        is_first_exchange = not int(self.exchanges)
        absent = sorted({*attendance.left_out, *attendance.weights.idle_rows(header.work)})
        self.advance(absent)
        for row in self._estimates.stale_after(header.work, attendance, absent, is_first_exchange):
            self._take_the_shared_estimate(row)

    def lose_estimates(self, row: int) -> None:
        """Resets a worker's estimate to the shared one, after it has lost its states or missed rounds of an elastic run."""
        if self._estimates is not None:
            self._take_the_shared_estimate(row)
            self._estimates.last[row] = 0  # its next message then tells the others to reset theirs

    def _take_the_shared_estimate(self, row: int) -> None:
        states = self.memory.now
        for own, shared in self.feedback.means.items():
            states[own][row] = states[shared][0]

    @property
    def is_decodable_alone(self) -> bool:
        """Whether an exchange has one message for each worker, which shows its vectors. PowerSGD and two phases need several."""
        return isinstance(self.exchange, Gather | AllReduce)

    # --- states ------------------------------------------------------------------------------------------------------

    @property
    def states(self) -> States:
        """All states that are laid out by parameters, by their kind."""
        states = dict(self.memory.now)
        if self._guard is not None:
            states[NORM_LIMIT] = self._guard.limits
        return states

    @property
    def shared(self) -> States:
        """The states for a checkpoint that are equal on all workers."""
        kinds = {kind: states for kind, states in self.memory.now.items() if kind not in self.local_kinds}
        return kinds | {"exchanges": self.exchanges}

    @property
    def local(self) -> States:
        """The states for a checkpoint that have a row for each worker of this process."""
        states = {kind: state for kind, state in self.states.items() if kind in (*self.local_kinds, NORM_LIMIT)}
        if self._estimates is not None:
            states["last_exchange"] = self._estimates.last
        return states

    def note_changes(self, x: Tensor) -> None:
        """Marks in the errors which entries of the deltas ``x [L, d]`` are not zero. Call it only before the first exchange.

        If later steps happen to cancel such a change, the entry still is not sent as an exact zero, which would cost its block
        precision (`zeros.py`). After the first exchange, the entry's own error has that effect.
        """
        if not self.holds_errors:
            return
        for param in self.layout.params:
            fill_(self.memory.of(param)["error"], ~is_zero(param.flat(x)), CHANGED)

    def forget_errors(self) -> None:
        """Zeroes the local states. With ``holds_errors``, an error other than zero becomes a mark of :meth:`note_changes`."""
        for kind in self.local_kinds:
            mark = CHANGED if self.holds_errors and kind == "error" else 0.0
            self.memory.now[kind].ne_(0).mul_(mark)

    def adopt(self, saved: Sequence[Mapping[str, Tensor]]) -> None:
        """Resumes with another number of workers. ``saved`` has the local states of each earlier worker.

        Every worker gets their mean, because only the mean over the workers reaches the model.
        """
        for kind in filterfalse(is_expendable, self.feedback.local):
            if kind in self.feedback.means:
                mean = self.memory.now[self.feedback.means[kind]]
            else:
                mean = torch.stack([states[kind][0] for states in saved]).mean(0)
            self.memory.now[kind].copy_(mean)
        # Server errors are dropped if estimates were reset above, or in a sharded worker, whose `saved` has only its own.
        sees_all_servers = not self._is_relayed and self.world.part.has_all_rows
        if SERVER_ERROR in saved[0] and sees_all_servers and not self.feedback.means:
            self.server_errors.adopt(saved)

    def load_whole(self, states: Mapping[str, Tensor]) -> None:
        """Resumes from a run whose workers were in groups, with the states that ``whole_states`` of `grouped_mean.py` returns."""
        for kind, whole in states.items():
            self.memory.now[kind].copy_(whole)

    # --- what it costs -----------------------------------------------------------------------------------------------

    @property
    def wire_bytes(self) -> int:
        """The bytes that a worker sends in an exchange of all parameters."""
        return self.exchange.wire_bytes(self._whole.params, self._size_on_the_wire)

    @property
    def description(self) -> str:
        text = f"compressed by {self.compressor}"
        if type(self.exchange) is TwoPhase:
            text += ", averaged in two phases"
            if self.mean_compressor != self.compressor:
                text += f", the second by {self.mean_compressor}"
        if not isinstance(self.feedback, NoFeedback):
            text += f", what that leaves out is sent later ({self.feedback.name})"
        return text


def draw_keys(seed: int, parameter: int, exchange: int, workers: Tensor) -> Tensor:
    """Returns the random keys ``[L]`` for one parameter in one exchange; ``workers [L]`` are numbered in the whole run."""
    return random.key(random.key(seed, random.Stream.COMPRESSION, parameter), random.Stream.COMPRESSION, exchange, workers)


def _with_spikes_marked(lane: World, results: Sequence[ReduceResult], spike_free_here: list[Tensor]) -> list[ReduceResult]:
    """All-reduces ``spike_free_here``, and gives the status ``NO_SPIKE`` to finite parameters that have no spike anywhere."""
    share_of_spikes = lane.mean((~torch.cat(spike_free_here)).T.float())[0]
    spike_free_everywhere = (share_of_spikes == 0).split([len(flags) for flags in spike_free_here])
    marked = []
    for result, is_spike_free in zip(results, spike_free_everywhere, strict=True):
        least_status = result.least_status.clamp(max=FINITE) * (1 + is_spike_free.byte())  # NO_SPIKE is twice FINITE
        marked.append(result._replace(least_status=least_status))
    return marked


def _none_kept(device: torch.device) -> Tensor:
    """Returns a value for ``is_kept`` with which no parameter's new states are stored."""
    return torch.zeros(1, 1, 1, 1, dtype=torch.bool, device=device)


def _unstacked(params: Sequence[ParameterSlice], means: Tensor, copy_to: Tensor | None) -> dict[str, Tensor]:
    """Splits ``means [c, 1, d]`` by the parameters' names. With a flat vector to ``copy_to``, the results are views of that."""
    pairs = zip(params, means, strict=True)
    if copy_to is None:
        return {param.name: mean for param, mean in pairs}
    return {param.name: param.flat(copy_to).copy_(mean) for param, mean in pairs}


def _view_in(vector: Tensor | None, params: Sequence[ParameterSlice]) -> Tensor | None:
    """Returns a view ``[1, 1, d]`` of a single parameter's entries in a ``vector``; None for a stack, which has no such view."""
    return params[0].flat(vector)[None] if vector is not None and len(params) == 1 else None


class CompressedMeanConfig(Config):
    is_for_gradients: ClassVar[bool] = False
    compressor: Compressor = Int8()
    """How vectors are compressed."""
    feedback: Feedback = EF14()
    """What happens to the part of a vector that compression leaves out."""
    reducer: ReducerName = "auto"
    """gather: every worker receives all payloads; two_phase: every worker averages one part, so that the bytes it sends do not
    grow with the number of workers; all_reduce: for payloads that can be summed; auto: all_reduce if possible, two_phase if it
    saves at least 5 % of the bytes, and otherwise gather."""

    @property
    def mean_compressor(self) -> Compressor:
        """The compressor for the second of two phases."""
        return self.compressor

    @field_validator("feedback")
    @classmethod
    def _fits_the_compressor(cls, value: Feedback, info: ValidationInfo) -> Feedback:
        if isinstance(value, CompactEF14) and not cls.is_for_gradients:
            raise ValueError(f"feedback {value.name} is only for the gradients of quantized and compressed: use ef14")
        if "compressor" in info.data:
            value.fitted_to(info.data["compressor"])
        return value

    @field_validator("reducer")
    @classmethod
    def _can_reduce(cls, value: ReducerName, info: ValidationInfo) -> ReducerName:
        compressor = info.data.get("compressor")
        if isinstance(compressor, PowerSGD) and value not in ("auto", "all_reduce"):
            raise ValueError(f"reducer {value} is not for PowerSGD, whose factors are averaged by all-reduce: use auto")
        if value == "all_reduce" and compressor is not None and not compressor.is_linear:
            raise ValueError(f"reducer all_reduce sums payloads, and those of {compressor.name} cannot be summed: use auto")
        return value
