"""``--max-restarts`` in an elastic run in which no living worker has the state: a host begins it again from its checkpoint.

The rounds since that checkpoint cannot be taken back. So the line gets a new attempt, with a log of its own, and stays valid.
"""

import time
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

from disttrain.cli.launch.log_relay import say
from disttrain.cli.launch.supervision import Ending
from disttrain.core.errors import UserError
from disttrain.hub.protocol import rules
from disttrain.hub.protocol.connection import Cancelled
from disttrain.hub.protocol.run_state import RunState, read_spec
from disttrain.recording.run_folder import RunFolder


def resuming(arguments: Sequence[str]) -> list[str]:
    """Returns a worker's arguments for continuing from the newest checkpoint."""
    return [*(each for each in arguments if not each.startswith("training.resume=")), "training.resume=auto"]


def may_begin_again(ending: Ending, run_state: RunState, folder: Path, is_first_host: bool) -> bool:
    """Decides after a failure for which a restart is left, and says what follows."""
    if hindrance := _hindrance(run_state, RunFolder(folder).holds_checkpoints(), is_first_host):
        say(f"--max-restarts cannot help: no other site can give this one the run's state, and {hindrance}", folder)
    else:
        say(f"{ending.reason}; no other site has the run's state, so this host begins the run again", folder)
    return not hindrance


def _hindrance(run_state: RunState, has_checkpoint: bool, is_first_host: bool) -> str:
    spec = run_state.spec
    others_have_trained = run_state.newest.number > 0 and any(site_slot.place != spec.place for site_slot in run_state.site_slots)
    if run_state.is_over or rules.stopper(run_state.notices) is not None:
        return "the run has ended, or was asked to stop"
    if reason := run_state.connection.given_up:
        return f"the hub is out of reach ({reason})"
    if spec.stops and not is_first_host:
        return "the run is to stop with its first host"
    if not has_checkpoint and (others_have_trained or not is_first_host):
        return "this host has no checkpoint; continue on a host that has one"
    return ""


def clear_away(run_state: RunState) -> None:
    """Ends an attempt once the next one has begun. A site that has only slept would otherwise train on in it, alone."""
    with suppress(Cancelled):
        if run_state.living:
            run_state.post("halt", 0)
        run_state.connection.delete_many(["round/", "snapshot/"])


def has_begun_again(run_state: RunState, seconds: float) -> bool:
    """Returns whether another host begins the next attempt in time. The hub may be gone."""
    connection, deadline = run_state.connection, time.monotonic() + seconds
    found: list[bool] = []

    def look() -> None:
        while not found and time.monotonic() < deadline:
            with suppress(UserError):
                if read_spec(connection.store, connection.timeouts, None, None)[0].place != run_state.spec.place:
                    found.append(True)
            connection.wait_for(lambda: found, connection.timeouts.heartbeat / 4)

    connection.spawn(look)
    with suppress(Cancelled):
        connection.wait_for(lambda: found, seconds)
    return bool(found)
