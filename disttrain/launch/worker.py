"""One worker of a training run. torchrun and ``disttrain train`` start this program once for each rank."""

import os
import signal
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import NoReturn

from disttrain.config.templates import own_or_example
from disttrain.core.errors import UserError
from disttrain.core.import_path import preload
from disttrain.core.log import STDERR, STDOUT, show, show_on_stdout, writes_into
from disttrain.launch.not_a_config import check_config_name
from disttrain.recording.run_folder import RunFolder
from disttrain.recording.trackers import close_trackers
from disttrain.worlds.process.rank_info import MEETING_POINT, SCRIPTS_FOLDER, RankInfo
from disttrain.worlds.process.shutdown import (
    DONE,
    STOPPED,
    StopRequest,
    WorkerOutcome,
    leave,
    leave_world,
    report_failure,
    stop_with_parent,
)


def main(arguments: Sequence[str] | None = None) -> NoReturn:
    """Trains as one of torchrun's workers, and exits.

    Args:
        arguments: The path of a config, followed by overrides such as ``optimizer.lr=3e-4``. Default: ``sys.argv[1:]``.
    """
    stop_request = StopRequest().listen()
    # An elastic run goes on without this host. Otherwise, the workers save and stop.
    stop_with_parent(signal.SIGKILL if os.environ.get(MEETING_POINT) else signal.SIGTERM)
    leave(work(sys.argv[1:] if arguments is None else arguments, stop_request).code)


def work(arguments: Sequence[str], stop_request: StopRequest, place: RankInfo | None = None) -> WorkerOutcome:
    """Runs one worker, from reading the config to writing the summary. All ranks of a run must call it.

    A failure is not raised: it is printed, written to the run folder, and returned. Without ``place``, the rank is read from the
    environment.
    """
    info, folder = place or RankInfo(), None
    has_shards = False
    try:
        info = place or RankInfo.from_environment()
        if info.meeting_point and info.local_rank == 0:  # elastic runs; other launchers announce the start themselves
            show("starting: loading torch, the data and the model", sys.stdout)
        if not arguments:
            raise UserError("a config file is needed: disttrain train CONFIG [a.b=c ...]")
        check_config_name(arguments[0], "this launcher")
        preload("disttrain.training.builtin_loop.loop", "torch._dynamo")  # only now, because it takes seconds
        from disttrain.config import load_config
        from disttrain.training.builtin_loop.loop import fit
        from disttrain.training.worker.resolving import check_files, resolve
        from disttrain.training.worker.session import Session

        loaded = load_config(own_or_example(arguments[0]), arguments[1:])
        has_shards = loaded.config.is_sharded
        folder = None if loaded.config.run.directory is None else Path(loaded.config.run.directory)
        has_joined = info.rank >= info.world_size
        if has_joined:  # so no launcher has checked the files and logged the result
            _show_messages(folder)
        check_files(loaded.config)
        _show_messages(folder)
        is_first = info.rank == 0 and (info.local_rank == 0 or not info.processes)
        if is_first or (has_joined and info.local_rank == 0):  # a host that joins has overrides of its own
            loaded.print_notices()

        def train(session: Session) -> int:
            nonlocal folder
            folder = session.folder.path
            fit(session)
            return STOPPED if session.stopping.interrupted and not session.completed else DONE

        code = train(
            Session(loaded.config, info, stop_request, resolve)
        )  # the session's module must not outlive the process group
    except BaseException as error:
        try:
            return report_failure(error, info, folder, has_shards=has_shards)
        finally:
            close_trackers()  # only now, because an upload may take long
    close_trackers(has_failed=False)
    leave_world()
    return WorkerOutcome(code)


def _show_messages(folder: Path | None) -> None:
    """Prints log messages on stdout too, if stderr is a log file and stdout is not.

    Warnings are left out under disttrain's own launcher, which relays them from the log file.
    """
    if folder is None:
        return
    logs = RunFolder(folder).logs
    if writes_into(STDERR, logs) and not writes_into(STDOUT, logs):
        show_on_stdout(with_warnings=SCRIPTS_FOLDER not in os.environ)


if __name__ == "__main__":
    main()
