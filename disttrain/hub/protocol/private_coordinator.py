"""The coordinator of a private run. It closes every round, keeps the sites' metrics out of the records, and ends the run.

It distrusts the sites' heads: it validates each, and follows the majority. So one site among several cannot end the run.
"""

import math
import secrets
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from typing import Any

from disttrain.core.log import logger
from disttrain.hub.protocol import guards, private_metrics, rules
from disttrain.hub.protocol.coordinator import Averager, Coordinator, CoordinatorRound
from disttrain.hub.protocol.guards import Payload
from disttrain.hub.protocol.messages import INLINE_BYTES, AveragingRequest, CodecSpec, Contribution, Mean, Record
from disttrain.hub.protocol.round_keys import RoundKeys
from disttrain.hub.protocol.run_state import RunState
from disttrain.hub.store.base import Damaged, Refused

LARGEST_COUNT, LARGEST_FLOAT = 2**62, 1e100


def is_well_formed(head: Contribution) -> bool:
    if (order := head.order) is None or not all(_are_in_range(head.model_dump())):
        return False
    is_small = head.size <= INLINE_BYTES
    has_a_form = len(head.inline) == head.size * is_small and (is_small or bool(order.recipe))
    has_measures = (order.scale is None or order.scale > 0) and order.leeway > 0 and (head.progress.norm or 0) >= 0
    return has_a_form and has_measures and head.late <= head.step


def _are_in_range(value: Any) -> Iterator[bool]:
    if isinstance(value, dict | tuple):
        for each in value.values() if isinstance(value, dict) else value:
            yield from _are_in_range(each)
    elif isinstance(value, int | float):
        yield abs(value) < (LARGEST_COUNT if isinstance(value, int) else LARGEST_FLOAT)


def form_of(head: Contribution) -> tuple[object, ...]:
    """Returns what all heads of a round must have in common."""
    assert head.order is not None
    return head.tick, head.size, head.progress.fragment, head.order.recipe, head.order.shows_norm


def corrected_by_majority(parts: Sequence[Contribution], num_sites: int) -> list[Contribution]:
    """Returns a round's contributions, corrected so that no single site can end the run.

    A wish to end counts only if most sites share it. The step is capped at the second highest, and the lag is the second highest.
    """
    step = _second_highest([each.step for each in parts])
    lag = _second_highest([each.progress.lag for each in parts])
    most_wish = 2 * sum(each.progress.wish is not None for each in parts) > num_sites
    validations = [each.progress.validation for each in parts]
    most_have_enough = 2 * sum(each is not None and each.is_enough for each in validations) > num_sites

    def believe(part: Contribution) -> Contribution:
        said, ahead = part.progress, max(0, part.step - step)
        validation = said.validation
        if validation is not None and not most_have_enough:
            validation = validation.model_copy(update={"is_enough": False})
        progress = said.model_copy(update={"wish": said.wish if most_wish else None, "lag": lag, "validation": validation})
        return part.model_copy(update={"step": part.step - ahead, "late": part.late - ahead, "progress": progress})

    return [believe(each) for each in parts]


def _second_highest(values: list[int]) -> int:
    return sorted(values)[-2:][0]


SILENCES_AT_THE_END = 3
"""Once a site is done, the run ends without the sites that are silent for this many times ``Timeouts.silence``."""
UNDECODABLE = (ArithmeticError, LookupError, RuntimeError, ValueError)


class PrivateCoordinator(Coordinator):
    """The owner's coordinator. ``can_average`` says whether a codec spec fits a payload's size, and this host's memory.

    Threads: besides those of a ``Coordinator``, one thread waits to end the run, and one to end a failed attempt. ``_accepts``
    runs in the threads that fetch heads. They only add to ``_codec_specs`` and ``_checked``, without a lock.
    """

    def __init__(
        self, run_state: RunState, averager_for: Callable[[CodecSpec], Averager], can_average: Callable[[CodecSpec, int], bool]
    ) -> None:
        super().__init__(run_state, averager_for)
        self._can_average = can_average
        self._codec_specs: dict[str, CodecSpec] = {}
        self._checked: set[tuple[str, int]] = set()
        first = rules.first_record(run_state.spec)
        self._latest = first, first  # a public record, and the same with its metrics

    # --- the end of the run, and of an attempt -----------------------------------------------------------------------

    def run(self) -> None:
        self.connection.spawn(self._end_the_run)
        self.connection.spawn(self._end_a_failed_attempt)
        super().run()

    @property
    def is_needless(self) -> bool:
        return self.run_state.is_over or (super().is_needless and not self.run_state.is_ending)

    def _end_the_run(self) -> None:
        run_state = self.run_state
        self.connection.wait_for(lambda: run_state.is_ending)
        run_state.wait_while_anybody_lives(lambda: not run_state.present, SILENCES_AT_THE_END)
        if not run_state.is_over:
            run_state.post("done")

    def _end_a_failed_attempt(self) -> None:
        self.connection.wait_for(lambda: self.run_state.may_begin_again and self.run_state.has_been_deserted)
        self.run_state.end_attempt()

    # --- a round -----------------------------------------------------------------------------------------------------

    def _open(self, round_keys: RoundKeys, number: int) -> CoordinatorRound:
        return _PrivateRound(self.run_state, round_keys, number, self._accepts)

    def _accepts(self, head: Contribution) -> bool:
        if head.order is None or not is_well_formed(head):
            return False
        if not (digest := head.order.recipe) or (digest, head.size) in self._checked:
            return True
        with suppress(Refused):
            data = self.connection.get(self.run_state.folder_of("recipe", head.worker) + digest, may_be_damaged=True)
            codec_spec = CodecSpec.decode(data or b"")
            if codec_spec.digest == digest and self._can_average(codec_spec, head.size):
                self._codec_specs[digest] = codec_spec
                self._checked.add((digest, head.size))
        return (digest, head.size) in self._checked

    def _codec_spec(self, digest: str) -> CodecSpec:
        return self._codec_specs[digest]

    def _propose(
        self, round: CoordinatorRound, previous: Record, parts: Sequence[Contribution], payloads: Mapping[int, Payload]
    ) -> Record:
        assert round.order is not None
        parts = corrected_by_majority(parts, len(self.run_state.living))
        whole = super()._propose(round, self._with_metrics(previous), parts, payloads)
        whole = whole.model_copy(update={"previous": previous.digest, "steps": previous.steps or whole.steps})
        self._latest = private_metrics.set_apart(self.connection, whole, keeps_inline=not round.order.recipe), whole
        return self._latest[0]

    def _with_metrics(self, record: Record) -> Record:
        if record != self._latest[0]:
            self._latest = record, private_metrics.restored(self.connection, record)
        return self._latest[1]

    def _average(
        self, round: CoordinatorRound, previous: Record, parts: Sequence[Contribution], payloads: Mapping[int, Payload]
    ) -> tuple[guards.Verdict, Mean | None]:
        assert round.order is not None
        if not round.order.recipe:
            return guards.Verdict((), previous.usual), None
        try:
            return super()._average(round, previous, parts, payloads)
        except UNDECODABLE as error:
            logger.warning(f"step {parts[0].step}: the updates cannot be averaged, so this round has no mean: {error!r:.200}")
            return guards.Verdict((), previous.usual), Mean(by=round.coordinator, size=0)

    def _mean(self, round: CoordinatorRound, averager: Averager, payloads: Sequence[Payload]) -> Mean:
        """Withholds a mean of fewer updates than ``--min-workers``. Such a round has refused some, or a snapshot needs it."""
        data, work = averager.mean(payloads)
        if (sum(map(bool, work or ())) or len(payloads)) < self.run_state.spec.least:
            return Mean(by=round.coordinator, size=0)
        round.publish(data, tag := secrets.token_hex(16))
        mean = Mean(by=round.coordinator, size=len(data), tag=tag, is_robust=averager.is_robust)
        return mean if work is None else mean.model_copy(update={"work": tuple(work), "effective": _effective_number(work)})


def _effective_number(work: Sequence[float]) -> float:
    relative = [each / max(work) for each in work if each]
    return round(math.fsum(relative) ** 2 / math.fsum(each * each for each in relative), 1) if relative else 0.0


class _PrivateRound(CoordinatorRound):
    """A round that follows the form that most heads have, and their median guard settings. Seniority only breaks a tie."""

    def __init__(
        self, run_state: RunState, round_keys: RoundKeys, coordinator: int, accepts: Callable[[Contribution], bool]
    ) -> None:
        super().__init__(run_state, round_keys, coordinator)
        self._accepts = accepts

    def _take_head(self, worker: int, head: Contribution) -> None:
        if not self._accepts(head):
            raise Damaged("an update is malformed, is too large for this host's memory, or has a compressor that it lacks")
        super()._take_head(worker, head)

    def _complete_heads(self) -> dict[int, Contribution]:
        """Leaves out what a site has sent just before its revocation."""
        news = rules.news(self._terms.previous, self._run_state.notices)
        revoked = {worker for worker, notice in news.items() if notice.text == rules.REVOKED}
        return {worker: head for worker, head in super()._complete_heads().items() if worker not in revoked}

    def _reference_among(self, heads: Sequence[Contribution]) -> Contribution:
        counts = Counter(map(form_of, heads))
        return max(heads, key=lambda head: counts[form_of(head)])

    def _request_among(self, orders: Sequence[AveragingRequest]) -> AveragingRequest:
        return sorted(orders, key=lambda each: (each.scale or math.inf, each.leeway))[len(orders) // 2]

    def _fits(self, part: Contribution) -> bool:
        return self._reference is not None and form_of(part) == form_of(self._reference)
