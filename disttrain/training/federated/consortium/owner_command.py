"""``disttrain federated --hub``: runs the owner of a federated run.

Started again, the command finds its run folder and continues. The run's state is in the folders of owner and sites, and the hub
only keeps a log of rounds. If the hub loses that log, the owner starts a new one, and the sites rejoin.

The rounds run in the main thread. Further threads belong to ``RunState``, which follows the log, and to ``admitting``, which lets
invited sites in.
"""

import shlex
from contextlib import closing
from dataclasses import replace

from disttrain.config import LoadedConfig, RunConfig, dump, load_config
from disttrain.config.load import continued
from disttrain.core.disk import write_atomically
from disttrain.core.errors import UserError
from disttrain.core.log import logger, write_line
from disttrain.hub.private.continuing import begin_a_new_log, words_for_sites
from disttrain.hub.private.owner import admitting, declare_over, new_run, open_as_owner
from disttrain.hub.protocol.connection import Timeouts
from disttrain.hub.protocol.run_state import RunState, new_spec
from disttrain.hub.store.join_lines import HubAddress, OwnerLine, parse_private_hub
from disttrain.recording.run_folder import RunFolder
from disttrain.training.federated.consortium import continuation, folders, terms
from disttrain.training.federated.consortium.interruptions import TO_CONTINUE, Rejoin, rejoin_on_lost_run, run_until_stopped
from disttrain.training.federated.consortium.owner import Owner
from disttrain.training.federated.consortium.states import States
from disttrain.worlds.process.shutdown import StopRequest
from disttrain.worlds.process.start import start_cpu

FOR_THE_OWNER = f"{TO_CONTINUE}, also on a hub that is new or has another address"
OWN_CODE = "each site brings its own, and passes its line to disttrain.federate() in a script"


def own(loaded: LoadedConfig, hub: str) -> int:
    """Runs as the owner of a new run on ``hub``, or of the unfinished run in its folder. Returns the exit code."""
    terms.check(loaded)
    loaded.print_notices(without_a_model="" if terms.sections_with_code(loaded.config) else OWN_CODE)
    address = parse_private_hub(hub)
    config, folder, before = _owners_run(loaded, address)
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
            except Rejoin as error:
                logger.warning(str(error))
                _ensure_log(config, folder, line, address)


def _owners_run(loaded: LoadedConfig, address: HubAddress) -> tuple[RunConfig, RunFolder, OwnerLine]:
    """Returns the pinned config, the folder and the owner's line: of the unfinished run if there is one, else of a new run."""
    config = loaded.config
    if (folder := folders.earlier(config, str(config.run.name), {"is_over": False})) is not None:
        logger.info(f"continuing the run in {folder.path}; for a new one, name another run.directory")
        earlier = load_config(folder.config).config if folder.config.is_file() else None
        if earlier is not None:
            config = continued(loaded, folder.config)
        terms.check_means(config)  # only now, because a stored run has its own number
        return config.pinned(earlier), folder, folders.load_owner_line(folder)
    terms.check_means(config)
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
        rejoin_on_lost_run(store),
        admitting(store),
        closing(RunState.open(store, timeouts, spec)) as run_state,
    ):
        code = run_until_stopped(run_state, Owner(config, folder, run_state).run, stop, FOR_THE_OWNER)
        if run_state.is_over and not run_state.connection.given_up:
            folders.mark_finished(folder)
            declare_over(line)
        return code
