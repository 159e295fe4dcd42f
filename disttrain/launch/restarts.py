"""``--max-restarts`` for an elastic run in which no living worker has the state: a host restarts the run from its checkpoint.

The log is write-once, so the rounds since that checkpoint cannot be undone. Instead, the run gets a new attempt with a log of its
own. The join line stays valid.
"""

import time
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

from disttrain.core.errors import UserError
from disttrain.hub.protocol import rules
from disttrain.hub.protocol.connection import Cancelled
from disttrain.hub.protocol.run_state import RunState, read_spec
from disttrain.launch.log_relay import say
from disttrain.launch.supervision import Ending
from disttrain.recording.run_folder import RunFolder


def resuming(arguments: Sequence[str]) -> list[str]:
    """Returns a worker's arguments for continuing from the newest checkpoint."""
    return [*(each for each in arguments if not each.startswith("training.resume=")), "training.resume=auto"]


def may_begin_again(ending: Ending, run_state: RunState, folder: Path, is_first_host: bool) -> bool:
    """Returns whether this host may restart the run after a failure, and prints why. The caller must have a restart left."""
    if obstacle := _restart_obstacle(run_state, RunFolder(folder).holds_checkpoints(), is_first_host):
        say(f"--max-restarts cannot help: no other site can give this one the run's state, and {obstacle}", folder)
    else:
        say(f"{ending.reason}; no other site has the run's state, so this host begins the run again", folder)
    return not obstacle


def _restart_obstacle(run_state: RunState, has_checkpoint: bool, is_first_host: bool) -> str:
    """Returns why this host cannot restart the run; empty if it can."""
    spec = run_state.spec
    others_have_trained = run_state.newest.number > 0 and any(site_slot.place != spec.place for site_slot in run_state.site_slots)
    if run_state.is_over or rules.stop_requester(run_state.notices) is not None:
        return "the run has ended, or was asked to stop"
    if reason := run_state.connection.given_up:
        return f"the hub is out of reach ({reason})"
    if spec.stops and not is_first_host:
        return "the run is to stop with its first host"
    if not has_checkpoint and (others_have_trained or not is_first_host):
        return "this host has no checkpoint; continue on a host that has one"
    return ""


def clean_up_attempt(run_state: RunState) -> None:
    """Halts an old attempt and deletes its data, once the next one has begun.

    A site that was only suspended would otherwise train on in the old attempt, alone.
    """
    with suppress(Cancelled):
        if run_state.living:
            run_state.post("halt", 0)
        run_state.connection.delete_many(["round/", "snapshot/"])


def has_begun_again(run_state: RunState, seconds: float) -> bool:
    """Returns whether another host starts the next attempt within ``seconds``.

    A background thread polls the store, so the caller's wait ends in time even if the hub is gone.
    """
    connection, deadline = run_state.connection, time.monotonic() + seconds
    found: list[bool] = []

    def poll_spec() -> None:
        while not found and time.monotonic() < deadline:
            with suppress(UserError):
                if read_spec(connection.store, connection.timeouts, None, None)[0].place != run_state.spec.place:
                    found.append(True)
            connection.wait_for(lambda: found, connection.timeouts.heartbeat / 4)

    connection.spawn(poll_spec)
    with suppress(Cancelled):
        connection.wait_for(lambda: found, seconds)
    return bool(found)
