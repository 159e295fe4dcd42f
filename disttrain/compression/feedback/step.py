"""Applies a rule of error feedback to some parameters: before their payloads are sent, and after the others' have arrived.

``CompressedMean`` calls it for each group of c parameters of one shape. Nothing here communicates. There are three ways:

- Usually, the rule's own ``propose`` and ``commit`` run: see `rules.py`.
- Fused: the compressor applies the rule while it encodes, which saves passes over the memory.
- Compact: the error is stored in four bits, so it is decoded first and encoded afterwards: see `compact_error.py`.

To save memory, the gradient, the new error and the mean may use one tensor in turn. So the order of the writes matters.

`compression/means/reducers.py` defines the ``ReduceRequest`` that is sent, and the ``ReduceResult`` that comes back. A rule's
``local`` kinds have a row for each worker, and its ``shared`` ones are equal on all.
"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from functools import partial

import torch
from torch import Tensor

from disttrain.compression.base import Compressor, is_built_in
from disttrain.compression.feedback.compact_error import COMPACT_ERROR, COMPACT_KINDS, CompactEF14, add_error_, store_error_
from disttrain.compression.feedback.held_errors import without_resting
from disttrain.compression.feedback.rules import Exchanged, Feedback, NoFeedback, State
from disttrain.compression.feedback.states import FeedbackStates, NewStates, States
from disttrain.compression.means.reducers import SERVER_ERROR, Exchange, ReduceRequest, ReduceResult, statuses_are_finite
from disttrain.compression.vector_passes import may_be_any
from disttrain.core.parameters import ParameterSlice
from disttrain.worlds.world import World


@dataclass(frozen=True)
class FeedbackStep:
    """Reads and writes the states in ``memory``. Vectors are ``[c, L, d]``, for the L workers of this process."""

    feedback: Feedback
    compressor: Compressor
    exchange: Exchange
    memory: FeedbackStates
    world: World
    dtype: torch.dtype

    def propose(
        self,
        params: Sequence[ParameterSlice],
        plain: ReduceRequest,
        may_overwrite: bool,
        is_weight_known: bool,
        holds_errors: bool,
    ) -> ReduceRequest:
        """Returns a ``plain`` request of gradients with the rule applied, and with memory for the new states.

        Args:
            may_overwrite: whether the gradients' memory may be reused.
            is_weight_known: if not, the worker's weight in the mean may turn out to be 0. The rule is then not fused,
                because that would count the payload as sent.
            holds_errors: whether frozen entries are sent as zeros, without their errors: see `held_errors.py`.
        """
        param = plain.param
        g = plain.x
        old = plain.old
        if is_weight_known and self._fuses(param):
            new = self._memory_for_a_fused_rule(params, old, g if may_overwrite else None)
            return replace(plain, new=new, fused=self.feedback.recurrence)
        new = self.memory.new(params, old)
        if isinstance(self.feedback, CompactEF14):
            x = g if may_overwrite else g.to(self.dtype, copy=True)
            add_error_(x, old[COMPACT_ERROR], param.shape, self.feedback.decay, self.compressor)
            return replace(plain, x=x, new=new)
        hold_back = partial(without_resting, g, param.shape) if holds_errors else None
        return replace(plain, x=self.feedback.propose(g, old, new), new=new, hold_back=hold_back)

    def _fuses(self, param: ParameterSlice) -> bool:
        """Whether the compressor applies the rule itself, in the passes in which it encodes this parameter."""
        has_a_recurrence = self.feedback.recurrence is not None
        return has_a_recurrence and self.dtype == torch.float32 and self.exchange.can_fuse(param, self.world.size)

    def _memory_for_a_fused_rule(self, params: Sequence[ParameterSlice], old: State, spare: Tensor | None) -> States:
        """Returns memory for the new states. ``spare`` has the gradients if they may be overwritten; the new error goes there."""
        needed = dict(old)
        if self.memory.where is NewStates.TEMPORARY:
            for kind in self.feedback.shared:  # it is computed later, in the memory of the mean
                del needed[kind]
        if spare is None or "error" not in needed:
            return self.memory.new(params, needed)
        del needed["error"]
        return {"error": spare} | self.memory.new(params, needed)

    def accept(
        self,
        params: Sequence[ParameterSlice],
        request: ReduceRequest,
        received: ReduceResult,
        is_kept: Tensor | None,
        used: Tensor | None,
    ) -> Tensor:
        """Stores the new states, and returns the optimizer's gradients ``[c, 1, d]``.

        States change only where both masks are true; None stands for everywhere. ``is_kept [c, 1, 1, 1]`` leaves out spikes.
        ``used [c, 1, k, 1]`` leaves out those of a vector's k equal blocks that have no gradient: see `unused.py`.
        """
        if used is not None and not may_be_any(~used):
            used = None
        store = partial(self._store, params, request.old, _both(is_kept, used))
        if request.fused:
            mean = self._commit_fused(request, received, store)
        else:
            mean = self._commit(request, received)
            store(request.new)
        if used is not None:
            mean.unflatten(-1, (used.shape[2], -1)).masked_fill_(~used, 0)
        return mean

    def _commit(self, request: ReduceRequest, received: ReduceResult) -> Tensor:
        """Completes the request's new states, and returns the optimizer's gradients."""
        rule = self.feedback
        if isinstance(rule, CompactEF14):  # first, because the mean may overwrite the request
            received.add_own_(request.x, scale=-1.0)
            store_error_(request.new[COMPACT_ERROR], request.x, request.param.shape, self.compressor)
        mean = received.decode_mean(request.into)
        # These rules' commit() only returns the mean, unless a user's subclass overrides it.
        if isinstance(rule, NoFeedback | CompactEF14) and is_built_in(rule):
            return mean
        finite = statuses_are_finite([received.least_status])
        return rule.commit(Exchanged(mean, finite, received.add_own_, received.attendance), request.old, request.new)

    def _commit_fused(self, request: ReduceRequest, received: ReduceResult, store: Callable[[State], None]) -> Tensor:
        """Like :meth:`_commit`, if the compressor has written the rule's local states. Also stores all new states."""
        rule = self.feedback
        store({kind: request.new[kind] for kind in rule.local})  # first, because the mean may overwrite the new error
        mean = received.decode_mean(request.into)
        new = dict.fromkeys(rule.shared, mean) | dict(request.new)  # a shared state without memory takes the mean's
        mean = rule.commit_fused(mean, request.old, new)
        store({kind: state for kind, state in new.items() if kind not in rule.local})
        return mean

    def _store(self, params: Sequence[ParameterSlice], old: State, is_kept: Tensor | None, new: State) -> None:
        for kind, state in new.items():
            mask = None if is_kept is None else self._mask_for(kind, is_kept, params[0])
            self.memory.write(params, kind, old[kind], state, mask)

    def _mask_for(self, kind: str, blocks: Tensor, param: ParameterSlice) -> Tensor:
        """Returns the mask for one kind of state, from that for the equal ``blocks [c, 1, k, 1]`` of the vectors."""
        if blocks.shape[2] <= 1:
            return blocks
        if kind in COMPACT_KINDS:  # a compact error cannot be cut, so an unused parameter in it loses its error
            return blocks.any(2, keepdim=True)
        if kind == SERVER_ERROR:
            return self._at_the_servers(blocks, param)
        return blocks

    def _at_the_servers(self, used: Tensor, param: ParameterSlice) -> Tensor:
        """Turns the mask ``used [c, 1, k, 1]`` into one ``[c, L, entries, 1]`` for the server errors.

        In ``TwoPhase``, each worker averages one part of a vector, and has such an error only for that part's entries.
        """
        entries = used[:, 0].expand(-1, -1, param.numel // used.shape[2]).flatten(1)
        parts = self.compressor.parts(param.shape, self.world.size).cut(entries)
        return parts.narrow(1, int(self.world.positions[0]), len(self.world.positions))[..., None]


def _both(first: Tensor | None, second: Tensor | None) -> Tensor | None:
    """Returns the conjunction of two masks, of which None stands for all entries."""
    if first is None:
        return second
    if second is None:
        return first
    return first & second


def without_idle(result: ReduceResult, x: Tensor, idle: Sequence[int]) -> ReduceResult:
    """Corrects a result for the ``idle`` rows: the workers of weight 0, whose payloads have counted for nothing.

    For these, ``add_own_`` uses their gradients in ``x [c, L, d]`` in place of their payloads. So a rule takes the gradient out
    of the error again, and the old error waits for a later exchange.
    """

    def add_own_(out: Tensor, scale: float) -> None:
        waiting = [out[:, row].add(x[:, row], alpha=scale) for row in idle]
        result.add_own_(out, scale=scale)
        for row, error in zip(idle, waiting, strict=True):
            out[:, row] = error

    return result._replace(add_own_=add_own_)
