"""Serves a launcher's own hub, and announces that launcher's death, so that another host may take over (`joining.py`).

A host whose connections are refused cannot tell a dead hub from a firewall. So only the first host itself can announce that it is
gone. Its launcher leaves a watchdog shell behind, which reads from a pipe. On an orderly exit, the launcher writes a line.

If the pipe closes without that line, the shell runs this module as a new process. That process can lock the hub's folder only if
the launcher's hub really is gone. It posts the notice ``abandoned``, and serves the hub until the other hosts have left.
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
from disttrain.core.locks import file_lock
from disttrain.hub.protocol import rules
from disttrain.hub.protocol.connection import Cancelled
from disttrain.hub.protocol.run_state import RunState
from disttrain.hub.store.joining import JoinLine, OwnHub, new_line, open_store
from disttrain.hub.store.places import join_host, split_host

LINE = "DISTTRAIN_FAILOVER_LINE"
WAIT_ON_A_PIPE = 'exec 3<&0; (read -r word <&3 || exec "$@") &'
"""The watchdog. It is no child of the launcher, so it survives if the launcher's whole process tree is killed."""
LONGEST_SECONDS = 300.0
"""The time that the other hosts get to read the notice, save, and agree on a successor."""


@contextmanager
def own_hub(listen: str, folder: Path) -> Iterator[JoinLine]:
    """Serves a hub for one new run, with its watchdog, and yields the run's join line. The hub's files are in the run folder."""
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
    """Deletes the hub folder of an earlier start. A failover process that still serves it then ends, and frees its port."""
    shutil.rmtree(objects / "runs", ignore_errors=True)
    _is_free(objects / "hub.lock", 10.0)
    shutil.rmtree(objects, ignore_errors=True)


def _is_free(lock: Path, seconds: float = 1.0) -> bool:
    """Waits until no hub holds ``lock``; returns False on a timeout. A dying process may lose its pipe before its lock."""
    with suppress(OSError):
        if lock.exists():
            with file_lock(lock, seconds):
                return True
    return False


def fail_over(listen: str, objects: Path, line: JoinLine) -> None:
    """Posts the notice ``abandoned``, and then serves the hub at its old address, so that the other hosts can read the notice.

    The notice is posted through a hub on a random local port. So no worker can write to the log between the death and the notice.
    """
    is_ours = (objects / "runs" / line.secret.run).is_dir  # until a new start takes the folder
    if not (is_ours() and _is_free(objects / "hub.lock")):
        return
    with suppress(UserError, Cancelled):  # no run had begun, or the port has a new owner
        if _post_abandoned(objects, line) and is_ours():
            deadline = time.monotonic() + LONGEST_SECONDS
            with _hub_with_run_state(listen, objects, line) as run_state:
                while is_ours() and _other_hosts_remain(run_state) and time.monotonic() < deadline:
                    time.sleep(0.2)
    if is_ours():
        shutil.rmtree(objects, ignore_errors=True)


def _post_abandoned(objects: Path, line: JoinLine) -> bool:
    """Posts the notice, and returns True. Returns False instead if the run is over, or no other host is left."""
    with _hub_with_run_state("127.0.0.1:0", objects, line) as run_state:
        if run_state.is_over or not _other_hosts_remain(run_state):
            return False
        run_state.post("abandoned")
    return True


@contextmanager
def _hub_with_run_state(listen: str, objects: Path, line: JoinLine) -> Iterator[RunState]:
    with OwnHub(listen, objects) as hub, closing(RunState.open(open_store(replace(line, place=hub.place)))) as run_state:
        yield run_state


def _other_hosts_remain(run_state: RunState) -> bool:
    places = rules.places(run_state.spec, run_state.notices)
    return any(place != run_state.spec.place and worker not in run_state.ended for worker, place in enumerate(places))


if __name__ == "__main__":
    fail_over(sys.argv[1], Path(sys.argv[2]), JoinLine.parse(os.environ[LINE]))
