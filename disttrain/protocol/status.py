"""``disttrain status``: says how far a run is and who trains in it. It only reads, so the run does not notice."""

from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor

from disttrain.errors import UserError
from disttrain.mailbox.medium import Medium, MediumError
from disttrain.protocol import rules
from disttrain.protocol.board import Board
from disttrain.protocol.connection import LOOKS, Cancelled, Patience
from disttrain.protocol.messages import Record
from disttrain.protocol.pieces import STREAMS

RECENT_ROUNDS = 50
"""Each worker's share is counted over so many rounds."""


def status(medium: Medium, patience: Patience | None = None) -> str:
    """Returns some lines about the run, and closes ``medium``. Waits for a sign of life, at most ``patience.silence``."""
    patience = patience or Patience(unreachable=Patience.silence)
    with medium:
        board = Board.open(medium, patience)
        try:
            is_alive = _shows_life(board)
            newest = board.newest.number
            with ThreadPoolExecutor(STREAMS) as pool:
                recent = list(pool.map(board.record, range(max(1, newest + 1 - RECENT_ROUNDS), newest + 1)))
        except (Cancelled, MediumError) as error:
            raise UserError(str(error)) from None
        finally:
            board.close()
    lines = [_state(board, is_alive), *_progress(recent), "", *_table(board, recent, is_alive)]
    return "\n".join(lines)


def _shows_life(board: Board) -> bool:
    """Returns whether a round closes or a worker beats. The records alone would not tell that all have died."""
    round = board.newest.number + 1
    workers = [worker for worker in range(len(rules.hosts(board.charter, board.notices))) if worker not in board.ended]
    if board.is_over or board.is_abandoned or not workers:
        return False
    beats = {worker: board.count_beats(round, worker) for worker in workers}
    for _ in range(2 * LOOKS):
        if board.connection.wait_for(lambda: board.newest.number >= round, board.connection.patience.beat / 2):
            return True
        if any(board.count_beats(round, worker, known) > known for worker, known in beats.items()):
            return True
    return False


def _state(board: Board, is_alive: bool) -> str:
    if board.is_over:
        was_stopped = board.newest.stop_at is not None and not board.newest.finished
        was_halted = any(notice.kind == "halt" for notice in board.notices)
        return "The run was stopped." if was_stopped or was_halted else "The run has finished."
    if board.is_abandoned:
        return "The run's first host has died. Another may continue the run, with a new line."
    if not is_alive:
        return "No worker shows life. Workers that are starting, asleep or cut off may still come."
    if rules.headcount(board.newest, board.notices, board.present) < board.charter.least:
        return f"The run waits until {board.charter.least} workers are there."
    return "The run is training."


def _progress(recent: Sequence[Record]) -> list[str]:
    if not recent:
        return ["No round has closed yet."]
    last = recent[-1]
    facts = [f"Round {last.number:,}", f"step {last.step:,}"]
    if last.tokens:
        facts.append(f"{last.tokens:,} tokens or samples")
    if last.loss is not None:
        facts.append(f"loss {last.loss:.4f}")
    return [", ".join(facts) + "."]


def _table(board: Board, recent: Sequence[Record], is_alive: bool) -> list[str]:
    rows = [("worker", "host", "recent rounds", "state")]
    for worker, host in enumerate(rules.hosts(board.charter, board.notices)):
        share = f"{sum(worker in record.contributors for record in recent)} of {len(recent)}"
        rows.append((str(worker), _printable(host), share, _printable(_worker_state(board, worker, is_alive))))
    widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
    return ["  ".join(map(str.ljust, row, widths)).rstrip() for row in rows]


def _worker_state(board: Board, worker: int, is_alive: bool) -> str:
    if ending := board.ended.get(worker):
        return {"done": "done", "halt": "has stopped the run"}.get(ending.kind, f"gone: {ending.text}")
    if worker in board.present:
        return "trains" if is_alive else "ending" if board.is_over else "silent"
    news = rules.news(board.newest, board.notices).get(worker)
    if worker in board.newest.loading or (news and news.kind == "load"):
        return "loads a snapshot"
    if news:
        return "is ready for the next round"
    return f"lost: {board.newest.lost[worker]}" if worker in board.newest.lost else "is joining"


def _printable(text: str) -> str:
    return "".join(character if character.isprintable() else " " for character in text)
