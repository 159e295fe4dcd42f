"""The outlier filter: decides which deltas of a round count. The process that closes the round runs it, and all obey its record.

A delta is left out if it is not finite, or if its norm is beyond an absolute bound. It is also left out if it is far larger than
both the run's recent deltas and most others of its round. So a schedule that enlarges all deltas at once trips nothing. And a
site whose deltas are too small cannot get a good one left out. `docs/contributors/guards.md` has the reasons and measurements.
"""

import math
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from statistics import median_high
from typing import NamedTuple

from disttrain.core.norms import bound_for
from disttrain.hub.protocol.messages import Contribution, Record, RefusedPayload, TypicalNorm
from disttrain.hub.protocol.rules import SILENT

Payload = bytes | bytearray | memoryview

FAR, NEAR = 20.0, 4.0
"""A delta's norm may be ``FAR`` times the usual one, or ``NEAR`` times if it exceeds the norm of the weights."""
OVER_THE_PEAK = 2.0
"""A norm may also be this many times the highest usual one: a newcomer has much to learn when others have converged."""
FADING = 0.8
"""The usual norm falls by at most this factor in a round."""
DISPUTED_BOUND = 0.4
"""The bound that decides between two sites that disagree before there is a history."""
NOT_FINITE = "not finite"


@dataclass(frozen=True)
class Guard:
    """The settings by which the deltas of a round are judged.

    Attributes:
        fragment: the fragment whose history applies.
        scale: see ``core.norms.scale_of``. Infinite if only deltas that are not finite are to be left out.
        norm_of: returns the norm of a decoded payload. None: the payloads do not show it, and each sender reports it.
        leeway: a factor for the absolute bound, and for what counts as larger than the weights.
    """

    fragment: int
    scale: float
    norm_of: Callable[[Payload], float] | None
    leeway: float = 1.0


class Verdict(NamedTuple):
    refused: tuple[RefusedPayload, ...]
    usual: dict[int, TypicalNorm]


class Delta(NamedTuple):
    """The norm of a delta, and the optimizer steps in it."""

    norm: float
    steps: int
    is_long: bool = False
    """Whether the delta has the work of several rounds, and so says nothing about the usual norm."""

    def at(self, steps: int) -> float:
        """Extrapolates the norm to ``steps`` steps. With error feedback, fewer steps need not give a smaller norm."""
        return self.norm * max(1.0, steps / self.steps)


def judge(guard: Guard, previous: Record, parts: Sequence[Contribution], payloads: Mapping[int, Payload]) -> Verdict:
    """Returns the refusals of the round after ``previous``, and the history with that round in it."""
    deltas = {each.worker: Delta(_norm(guard, each, payloads), each.progress.span, each.progress.is_long) for each in parts}
    silent = (worker for worker, why in previous.lost.items() if why == SILENT)
    expected = {*deltas, *previous.members, *previous.loading, *previous.paused, *silent}
    reasons, usual = judge_lengths(guard, deltas, previous.usual, is_alone=len(expected) == 1)
    step, late = parts[0].step, parts[0].late
    refused = tuple(RefusedPayload(worker=worker, step=step, late=late, reason=reasons[worker]) for worker in sorted(reasons))
    return Verdict(refused, usual)


def judge_lengths(
    guard: Guard, deltas: Mapping[int, Delta], history: dict[int, TypicalNorm], is_alone: bool
) -> tuple[dict[int, str], dict[int, TypicalNorm]]:
    """Returns the reason for each sender that is left out, and the ``history`` of all fragments with this round in it."""
    reasons = {worker: reason for worker, delta in deltas.items() if (reason := _beyond_the_bound(guard, delta))}
    informative = {worker: delta for worker, delta in deltas.items() if worker not in reasons and delta.norm and delta.steps}
    usual = history.get(guard.fragment)
    if not is_alone and guard.scale < math.inf:  # a site that is alone has no schedule but its own
        for worker in deltas.keys() - reasons.keys():
            others = [delta for other, delta in informative.items() if other != worker]
            if reason := _beyond_the_others(guard, deltas[worker], others, usual):
                reasons[worker] = reason
    usual = _next_usual(usual, [delta for worker, delta in informative.items() if worker not in reasons and not delta.is_long])
    return reasons, history | ({} if usual is None else {guard.fragment: usual})


def _norm(guard: Guard, part: Contribution, payloads: Mapping[int, Payload]) -> float:
    if guard.norm_of is not None:
        return guard.norm_of(payloads[part.worker])
    return math.nan if part.progress.norm is None else part.progress.norm


def _beyond_the_bound(guard: Guard, delta: Delta) -> str:
    if not math.isfinite(delta.norm):
        return NOT_FINITE
    if delta.norm > guard.leeway * bound_for(guard.scale, delta.steps):
        return f"{_times(delta.norm / guard.scale)} as large as the weights themselves"
    return ""


def _beyond_the_others(guard: Guard, delta: Delta, others: Sequence[Delta], usual: TypicalNorm | None) -> str:
    peers = median_high(each.at(delta.steps) for each in others) if others else 0.0
    if usual is None:
        is_outvoted = len(others) > 1 or delta.norm > bound_for(guard.scale, delta.steps, DISPUTED_BOUND)
        is_far = bool(others) and is_outvoted and delta.norm > FAR * peers
        return f"{_times(delta.norm / peers)} as large as the other sites'" if is_far else ""
    recent = max(peers, Delta(usual.norm, usual.steps).at(delta.steps))
    factor = NEAR if delta.norm > guard.leeway * guard.scale else FAR
    is_far = delta.norm > max(factor * recent, OVER_THE_PEAK * usual.peak)
    return f"{_times(delta.norm / recent)} as large as the run's recent ones" if is_far else ""


def _next_usual(usual: TypicalNorm | None, sound: Sequence[Delta]) -> TypicalNorm | None:
    """Updates a fragment's history. It begins only with a round whose deltas agree, or it would favour one site."""
    if not sound:
        return usual
    typical = median_high(sound)
    if usual is None:
        agreeing = [each for each in sound if typical.norm <= FAR * each.at(typical.steps)]
        is_disputed = len(sound) == 2 and len(agreeing) < 2
        return None if is_disputed else TypicalNorm(_rounded(typical.norm), typical.steps, _rounded(typical.norm))
    if typical.norm < FADING * usual.norm:
        typical = Delta(FADING * usual.norm, usual.steps)
    return TypicalNorm(_rounded(typical.norm), typical.steps, _rounded(max(usual.peak, typical.norm)))


def _rounded(value: float) -> float:
    return float(f"{value:.3g}")


def _times(ratio: float) -> str:
    return f"{ratio:,.0f} times" if ratio < 1e6 else f"{ratio:.0e} times"
