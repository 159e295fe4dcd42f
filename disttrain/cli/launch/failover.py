"""Tells the other hosts that the launcher which served a run's hub has died, so that one of them may take its place.

A host that is refused cannot tell a dead hub from a firewall. So only the first host itself can say that it is gone. Its launcher
leaves a shell behind that waits on a pipe. If the pipe closes without a word, that shell starts this module. It gets the hub's
folder only if the launcher really is dead, writes the notice ``abandoned`` into the log, and serves the hub for a last time.
"""

import os
import shutil
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import closing, contextmanager, suppress
from dataclasses import replace
from pathlib import Path

from disttrain.core.errors import AlreadyReported, UserError
from disttrain.hub.protocol import rules
from disttrain.hub.protocol.connection import Cancelled
from disttrain.hub.protocol.run_state import RunState
from disttrain.hub.store.joining import JoinLine, OwnHub, new_line, open_store
from disttrain.hub.store.places import join_host, split_host

LINE = "DISTTRAIN_FAILOVER_LINE"
WAIT_ON_A_PIPE = 'exec 3<&0; (read -r word <&3 || exec "$@") &'
"""The shell in the background is no child of the launcher, so it survives whoever kills that with all its children."""
LONGEST_SECONDS = 300.0
"""The time in which the other hosts can hear of the death, save, and agree on an heir."""


@contextmanager
def own_hub(listen: str, folder: Path) -> Iterator[JoinLine]:
    """Serves a hub for one new run, whose objects lie in the run folder meanwhile; yields the run's line."""
    objects = folder / ".hub"
    _clear(objects)
    with OwnHub(listen, objects) as hub:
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
        has_crashed = False
        try:
            yield line
        except Exception as error:
            has_crashed = not isinstance(error, UserError | AlreadyReported)
            raise
        finally:
            hub.close()
            with suppress(OSError), shell.stdin:
                if not has_crashed:
                    shutil.rmtree(objects, ignore_errors=True)
                    shell.stdin.write(b"the launcher has ended in order\n")


def _clear(objects: Path) -> None:
    """Deletes what an earlier start has left. A failover that still serves it ends then, and frees its port."""
    shutil.rmtree(objects / "runs", ignore_errors=True)
    _is_free(objects / "hub.lock", 10.0)
    shutil.rmtree(objects, ignore_errors=True)


def _is_free(lock: Path, seconds: float = 1.0) -> bool:
    """Waits until no hub uses a folder. The kernel may close a dying process's pipe before its lock."""
    import fcntl  # Windows has none

    deadline = time.monotonic() + seconds
    with suppress(OSError), lock.open() as file:
        while time.monotonic() < deadline:
            with suppress(BlockingIOError):
                fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
                return True
            time.sleep(0.05)
    return False


def fail_over(listen: str, objects: Path, line: JoinLine) -> None:
    """Writes the notice where no worker can reach the hub, so that nothing comes between the death and it. Then serves it."""
    is_ours = (objects / "runs" / line.secret.run).is_dir  # until a new start takes the folder
    if not (is_ours() and _is_free(objects / "hub.lock")):
        return
    with suppress(UserError, Cancelled):  # no run had begun, or the port has a new owner
        if _post_the_death(objects, line) and is_ours():
            deadline = time.monotonic() + LONGEST_SECONDS
            with _hub_with_run_state(listen, objects, line) as run_state:
                while is_ours() and _others_are_there(run_state) and time.monotonic() < deadline:
                    time.sleep(0.2)
    if is_ours():
        shutil.rmtree(objects, ignore_errors=True)


def _post_the_death(objects: Path, line: JoinLine) -> bool:
    """Returns whether that is news to anybody."""
    with _hub_with_run_state("127.0.0.1:0", objects, line) as run_state:
        if run_state.is_over or not _others_are_there(run_state):
            return False
        run_state.post("abandoned")
    return True


@contextmanager
def _hub_with_run_state(listen: str, objects: Path, line: JoinLine) -> Iterator[RunState]:
    with OwnHub(listen, objects) as hub, closing(RunState.open(open_store(replace(line, place=hub.place)))) as run_state:
        yield run_state


def _others_are_there(run_state: RunState) -> bool:
    places = rules.places(run_state.spec, run_state.notices)
    return any(place != run_state.spec.place and worker not in run_state.ended for worker, place in enumerate(places))


if __name__ == "__main__":
    fail_over(sys.argv[1], Path(sys.argv[2]), JoinLine.parse(os.environ[LINE]))
