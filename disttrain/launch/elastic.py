"""``disttrain train --elastic``: begins a run whose workers come and go. `joining.py` is the other hosts' side.

The launcher writes the run's charter, and starts its first workers. Unless the run has a hub or bucket elsewhere, it also serves
the hub, for as long as anybody trains.
"""

from __future__ import annotations

import sys
from collections.abc import Sequence
from contextlib import closing, suppress
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple

from disttrain.config import RunConfig, dump
from disttrain.launch.supervision import Ending, forget_reports, say_ending, supervise
from disttrain.process.shutdown import DONE, FAILED, StopRequest
from disttrain.protocol.board import Board, new_charter
from disttrain.protocol.connection import Cancelled, Patience
from disttrain.protocol.messages import Charter

if TYPE_CHECKING:
    from disttrain.mailbox.joining import JoinLine

SILENCES_TO_LINGER = 3


class Terms(NamedTuple):
    """The options of an elastic run: its ``hub``, or else where to ``listen``; the ``least`` workers that it needs; and whether
    it ``stops`` if its first host is lost."""

    listen: str = "127.0.0.1"
    least: int = 1
    stops: bool = False
    hub: str | None = None


def is_loopback(line: JoinLine) -> bool:
    return line.host is not None and (line.host.startswith("127.") or line.host in ("localhost", "::1"))


def open_board(line: JoinLine, timeout_seconds: float, charter: Charter | None = None) -> Board:
    """Opens a launcher's view of a run. It leaves it to the workers to speak of outages."""
    from disttrain.mailbox.joining import open_medium

    board = Board.open(open_medium(line), Patience.from_timeout(timeout_seconds), charter)
    board.connection.speaks = False
    return board


def train(command: Sequence[str], folder: Path, config: RunConfig, workers: int, terms: Terms, restarts: int) -> int:
    """Runs the first host's part to its end; returns the exit code. ``command`` is what follows ``python`` for a worker."""
    from disttrain.launch.executor import own_hub
    from disttrain.mailbox.joining import new_line

    stop = StopRequest().listen()
    if terms.hub is not None:
        return say_ending(lead(new_line(terms.hub), command, folder, config, workers, terms, restarts, stop), folder)
    with own_hub(terms.listen, folder) as line:
        return say_ending(lead(line, command, folder, config, workers, terms, restarts, stop), folder)


def lead(
    line: JoinLine,
    command: Sequence[str],
    folder: Path,
    config: RunConfig,
    workers: int,
    terms: Terms,
    restarts: int,
    stop: StopRequest,
) -> Ending:
    """Begins the run of ``line`` with workers of this host. Without ``terms.hub``, this process serves its hub."""
    from disttrain.launch.crew import Crew

    serves = terms.hub is None
    charter = new_charter(
        workers,
        config=dump(config.in_new_folder(config.run.name)),
        least=terms.least,
        stops=terms.stops,
        serves_hub=serves,
    )
    forget_reports(folder)
    with closing(open_board(line, config.launch.timeout, charter)) as board:
        print(f"run folder {folder}", flush=True)
        print(f"disttrain: workers can join by:  disttrain join {line.text()}", file=sys.stderr, flush=True)
        if serves and is_loopback(line):
            print(
                "disttrain: only this host can join; for others, use --hub, or --listen with this host's address", file=sys.stderr
            )
        crew = Crew(command, folder, board, line, range(workers), restarts)

        def watch(codes: dict[int, int]) -> Ending | None:
            failed = any(codes.values()) and not board.is_over
            return crew.end() if failed and board.newest.number == 0 else crew.watch(codes)

        ending = supervise(crew.processes, stop, folder, watch)
        crew.report_the_rest()
        if serves:
            _serve_the_others(board, stop, ending)
        if ending.code == FAILED and any(notice.kind == "done" for notice in board.notices) and not stop:
            return Ending(DONE, "the run has ended on other hosts, and its results are there")
        return ending


def _serve_the_others(board: Board, stop: StopRequest, ending: Ending) -> None:
    """Keeps the hub until the workers of other hosts have ended. They may lag behind, or go on without this host's."""
    goes_on = ending.code == FAILED and bool(board.present) and not stop
    if goes_on:
        print("disttrain: this host has no worker left, and serves the hub for the others", file=sys.stderr, flush=True)
    with suppress(Cancelled):
        board.wait_while_anybody_lives(lambda: not board.present or (goes_on and stop), SILENCES_TO_LINGER)
        if board.present and stop:
            board.post_briefly("halt", 0)
            board.connection.wait_for(lambda: not board.present, board.connection.patience.beat)
