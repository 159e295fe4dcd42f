"""``disttrain stop``: asks all sites of a run to save and stop, from any host that has its line.

The request is a notice. The next record names the tick at which all stop, as after Ctrl-C on the first host.
A hub whose disk is full lets no round close. The command then *halts* the run: each site saves what it has, at whatever step.

A run is *over* once a notice ``done`` or ``halt`` has ended it, and *abandoned* if its first host has died with its hub.
"""

import socket
from contextlib import closing
from dataclasses import replace
from typing import NamedTuple

from disttrain.core.errors import UserError
from disttrain.core.log import logger
from disttrain.hub.protocol import disk_space, rules, sites
from disttrain.hub.protocol.clock import Clock
from disttrain.hub.protocol.connection import Cancelled, Timeouts, as_user_errors
from disttrain.hub.protocol.run_state import RunState, has_begun
from disttrain.hub.store.base import NobodyListens, Store, Unreachable

SILENCES_TO_WAIT = 2
"""The command ends if no site shows life for this many times ``Timeouts.silence``."""
REQUEST_STAYS = "The request stays: a site that is starting, asleep or cut off stops when it comes."


class Stopped(NamedTuple):
    """The outcome of a request, in a few sentences, and whether the run is known to be over."""

    text: str
    is_over: bool = True


def stop(store: Store, timeouts: Timeouts | None = None, clock: Clock | None = None) -> Stopped:
    """Asks for the stop, waits for as long as some site shows life, and closes ``store``."""
    timeouts = timeouts or Timeouts(unreachable=Timeouts.silence)
    with store, as_user_errors():
        _check_that_it_has_begun(store)
        with closing(RunState.open(store, timeouts, clock=clock)) as run_state:
            run_state.connection.speaks = False  # log no outages of the store
            return _stop(run_state)


def _check_that_it_has_begun(store: Store) -> None:
    try:
        is_there = has_begun(store)
    except NobodyListens as error:
        raise UserError(f"{error}. If the run's first host served it, the run is over; otherwise start the hub") from None
    except Unreachable:  # it may pass, and opening the run tries again
        return
    if not is_there:
        raise UserError("no site has begun a run with this line, so there is nothing to stop: check that it is the run's line")


def _stop(run_state: RunState) -> Stopped:
    if run_state.is_abandoned:
        advice = "If another continues the run, stop it by the line that it has printed."
        return Stopped(f"The run's first host has died. {advice}", is_over=False)
    if run_state.is_over:
        return Stopped(f"The run is over already: it {_how_it_ended(run_state)}.")
    if _not_ended(run_state):
        _ask(run_state)
        if (outage := _wait(run_state)) is not None:
            return outage
    # Only a private run can have sites that are done (is_ending), and not be over. It ends by a notice of its owner, which the
    # coordinator may not have posted yet. For such a run, this command has the owner's line.
    if run_state.is_ending and not (run_state.is_over or run_state.is_abandoned or _awaited(run_state)):
        run_state.post("done")
    if run_state.is_over:
        return Stopped(f"The run {_how_it_ended(run_state)}.{_absent(run_state)}")
    if _not_ended(run_state):  # these have neither stopped nor said that they are gone
        return Stopped(f"No site shows life, and the run is at step {run_state.step:,}. {REQUEST_STAYS}", is_over=False)
    run_state.post("halt")  # or a coordinator would wait for ever
    return Stopped(f"All sites have left the run or failed by step {run_state.step:,}, so none has saved now. The run is over.")


def _not_ended(run_state: RunState) -> list[int]:
    """Returns the workers that are not known to have ended."""
    ended = run_state.ended
    return [worker for worker in range(len(run_state.site_slots)) if worker not in ended]


def _awaited(run_state: RunState) -> list[int]:
    """Returns the workers that have not ended, and that the run has not given up as lost."""
    lost = run_state.lost_by(run_state.newest)
    return [worker for worker in _not_ended(run_state) if worker not in lost]


def _ask(run_state: RunState) -> None:
    if rules.stop_requester(run_state.notices) is None:
        run_state.post("stop", text=socket.gethostname())
    logger.info(f"step {run_state.step}: all sites are asked to save and stop. That takes up to two rounds, and goes on "
                "if you end this command")  # fmt: skip
    if run_state.is_private:
        logger.info("the run is private, so these rounds close only while the owner's process runs")


def _wait(run_state: RunState) -> Stopped | None:
    """Waits until the sites have ended, or fall silent. Returns an outcome only if the hub fills up or is lost meanwhile."""
    connection = run_state.connection
    if run_state.spec.serves_hub:
        # That hub ends with the last site, perhaps before its notice has arrived here. So wait only briefly if it refuses.
        connection.timeouts = replace(connection.timeouts, refused=connection.timeouts.heartbeat / 4)
    try:
        with disk_space.watching(run_state) as is_stuck:
            run_state.wait_while_anybody_lives(
                lambda: run_state.is_abandoned or not _awaited(run_state) or is_stuck(), SILENCES_TO_WAIT
            )
        if is_stuck() and not run_state.is_over:
            run_state.post("halt", text=disk_space.HALTED)
            return Stopped(f"The run {_how_it_ended(run_state)}. {_what_is_saved(run_state)}")
    except Cancelled as error:
        if run_state.is_over:
            return Stopped(f"The run {_how_it_ended(run_state)}.")
        return Stopped(f"The sites were asked to stop, but their answer is unknown: {error}.", is_over=False)
    if run_state.is_abandoned:
        return Stopped("The run's first host has died meanwhile. If another continues the run, stop it by its new line.", False)
    return None


def _what_is_saved(run_state: RunState) -> str:
    if run_state.is_federated:
        return "The owner's folder has the model."
    return "Each site ends with the model that it has, so the sites' models and steps may differ."


def _how_it_ended(run_state: RunState) -> str:
    newest = run_state.newest
    if disk_space.has_halted(run_state):
        return f"was stopped at step {run_state.step:,} without a last round, because its hub is full"
    step = max(newest.step, newest.stop_at or 0)
    is_halted = not any(notice.kind == "done" for notice in run_state.notices)
    is_early = newest.stop_at is not None and not newest.finished and not 0 < newest.steps <= step
    if is_halted or is_early:
        return f"was stopped at step {newest.step if is_halted else step:,}"
    return f"has finished at step {min(step, newest.steps or step):,}"


def _absent(run_state: RunState) -> str:
    """Returns a sentence that counts the sites that have reached the last step, and names the sites that have not."""
    ended, latest = run_state.ended, sites.holders(run_state.site_slots)
    asked = next((number for number, notice in run_state.notices.since(0).items() if notice.kind == "stop"), 0)
    gone = {notice.worker for notice in run_state.notices.since(asked).values() if notice.kind == "gone"}
    absent = [worker for worker in latest.values() if worker not in ended or (worker in gone and ended[worker].kind == "gone")]
    done = sum(notice.kind == "done" for notice in ended.values())
    labels = ", ".join(map(run_state.label, absent))
    return f" {done} site{' has' if done == 1 else 's have'} ended there" + (f", but not {labels}." if absent else ".")
