"""Computes the next record, by pure functions of the previous record, the contributions and the notices.

Workers may propose different records, because they have seen different things. Only the first one that is created counts.

`messages.py` explains every kind, and every field of a record. A worker that joins posts "hello", then "load" if it needs a
snapshot, then "ready", which makes it a member. It may "pause" and be "ready" again, and ends with "done" or "gone". Another
worker posts "silent" for a worker that no longer answers.

A record orders a snapshot by naming its writer. An ``order`` is the number of that record.
"""

import sys
from collections.abc import Collection, Iterable, Mapping, Sequence
from typing import Any

from disttrain.hub.protocol import sites
from disttrain.hub.protocol.messages import (
    Contribution,
    Discarded,
    Mean,
    Notice,
    Record,
    RefusedPayload,
    RunSpec,
    TypicalNorm,
    Validation,
)
from disttrain.hub.protocol.notices import Notices

FEWEST_IN_A_MEAN = 3
"""The default for private and federated runs. From a mean of fewer updates, a site can work out another's."""
FEWEST_KEPT, MOST_KEPT = 8, 512
"""Bounds for the number of rounds whose payloads are kept."""
LOADING_FACTOR = 16
"""This many times as many rounds are kept for a worker that loads a snapshot, or pauses."""
MANY = 8
"""From this many members on, a round has a deadline. If its payloads are tiny, one member also gathers them for all."""
ANCHOR_TOLERANCE = 1e-3
"""Different GPUs round differently, so anchors may differ by this share of their norm."""
MOST_LOST = 8
"""A record names at most this many workers that were lost in earlier rounds."""
SILENT = "it fell silent"
REPLACED = "it was started again"
REVOKED = "the owner has revoked it"
LEFT = "it has left the run"
"""The reason of a worker that goes of its own accord."""
UNSOUND = "its updates were not sound"
FAILED = "it has failed"
"""A private site gives this in place of an error's text, which may quote its data."""


def first_record(spec: RunSpec) -> Record:
    """Returns the record before the first round. It is never written."""
    return Record(number=spec.start, members=tuple(range(spec.founders)), kept_from=spec.start + 1)


def places(spec: RunSpec, notices: Iterable[Notice]) -> list[str]:
    """Returns the place of every worker so far, by its number. That is a random token which stands for a run folder."""
    return [spec.place] * spec.founders + [each.place for each in notices if each.kind == "hello"]


def hosts(spec: RunSpec, notices: Notices) -> list[str]:
    """Returns the host of every worker so far, by its number."""
    return [spec.host] * spec.founders + [each.text for each in notices if each.kind == "hello"]


def news(previous: Record, notices: Notices) -> dict[int, Notice]:
    """Returns each worker's last notice among the notices that ``previous`` has not taken into account."""
    return {each.worker: each for each in notices.since(previous.notices).values() if each.worker is not None}


def awaited(previous: Record, notices: Notices, also_paused: bool = False) -> list[int]:
    """Returns the members that the round after ``previous`` waits for: all whose last notice since, if any, is "ready"."""
    last = news(previous, notices)
    staying = ("ready", "pause") if also_paused else ("ready",)
    return [worker for worker in previous.members if worker not in last or last[worker].kind in staying]


def coordinator(previous: Record, notices: Notices) -> int | None:
    """Returns the coordinator to which sites leave the round after ``previous``, by the number of its notice."""
    acting = previous.coordinator
    for number, notice in notices.since(previous.notices).items():
        if notice.kind == "coordinates":
            acting = number
        elif notice.kind == "resigns" and notice.text == str(acting):
            acting = None
    return acting


def stop_requester(notices: Iterable[Notice]) -> str | None:
    """Returns the host on which somebody has asked all sites to stop."""
    return next((each.text for each in notices if each.kind == "stop"), None)


def lost(spec: RunSpec, record: Record, notices: Notices) -> dict[int, str]:
    """Returns all workers that have failed or left by the time of ``record``, with the reason."""
    earlier = notices.before(record.notices)
    last = {each.worker: each for each in earlier if each.worker is not None}
    there = {*record.members, *record.paused, *record.loading}
    kinds_with_state = ("pause", "ready", "silent")  # a worker had the run's state if its last notice is one of these
    silent = [worker for worker in (*range(spec.founders), *last) if worker not in last or last[worker].kind in kinds_with_state]
    reasons = dict.fromkeys(silent, SILENT) | {worker: each.text for worker, each in last.items() if each.kind == "gone"}
    return {worker: reason for worker, reason in reasons.items() if worker not in there} | record.lost


def _lately_lost(previous: Record, notices: Notices, absent: Mapping[int, str], members: Collection[int]) -> dict[int, str]:
    """Returns the ``lost`` of the record after ``previous``, whose round has closed without the ``absent`` workers."""
    ended = {each.worker for each in notices if each.kind == "gone"}  # their notices have the reason
    earlier = [(worker, reason) for worker, reason in previous.lost.items() if worker not in ended]
    gone = {worker: notice.text for worker, notice in news(previous, notices).items() if notice.kind == "gone"}
    reasons = dict(earlier[-MOST_LOST:]) | dict(absent) | gone
    return {worker: reason for worker, reason in reasons.items() if worker not in members}


def quorum(members: int) -> int:
    """Returns the number of payloads with which a round's deadline begins."""
    return members - members // 4


def may_miss(previous: Record, worker: int, part: Contribution) -> bool:
    """Returns whether the round of ``part`` may close without a living member. Nobody misses a fragment twice in a row."""
    return not previous.is_near_the_end and part.progress.fragment not in previous.late.get(worker, ())


def having_posted(kind: str, previous: Record, notices: Notices) -> list[int]:
    """Returns the workers whose last notice since ``previous`` is of that kind."""
    return [worker for worker, notice in news(previous, notices).items() if notice.kind == kind]


def needing_a_round(spec: RunSpec, previous: Record, notices: Notices, taken: Collection[int]) -> list[int]:
    """Returns the workers that get no snapshot unless the open round closes. ``taken`` has the orders that were carried out.

    Only a record can order a snapshot, and the writer must first finish the rounds that it has begun. Only the state before the
    first round needs no order.
    """
    last = news(previous, notices)
    asking = having_posted("load", previous, notices)
    if previous.number == spec.start and spec.start in taken:
        return [worker for worker in asking if not _is_first_try(worker, notices)]
    waiting = (worker for worker, order in previous.loading.items() if order not in taken)
    return [*asking, *(worker for worker in waiting if worker not in last and worker not in previous.members)]


def _is_first_try(worker: int, notices: Notices) -> bool:
    return sum(each.worker == worker for each in notices) == 1


def are_too_few(spec: RunSpec, previous: Record, notices: Notices) -> bool:
    """Returns whether fewer than ``--min-workers`` have the run's state."""
    there = [*awaited(previous, notices), *having_posted("ready", previous, notices)]
    return headcount(previous, notices, there) < spec.least


def headcount(previous: Record, notices: Notices, workers: Sequence[int]) -> int:
    """Counts ``workers`` and the paused workers, for comparison with ``--min-workers``.

    A run that is asked to stop has enough workers, however few they are: it needs some rounds to agree on its last step.
    """
    if stop_requester(notices) is not None:
        return sys.maxsize
    last = news(previous, notices)
    pausing = {worker for worker in (*previous.paused, *last) if worker not in last or last[worker].kind == "pause"}
    return len(pausing | set(workers))


def stray_from(previous: Record, record: Record, own: Contribution) -> int | None:
    """Returns the longest-serving contributor if the anchor of ``own`` has drifted from that worker's, and otherwise None."""
    theirs = {each.worker: each.progress.anchor for each in record.contributions}
    senior = next((worker for worker in previous.members if worker in theirs), None)
    if senior is None or (there := theirs[senior]) is None or (here := own.progress.anchor) is None:
        return None
    # `here` and `there` are checksums of the anchors: the norm and the sum of some entries.
    return senior if max(abs(one - other) for one, other in zip(here, there, strict=True)) > ANCHOR_TOLERANCE * there[0] else None


def kept_rounds(state_bytes: int, round_bytes: int, fewest: int = FEWEST_KEPT) -> int:
    """Returns the number of rounds whose payloads are as large as a snapshot. Replaying more would not pay."""
    return min(max(state_bytes // max(1, round_bytes), fewest), MOST_KEPT)


def next_record(
    spec: RunSpec,
    previous: Record,
    notices: Notices,
    parts: Sequence[Contribution],
    author: int | None,
    state_bytes: int,
    refused: tuple[RefusedPayload, ...] = (),
    usual: dict[int, TypicalNorm] | None = None,
    late: Sequence[int] = (),
    mean: Mean | None = None,
) -> Record:
    """Returns the record that ``author`` proposes for the round after ``previous``, with the contributions ``parts``.

    If the round has deltas, ``refused`` has those that the guards left out, and ``usual`` the guards' history of norms. The
    ``late`` members have missed the round's deadline. A coordinator passes None as ``author``, and its ``mean``.
    """
    number, last = previous.number + 1, news(previous, notices)
    # A record leaves out these two fields. Here, `order` is a request to a coordinator, and not for a snapshot.
    parts = sorted((each.model_copy(update={"order": None, "snapshots": ()}) for each in parts), key=lambda each: each.worker)
    contributors = [each.worker for each in parts]
    ready = having_posted("ready", previous, notices)
    kept = kept_rounds(state_bytes, sum(each.size for each in parts) if mean is None else mean.size)
    members, paused, silent = _membership(previous, notices, contributors, late, kept)

    asking = {worker: _snapshot_for(worker, spec, previous, notices, kept) for worker in last if last[worker].kind == "load"}
    loading = {worker: since for worker, since in previous.loading.items() if number - since < LOADING_FACTOR * kept}
    settled = {*contributors, *previous.members, *(last.keys() - ready)} - {*late}  # they have caught up, or never will
    loading = {worker: since for worker, since in loading.items() if worker not in settled}
    loading |= asking
    writer = next((worker for worker in members if worker not in late), contributors[0] if author is None else author)

    validations = _validations(spec, notices, parts)
    held_out = previous.held_out | {site: each.samples for site, each in validations.items() if each.samples}
    stop_at, finished = _ending(spec, previous, notices, parts, [*members, *paused], _has_learned_enough(validations, held_out))
    sound = [each for each in parts if each.worker not in {refusal.worker for refusal in refused}]
    is_withheld = mean is not None and not mean.size  # a private run shows no mean of too few updates
    # A withheld round's work is not lost if every contributor adds it to its next delta (`may_be_late`).
    is_discarded = not sound or (is_withheld and not all(each.progress.may_be_late for each in sound))
    return record_after(
        previous,
        notices,
        members,
        dict.fromkeys(silent, SILENT),
        min([number + 1 - kept, *loading.values(), *previous.paused.values()]),
        author=author,
        contributions=tuple(sound),
        mean=mean,
        coordinator=coordinator(previous, notices),
        refused=refused,
        usual=previous.usual if usual is None else usual,
        late=_missed(previous, members, contributors, late, parts[0].progress.fragment),
        loading=loading,
        paused=paused,
        snapshot_by=writer if number in asking.values() else None,
        tokens=previous.tokens + sum(each.progress.tokens for each in sound if not is_withheld),
        discarded=_with_discarded(previous.discarded, parts) if is_discarded else previous.discarded,
        held_out=held_out,
        stop_at=stop_at,
        finished=finished,
    )


def record_after(
    previous: Record, notices: Notices, members: tuple[int, ...], absent: Mapping[int, str], kept_from: int, **fields: Any
) -> Record:
    """Returns the next record of an elastic or a federated run. ``absent`` says why workers are lost in this round."""
    return Record(
        number=previous.number + 1,
        previous=previous.digest,
        members=members,
        notices=len(notices),
        lost=_lately_lost(previous, notices, absent, members),
        kept_from=max(previous.kept_from, kept_from),
        **fields,
    )


def _membership(
    previous: Record, notices: Notices, contributors: Sequence[int], late: Sequence[int], kept: int
) -> tuple[tuple[int, ...], dict[int, int], list[int]]:
    """Returns the members after a round, the paused workers with the rounds of their pauses, and the workers that may be silent.

    The last list also has healthy members. :func:`_lately_lost` removes every worker that is still a member.
    """
    number, last = previous.number + 1, news(previous, notices)
    ready = having_posted("ready", previous, notices)
    staying = {*contributors, *late}
    candidates = dict.fromkeys([*(worker for worker in previous.members if worker in staying), *contributors, *ready])
    members = tuple(worker for worker in candidates if worker not in last or worker in ready)
    paused = {worker: since for worker, since in previous.paused.items() if worker not in {*members, *last}}
    paused |= {worker: number for worker, notice in last.items() if notice.kind == "pause"}
    overdue = [worker for worker, since in paused.items() if number - since >= LOADING_FACTOR * kept]  # it may have died
    paused = {worker: since for worker, since in paused.items() if worker not in overdue}
    if previous.is_near_the_end:  # all are to get the result, and the hub may end with the run
        members, paused = (*members, *paused), {}

    silent = [*(worker for worker in previous.members if worker not in last), *overdue]
    return members, paused, [*silent, *having_posted("silent", previous, notices)]


def _with_discarded(before: Discarded, parts: Sequence[Contribution]) -> Discarded:
    """Adds the ``span`` steps of a discarded round. The rounds of several fragments overlap, and their steps count once."""
    tick, span = parts[0].tick, max(each.progress.span for each in parts)
    steps = min(span, tick - before.until)
    return Discarded(before.steps + steps, tick) if steps > 0 else before


def _snapshot_for(worker: int, spec: RunSpec, previous: Record, notices: Notices, kept: int) -> int:
    """Returns the round that orders a worker's snapshot. On its first try, a newcomer shares a recent one that others load."""
    number, shared = previous.number + 1, max(previous.loading.values(), default=None)
    is_new = worker >= spec.founders and worker not in {*previous.members, *previous.lost, *previous.paused}
    return shared if shared is not None and number - shared < kept and is_new and _is_first_try(worker, notices) else number


def _missed(
    previous: Record, members: Sequence[int], contributors: Sequence[int], late: Sequence[int], fragment: int | None
) -> dict[int, tuple[int, ...]]:
    """Returns the fragments that members owe after a round."""
    owed = {worker: set(fragments) for worker, fragments in previous.late.items()}
    if fragment is not None:
        owed |= {worker: owed[worker] - {fragment} for worker in contributors if worker in owed}
        owed |= {worker: owed.get(worker, set()) | {fragment} for worker in late}
    return {worker: tuple(sorted(owed[worker])) for worker in members if owed.get(worker)}


def _ending(
    spec: RunSpec,
    previous: Record,
    notices: Notices,
    parts: Sequence[Contribution],
    members: Sequence[int],
    is_enough: bool,
) -> tuple[int | None, bool]:
    """Returns the tick at which all stop, if any, and whether the run is then finished.

    A contributor may *wish* to stop or to finish. The end is ``lag`` ticks later, when every worker has read this record.
    """
    if previous.stop_at is not None:
        return previous.stop_at, previous.finished
    wishes = {each.progress.wish for each in parts} - {None}
    if stop_requester(notices) is not None:
        wishes.add("stop")
    if is_enough:
        wishes.add("finish")
    place_of = places(spec, notices)
    # With `spec.stops`, the run ends when no worker of the first host is left.
    orphaned = spec.stops and all(place_of[worker] != spec.place for worker in members)
    if not wishes and not orphaned:
        return None, False
    return parts[0].tick + max(each.progress.lag for each in parts), "finish" in wishes


def _validations(spec: RunSpec, notices: Notices, parts: Sequence[Contribution]) -> dict[int, Validation]:
    """Returns the contributors' validations, by their sites' numbers."""
    by_worker = {each.worker: each.progress.validation for each in parts if each.progress.validation is not None}
    site_slots = sites.site_slots(spec, notices) if by_worker else []
    return {site_slots[worker].number: validation for worker, validation in by_worker.items()}


def _has_learned_enough(validations: Mapping[int, Validation], held_out: Mapping[int, int]) -> bool:
    """Returns whether sites with more than half of all held-out samples would stop early. An absent site counts as a no."""
    if any(site not in held_out and not validation.is_enough for site, validation in validations.items()):
        return False  # it has yet to validate, and may have most samples
    weights = dict.fromkeys(validations, 1) | dict(held_out)
    return 2 * sum(weights[site] for site, validation in validations.items() if validation.is_enough) > sum(weights.values())
