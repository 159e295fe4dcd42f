"""``disttrain status``: says how far a run is and who trains in it. It only reads, so the run does not notice."""

from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

from disttrain.elastic.protocol import rules, sites
from disttrain.elastic.protocol.clock import Clock
from disttrain.elastic.protocol.connection import LOOKS, Patience, as_user_errors
from disttrain.elastic.protocol.messages import Contribution, Record
from disttrain.elastic.protocol.pieces import STREAMS
from disttrain.elastic.protocol.run_state import RunState
from disttrain.elastic.store.base import Store

RECENT_ROUNDS = 50
"""Each worker's share is counted over so many rounds."""


def status(store: Store, patience: Patience | None = None, clock: Clock | None = None) -> str:
    """Returns some lines about the run, and closes ``store``. Waits for a sign of life, at most ``patience.silence``."""
    patience = patience or Patience(unreachable=Patience.silence)
    with store, closing(RunState.open(store, patience, clock=clock, only_reads=True)) as run_state, as_user_errors():
        is_alive = _shows_life(run_state)
        newest = run_state.newest.number
        with ThreadPoolExecutor(STREAMS) as pool:
            recent = list(pool.map(run_state.record, range(max(1, newest + 1 - RECENT_ROUNDS), newest + 1)))
    lines = [_state(run_state, is_alive), *_progress(recent), "", *_table(run_state, recent, is_alive)]
    return "\n".join(lines)


def _shows_life(run_state: RunState) -> bool:
    """Returns whether a round closes or a worker beats. The records alone would not tell that all have died."""
    round = run_state.newest.number + 1
    workers = [worker for worker in range(len(rules.hosts(run_state.spec, run_state.notices))) if worker not in run_state.ended]
    if run_state.is_over or run_state.is_abandoned or not workers:
        return False
    beats = {worker: run_state.count_beats(round, worker) for worker in workers}
    for _ in range(2 * LOOKS):
        if run_state.connection.wait_for(lambda: run_state.newest.number >= round, run_state.connection.patience.beat / 2):
            return True
        if any(run_state.count_beats(round, worker, known) > known for worker, known in beats.items()):
            return True
    return False


def _state(run_state: RunState, is_alive: bool) -> str:
    if run_state.is_over:
        was_stopped = run_state.newest.stop_at is not None and not run_state.newest.is_near_the_end
        was_halted = any(notice.kind == "halt" for notice in run_state.notices)
        return "The run was stopped." if was_stopped or was_halted else "The run has finished."
    if run_state.is_abandoned:
        return "The run's first host has died. Another may continue the run, with a new line."
    if not is_alive:
        return "No worker shows life. Workers that are starting, asleep or cut off may still come."
    if rules.headcount(run_state.newest, run_state.notices, run_state.present) < run_state.spec.least:
        return f"The run waits until {run_state.spec.least} workers are there."
    return "The run is training."


def _progress(recent: Sequence[Record]) -> list[str]:
    if not recent:
        return ["Nothing has been exchanged yet."]
    last = recent[-1]
    total = f" of {last.steps:,}" if last.steps else ""
    facts = [f"Step {last.step:,}{total}", f"{last.number:,} exchanges"]
    if last.loss is not None:
        facts.append(f"loss {last.loss:.4f}")
    return [", ".join(facts) + "."]


def _table(run_state: RunState, recent: Sequence[Record], is_alive: bool) -> list[str]:
    seats, rows = run_state.seats, [("site", "name", "host", "recent exchanges", "validation loss", "state")]
    for number, worker in sites.holders(seats).items():
        workers = {each for each, seat in enumerate(seats) if seat.number == number}
        parts = [part for record in recent for part in record.contributions if part.worker in workers]
        state = _worker_state(run_state, worker, is_alive)
        if worker not in run_state.ended and (reasons := [why for record in recent if (why := record.refusal_of(worker))]):
            state += f"; {len(reasons)} left out, the last as {reasons[-1]}"
        share = f"{len(parts)} of {len(recent)}"
        rows.append((str(number), seats[worker].name, _printable(seats[worker].host), share, _figure(parts), _printable(state)))
    columns = [column for column in zip(*rows, strict=True) if any(column[1:])]
    widths = [max(map(len, column)) for column in columns]
    return ["  ".join(map(str.ljust, row, widths)).rstrip() for row in zip(*columns, strict=True)]


def _figure(parts: Sequence[Contribution]) -> str:
    latest = parts[-1].progress.validation if parts else None
    if latest is None or latest.loss is None:
        return ""
    return f"{latest.loss:.4f} on {latest.samples:,} sample{'s' * (latest.samples != 1)}, at step {latest.step:,}"


def _worker_state(run_state: RunState, worker: int, is_alive: bool) -> str:
    if ending := run_state.ended.get(worker):
        return {"done": "done", "halt": "has stopped the run"}.get(ending.kind, f"gone: {ending.text}")
    if worker in run_state.present:
        return "trains" if is_alive else "ending" if run_state.is_over else "silent"
    news = rules.news(run_state.newest, run_state.notices).get(worker)
    if worker in run_state.newest.loading or (news and news.kind == "load"):
        return "loads a snapshot"
    if news.kind == "pause" if news else worker in run_state.newest.paused:
        return "pauses"
    if news:
        return "is ready for the next round"
    return f"lost: {run_state.newest.lost[worker]}" if worker in run_state.newest.lost else "is joining"


def _printable(text: str) -> str:
    return "".join(character if character.isprintable() else " " for character in text)
