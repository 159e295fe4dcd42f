"""``disttrain coordinate``: waits until an elastic run exists, and is its coordinator until the run is over.

The rounds themselves are in `hub/protocol/coordinator.py`, and run in the calling thread. A background thread waits for the run
to be restarted as a new attempt. It then interrupts the rounds by ``Connection.give_up``, and the coordinator starts over.
"""

from contextlib import nullcontext
from functools import partial

import psutil
from pydantic import ValidationError

from disttrain.core.disk import make_private_folder, write_atomically
from disttrain.core.errors import UserError
from disttrain.core.formatting import readable_bytes
from disttrain.core.log import logger
from disttrain.hub.averaging.coordinator_mean import PayloadAverager, can_average
from disttrain.hub.averaging.robust_means import MeanConfig, StoredMeanConfig
from disttrain.hub.private.owner import admitting, declare_over
from disttrain.hub.private.store import PrivateStore
from disttrain.hub.protocol import results
from disttrain.hub.protocol.connection import Cancelled, Connection, Timeouts, as_user_errors
from disttrain.hub.protocol.coordinator import Coordinator
from disttrain.hub.protocol.messages import CodecSpec, Record
from disttrain.hub.protocol.polling import PollSchedule
from disttrain.hub.protocol.private_coordinator import PrivateCoordinator
from disttrain.hub.protocol.run_state import RunState, name_of_spec
from disttrain.hub.store.base import Store
from disttrain.hub.store.join_lines import OwnerLine
from disttrain.hub.store.joining import JoinLine, open_store
from disttrain.recording.run_folder import RunFolder, unused_directory
from disttrain.worlds.process.start import start_cpu

SECONDS_BETWEEN_LINES = 60.0
BEGINS_AGAIN = "the run begins again"


def coordinate(line: JoinLine, timeouts: Timeouts | None = None, mean: MeanConfig | None = None) -> None:
    """Coordinates the run of ``line`` until it is over.

    Raises a UserError if the store refuses the line, or stays unreachable.
    """
    timeouts = timeouts or Timeouts()
    start_cpu(None, 1)
    with open_store(line) as store, as_user_errors(), admitting(store) if store.is_private else nullcontext():
        try:
            while not _serve_an_attempt(store, timeouts, mean):
                logger.info(BEGINS_AGAIN)
        except Cancelled as error:
            if isinstance(store, PrivateStore):
                raise UserError(f"{error}. If the hub has lost the run, `disttrain continue-run` lets it go on") from None
            raise


def _serve_an_attempt(store: Store, timeouts: Timeouts, given: MeanConfig | None) -> bool:
    """Coordinates the run's current attempt. Returns False if a new attempt has replaced it, and True if the run has ended."""
    _await_the_run(store, timeouts)
    run_state = RunState.open(store, timeouts)
    if run_state.is_private and run_state.spec.config:
        run_state.stop_following()
        raise UserError("this is a federated run, which `disttrain federated` coordinates: start that command again")
    connection, mean = run_state.connection, StoredMeanConfig(run_state, given)
    kind = partial(PrivateCoordinator, can_average=can_average) if store.is_private else Coordinator
    coordinator = kind(run_state, lambda codec_spec: _averager_for(codec_spec, mean.read()))
    coordinator.on_record = _Progress(connection, mean).note

    def end_with_the_attempt() -> None:
        run_state.await_next_attempt()
        connection.give_up(BEGINS_AGAIN)

    connection.spawn(end_with_the_attempt)
    try:
        coordinator.run()
        if run_state.is_private and run_state.is_over:
            _keep_the_result(run_state)
    except Cancelled:
        if connection.given_up != BEGINS_AGAIN:
            raise
        return False
    finally:
        run_state.stop_following()
    if run_state.is_over and isinstance(store, PrivateStore) and isinstance(store.line, OwnerLine):
        declare_over(store.line)
    ending = "the run is over" if run_state.is_over else "no site trains in the run any more"
    logger.info(f"step {run_state.newest.step}: {ending}; this coordinator has closed {coordinator.rounds:,} of its rounds")
    return True


def _keep_the_result(run_state: RunState) -> None:
    """Writes the file of weights that a site of a private run has handed over. A server may lack the library to read it."""
    if (found := results.collect(run_state, psutil.virtual_memory().total // 2)) is None:
        logger.info("no site has handed over the model, which only a finished run does: ask a site for its weights")
        return
    site, path = run_state.label(found[0]), RunFolder(unused_directory("private")).weights
    try:
        make_private_folder(path.parent)
        write_atomically(path, found[1])
    except OSError as error:
        logger.error(f"the model of {site} cannot be written to {path} ({error.strerror}): ask a site for its weights")
    else:
        logger.info(f"the trained weights are in {path}, as {site} has them")


def _await_the_run(store: Store, timeouts: Timeouts) -> None:
    briefly = Connection(store, Timeouts(timeouts.silence, timeouts.stuck, unreachable=timeouts.silence))
    briefly.speaks = False
    if briefly.get(name := name_of_spec(briefly.first_free("attempt/", 0))) is None:
        logger.info("waiting for the run's first site")
        connection = Connection(store, timeouts)
        schedule = PollSchedule(connection.clock.monotonic(), timeouts.silence, shortest=timeouts.heartbeat)
        while connection.poll(name, schedule) is None:
            if store.is_private:  # its owner may begin a new log meanwhile
                name = name_of_spec(connection.first_free("attempt/", 0))


def _averager_for(codec_spec: CodecSpec, mean: MeanConfig) -> PayloadAverager:
    try:
        return PayloadAverager(codec_spec, mean)
    except ValidationError:
        raise UserError("the sites use a compressor that this host does not know: install their version of disttrain") from None


class _Progress:
    """Logs the first mean, and then at most one a minute.

    The coordinator's thread calls ``note`` for each round that it closes.
    """

    def __init__(self, connection: Connection, mean: StoredMeanConfig) -> None:
        self._mean = mean
        self._is_private = connection.store.is_private
        self._clock = connection.clock
        self._next_at = self._clock.monotonic()

    def note(self, record: Record) -> None:
        self._mean.note(record)
        if record.mean is None or record.is_withheld or self._clock.monotonic() < self._next_at:
            return
        self._next_at = self._clock.monotonic() + SECONDS_BETWEEN_LINES
        sites, size = len(record.contributions), record.contributions[0].size
        least = record.mean.size // size + 2
        remark = f"; a coordinator saves bytes only from {least} sites on" if sites < least and not self._is_private else ""
        logger.info(
            f"step {record.step}: {sites} update{'s' * (sites != 1)} of {readable_bytes(size)}; each site downloads a mean of "
            f"{readable_bytes(record.mean.size)}, in place of {readable_bytes((sites - 1) * size)}{remark}"
        )
