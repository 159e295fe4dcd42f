"""Ends the rounds of an owner or a site when a stop signal comes, or when the hub has lost its log.

The rounds run in the main thread. One background thread polls for a stop signal, and at a site another one waits for a new log.
Both interrupt the main thread by ``Connection.give_up``, after which its waits and store calls raise ``Cancelled``.
"""

from collections.abc import Callable, Iterator
from contextlib import contextmanager

from disttrain.core.errors import UserError
from disttrain.core.log import logger
from disttrain.hub.private.store import PrivateStore
from disttrain.hub.protocol import rules
from disttrain.hub.protocol.connection import Cancelled, Forgotten
from disttrain.hub.protocol.run_state import RunState
from disttrain.simulation.in_process import Diverged
from disttrain.worlds.process.shutdown import DONE, FAILED, STOPPED, StopRequest

STOP_POLL_SECONDS = 0.2
"""The stop flag must be polled, because the signal handler that sets it cannot wake a waiting thread."""
NEW_LOG = "the owner has begun a new log"
TO_CONTINUE = "The same command continues it"


class Rejoin(Exception):
    """Raised when the hub's log is lost or replaced. The run goes on, so the process must connect to its next log."""


@contextmanager
def rejoin_on_lost_run(store: PrivateStore) -> Iterator[None]:
    """Turns a UserError into ``Rejoin`` if the hub has lost the run."""
    try:
        yield
    except UserError as error:
        if store.hub.has_lost:
            raise Rejoin(error) from None
        raise


def run_until_stopped(run_state: RunState, run: Callable[[], bool], stop: StopRequest, to_continue: str) -> int:
    """Calls ``run``, and returns the exit code. The state is always saved, so a stop signal only has to end the connection."""
    connection = run_state.connection

    def leave_on_request() -> None:
        while not connection.wait_for(lambda: stop, STOP_POLL_SECONDS):
            pass
        if run_state.worker is not None:
            run_state.post_briefly("gone", run_state.worker, rules.LEFT)
        connection.give_up("this process has left the run")

    connection.spawn(leave_on_request)
    try:
        return DONE if run() else STOPPED
    except Cancelled as error:
        assert isinstance(connection.store, PrivateStore)
        if not stop and (connection.store.hub.has_lost or connection.given_up == NEW_LOG or isinstance(error, Forgotten)):
            raise Rejoin(error) from None
        if not stop and connection.is_in_touch:  # the hub is reachable, so it has refused this process
            raise UserError(str(error)) from None
        logger.error(f"{error}. {TO_CONTINUE if stop else to_continue}")
        return STOPPED
    except Diverged as error:
        logger.error(error)
        return FAILED
