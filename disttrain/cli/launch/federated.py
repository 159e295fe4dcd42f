"""Runs the owner (``disttrain federated --hub``) or a site (``disttrain join``) of a federated run.

Started again, either command finds its run folder and continues. The run's state is in those folders, and the hub only keeps a
*log* of rounds. If the hub loses that log, the owner starts a new one, and the sites rejoin.

The rounds run in the main thread. One background thread polls for a stop signal, and at a site another one waits for a new log.
Both interrupt the main thread by ``Connection.give_up``, after which its waits and store calls raise ``Cancelled``.
Further threads belong to ``RunState``, which follows the log, and to ``admitting``, which lets invited sites in.
"""

import secrets
import shlex
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, closing, contextmanager
from dataclasses import replace

import torch

from disttrain.cli.launch import federated_folders as folders
from disttrain.core.disk import write_atomically
from disttrain.core.errors import UserError
from disttrain.core.log import logger, write_line
from disttrain.hub.private.continuing import begin_a_new_log, words_for_sites
from disttrain.hub.private.owner import admitting, declare_over, new_run, open_as_owner
from disttrain.hub.private.store import PrivateStore
from disttrain.hub.protocol import entering, rules
from disttrain.hub.protocol.connection import Cancelled, Forgotten, Timeouts, as_user_errors
from disttrain.hub.protocol.messages import PROTOCOL
from disttrain.hub.protocol.run_state import RunState, new_spec
from disttrain.hub.store.hub_requests import HAS_REVOKED
from disttrain.hub.store.join_lines import HubAddress, OwnerLine, parse_private_hub
from disttrain.hub.store.joining import JoinLine, open_store
from disttrain.recording.run_folder import RunFolder
from disttrain.training.config import LoadedConfig, RunConfig, dump, load_config
from disttrain.training.consortium import continuation, terms
from disttrain.training.consortium.owner import Owner
from disttrain.training.consortium.site import FederatedSite
from disttrain.training.consortium.states import States
from disttrain.training.simulation.in_process import Diverged
from disttrain.worlds.process.shutdown import DONE, FAILED, STOPPED, StopRequest
from disttrain.worlds.process.start import be_deterministic, num_gpus, start_cpu

STOP_POLL_SECONDS = 0.2
"""The stop flag must be polled, because the signal handler that sets it cannot wake a waiting thread."""
LONGEST_STEM_BYTES = 250
"""A folder's name has at most 255 bytes, and may get a number."""
NEW_LOG = "the owner has begun a new log"
TO_CONTINUE = "The same command continues it"
FOR_THE_OWNER = f"{TO_CONTINUE}, also on a hub that is new or has another address"
FOR_A_SITE = f"{TO_CONTINUE}. If the run has moved to another hub, the owner has the new ending of your line"


class _Rejoin(Exception):
    """Raised when the hub's log is lost or replaced. The run goes on, so the process must connect to its next log."""


# --- the owner ---------------------------------------------------------------------------------------------------------------


def own(loaded: LoadedConfig, hub: str) -> int:
    """Runs as the owner of a new run on ``hub``, or of the unfinished run in its folder. Returns the exit code."""
    terms.check(loaded)
    loaded.print_notices()
    address = parse_private_hub(hub)
    config, folder, before = _owners_run(loaded.config, address)
    line = replace(before, place=address.place)
    start_cpu(config.launch.threads, 1)
    with folders.locked(folder):
        _ensure_log(config, folder, before, address)
        folders.save_owner_line(line)
        write_atomically(folder.config, dump(config))
        stop = StopRequest("leaving the run; the sites wait").listen()
        write_line(f"OWNER={shlex.quote(line.text())}")
        logger.info('keep that line secret. Invite each site with: disttrain invite "$OWNER" NAME')
        while True:
            try:
                return _run_owner_on_log(config, folder, line, stop)
            except _Rejoin as error:
                logger.warning(str(error))
                _ensure_log(config, folder, line, address)


def _owners_run(config: RunConfig, address: HubAddress) -> tuple[RunConfig, RunFolder, OwnerLine]:
    """Returns the pinned config, the folder and the owner's line: of the unfinished run if there is one, else of a new run."""
    if (folder := folders.earlier(config, str(config.run.name), {"is_over": False})) is not None:
        logger.info(f"continuing the run in {folder.path}; for a new one, name another run.directory")
        earlier = load_config(folder.config).config if folder.config.is_file() else None
        return config.pinned(earlier), folder, folders.load_owner_line(folder)
    config = config.pinned()
    config.model.check()
    line = new_run(address, 1)
    folders.save_owner_line(line)
    return config, folders.new(config, str(config.run.name), {"run": line.run, "is_over": False}), line


def _ensure_log(config: RunConfig, folder: RunFolder, before: OwnerLine, address: HubAddress) -> None:
    """Starts a new log on the hub at ``address``, unless its log fits the owner's saved state.

    ``before`` is the owner's line so far, which may name another hub.
    """
    line, states = replace(before, place=address.place), States(folder.checkpoints)
    with open_as_owner(line) as store:
        found = continuation.examine(store, states)
    published = found.config or (terms.for_sites(load_config(folder.config).config) if folder.config.is_file() else "")
    if changed := terms.differences(config, published):
        raise UserError(f"{folder.path} has an unfinished run with other settings ({'; '.join(changed)}): restore them to "
                        "continue it, or begin another with a new run.directory")  # fmt: skip
    if found.fault:
        start = max((continuation.rounds_of(states.metadata(each)) for each in states.versions()), default=0)
        begin_a_new_log(line, address, new_spec(0, config=terms.for_sites(config), start=start))
        logger.info(f"{found.fault}, so it goes on from {folder.path}, which has round {start}. {words_for_sites(before, line)}")
    elif before.place != line.place:
        logger.info(f"the run's hub has another address now. {words_for_sites(before, line)}")


def _run_owner_on_log(config: RunConfig, folder: RunFolder, line: OwnerLine, stop: StopRequest) -> int:
    timeouts, spec = Timeouts.from_timeout(config.launch.timeout), new_spec(0, config=terms.for_sites(config))
    with (
        open_as_owner(line) as store,
        _rejoin_on_lost_run(store),
        admitting(store),
        closing(RunState.open(store, timeouts, spec)) as run_state,
    ):
        code = _run_until_stopped(run_state, Owner(config, folder, run_state).run, stop, FOR_THE_OWNER)
        if run_state.is_over and not run_state.connection.given_up:
            folders.mark_finished(folder)
            declare_over(line)
        return code


# --- a site ------------------------------------------------------------------------------------------------------------------


def take_part(line: JoinLine, run_state: RunState, overrides: Sequence[str], also_alone: bool) -> int:
    """Runs as a site of a federated run, and returns the exit code.

    The user must have approved any code that the config names.
    """
    name = run_state.connection.store.site_name
    if name is None:
        raise UserError("a site joins a federated run by a line of its own, which `disttrain invite OWNER NAME` prints")
    if run_state.spec.protocol != PROTOCOL and not run_state.is_over:
        raise UserError("an earlier version of disttrain has begun this run: join again when its owner has continued it with "
                        "this version")  # fmt: skip
    config = terms.at_a_site(run_state.spec.config, overrides)
    config.check_data()
    device, timeouts = _start_device(config), Timeouts.from_timeout(config.launch.timeout)
    identity = {"run": line.run, "site": name}
    stem = f"{config.run.name}-{name}".encode()[:LONGEST_STEM_BYTES].decode(errors="ignore")
    folder = folders.earlier(config, stem, identity) or folders.new(config, stem, identity)
    with folders.locked(folder):
        site = FederatedSite(config, folder, name, device, run_state.newest.number)
        write_atomically(folder.config, dump(config))
        stop = StopRequest("leaving the run; the others go on").listen()
        entered: RunState | None = run_state
        while entered is not None:
            try:
                with closing(entered):
                    entered.set_timeouts(timeouts)
                    return _run_site_on_log(entered, site, name, stop, also_alone)
            except _Rejoin as error:
                logger.warning(f"{error}; this site enters the run again")
                entered = _await_the_run(line, timeouts, stop)
    return STOPPED


def _run_site_on_log(run_state: RunState, site: FederatedSite, name: str, stop: StopRequest, also_alone: bool) -> int:
    connection = run_state.connection
    connection.speaks = True

    def end_with_the_log() -> None:
        run_state.await_next_attempt()
        connection.give_up(NEW_LOG)

    assert isinstance(connection.store, PrivateStore)
    with _rejoin_on_lost_run(connection.store), as_user_errors():
        claim = entering.take_name(run_state, name)
        run_state.closing.callback(claim.release)
        run_state.worker = worker = entering.enrol(run_state, claim, name, secrets.token_hex(8))
        connection.spawn(end_with_the_log)
        try:
            return _run_until_stopped(run_state, lambda: site.run(run_state, worker, also_alone), stop, FOR_A_SITE)
        except _Rejoin:
            raise
        except Exception:
            run_state.post_briefly("gone", worker, rules.FAILED)
            raise


def _await_the_run(line: JoinLine, timeouts: Timeouts, stop: StopRequest) -> RunState | None:
    """Polls until the hub has the run and this site again. Returns None after ``timeouts.unreachable``, or on a stop request."""
    deadline, has_logged = time.monotonic() + timeouts.unreachable, False
    while not stop and time.monotonic() < deadline:
        try:
            with ExitStack() as stack:
                run_state = RunState.open(stack.enter_context(open_store(line, redeems=False)), timeouts)
                stack.pop_all()
                return run_state
        except UserError as error:
            if HAS_REVOKED in str(error):
                raise
        if not has_logged:
            has_logged = True
            logger.info("this site waits until the owner has given the hub the run again")
        time.sleep(timeouts.heartbeat / 2)
    logger.error(f"the hub does not have the run, or not this site. {FOR_A_SITE}")
    return None


def _start_device(config: RunConfig) -> torch.device:
    start_cpu(config.launch.threads, 1)
    if config.training.deterministic:
        be_deterministic()
    if config.launch.device == "cuda" and not num_gpus():
        raise UserError("launch.device=cuda, but torch finds no GPU here: see `disttrain doctor`")
    return torch.device("cuda", 0) if config.launch.device != "cpu" and num_gpus() else torch.device("cpu")


# --- both --------------------------------------------------------------------------------------------------------------------


@contextmanager
def _rejoin_on_lost_run(store: PrivateStore) -> Iterator[None]:
    """Turns a UserError into ``_Rejoin`` if the hub has lost the run."""
    try:
        yield
    except UserError as error:
        if store.hub.has_lost:
            raise _Rejoin(error) from None
        raise


def _run_until_stopped(run_state: RunState, run: Callable[[], bool], stop: StopRequest, to_continue: str) -> int:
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
            raise _Rejoin(error) from None
        if not stop and connection.is_in_touch:  # the hub is reachable, so it has refused this process
            raise UserError(str(error)) from None
        logger.error(f"{error}. {TO_CONTINUE if stop else to_continue}")
        return STOPPED
    except Diverged as error:
        logger.error(error)
        return FAILED
