"""Tells the other hosts that the launcher which served a run's hub has died, so that one of them may take its place.

A host that is refused cannot tell a dead hub from a firewall. So only the first host itself can say that it is gone. Its launcher
leaves a shell behind that waits on a pipe. If the pipe closes without a word, that shell starts this module. It gets the hub's
folder only if the launcher really is dead, writes the notice ``abandoned`` into the log, and serves the hub for a last time.
"""

import fcntl
import os
import shutil
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import closing, contextmanager, suppress
from dataclasses import replace
from pathlib import Path

from disttrain.errors import UserError
from disttrain.mailbox.joining import JoinLine, OwnHub, new_line, open_medium
from disttrain.mailbox.places import join_host, split_host
from disttrain.protocol import rules
from disttrain.protocol.board import Board
from disttrain.protocol.connection import Cancelled

LINE = "DISTTRAIN_EXECUTOR_LINE"
WAIT_ON_A_PIPE = 'exec 3<&0; (read -r word <&3 || exec "$@") &'
"""The shell in the background is no child of the launcher, so it survives whoever kills that with all its children."""
LONGEST_SECONDS = 300.0
"""The time in which the other hosts can hear of the death, save, and agree on an heir."""


@contextmanager
def own_hub(listen: str, folder: Path) -> Iterator[JoinLine]:
    """Serves a hub for one new run, whose objects lie in the run folder meanwhile; yields the run's line."""
    objects = folder / ".hub"
    _clear(objects)
    with closing(OwnHub(listen, objects)) as hub:
        line = new_line(hub.address)
        command = [sys.executable, "-m", __name__, join_host(split_host(listen)[0], hub.port), str(objects.absolute())]
        shell = subprocess.Popen(
            ["sh", "-c", WAIT_ON_A_PIPE, "disttrain", *command],
            env=os.environ | {LINE: line.text()},
            stdin=subprocess.PIPE,
            stdout=subprocess.DEVNULL,
            stderr=subprocess.DEVNULL,
            start_new_session=True,
        )
        shell.wait()
        assert shell.stdin is not None
        try:
            yield line
        finally:
            with suppress(OSError), shell.stdin:
                shell.stdin.write(b"the launcher has ended in order\n")
            hub.close()
            shutil.rmtree(objects, ignore_errors=True)


def _clear(objects: Path) -> None:
    """Deletes what an earlier start has left. An executor that still serves it ends then, and frees its port."""
    with suppress(OSError), (objects / "hub.lock").open() as lock:
        shutil.rmtree(objects, ignore_errors=True)
        for _ in range(100):
            with suppress(BlockingIOError):
                return fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
            time.sleep(0.1)
    shutil.rmtree(objects, ignore_errors=True)


def execute(listen: str, objects: Path, line: JoinLine) -> None:
    """Writes the notice where no worker can reach the hub, so that nothing comes between the death and it. Then serves it."""
    with _hub_with_board("127.0.0.1:0", objects, line) as board:
        has_news = not board.is_over and _others_are_there(board)
        if has_news:
            board.post("abandoned")
    if has_news:
        deadline = time.monotonic() + LONGEST_SECONDS
        with _hub_with_board(listen, objects, line) as board:
            while _others_are_there(board) and time.monotonic() < deadline:
                if not (objects / "runs" / line.secret.run).is_dir():
                    return  # a new start has taken the folder
                time.sleep(0.2)
    shutil.rmtree(objects, ignore_errors=True)


@contextmanager
def _hub_with_board(listen: str, objects: Path, line: JoinLine) -> Iterator[Board]:
    if not (objects / "runs" / line.secret.run).is_dir():
        raise UserError("the run's objects are gone")
    with OwnHub(listen, objects) as hub, closing(Board.open(open_medium(replace(line, place=hub.place)))) as board:
        yield board


def _others_are_there(board: Board) -> bool:
    places = rules.places(board.charter, board.notices)
    return any(place != board.charter.place and worker not in board.ended for worker, place in enumerate(places))


if __name__ == "__main__":
    with suppress(UserError, Cancelled):  # no run had begun, or the folder or the port has a new owner
        execute(sys.argv[1], Path(sys.argv[2]), JoinLine.parse(os.environ[LINE]))
