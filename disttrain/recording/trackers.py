"""Sends a run's records to wandb and TensorBoard, and closes these trackers however the run ends.

Workers exit by ``os._exit`` or ``MPI_Abort``, so no exit handler runs, and what a tracker has buffered would be lost. Code that
exits in that way must call :func:`close_trackers` first.

The training loop's thread logs and finishes the trackers. :func:`close_trackers` runs after the loop has ended: at a worker's
exit, in ``sys.excepthook`` or in an ``atexit`` handler. So nothing here has a lock.
"""

import atexit
import json
import secrets
import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any, TypeAlias

LARGEST_FLOAT32 = 3.4e38
CLOSING_SECONDS = 30.0
"""The longest wait for the trackers of a failed run. Without a network, wandb would keep the process from ending."""


class Wandb:
    """Sends records to a wandb run, whose id is kept in the run folder, so that a resumed run continues it.

    In offline mode, ``wandb sync DIRECTORY/wandb/offline-run-*`` uploads it later.
    """

    def __init__(self, config: dict[str, Any], directory: Path, step: int) -> None:
        import wandb

        id_file = directory / "wandb_id"
        if not id_file.exists():
            id_file.write_text(secrets.token_hex(4))
        given = {key: value for key, value in config["recording"]["wandb"].items() if value}  # wandb's variables fill the rest
        self._run = wandb.init(
            **{"name": _plain(directory.name)} | given,
            id=id_file.read_text(),
            resume="allow",
            reinit="create_new",  # otherwise wandb returns a run that the script has opened, and finish() would end it
            dir=str(directory),
            config=config,
            settings=wandb.Settings(silent=True, disable_git=True, disable_code=True),
        )

    def log(self, record: dict[str, Any]) -> None:
        """Sends a record now. With a step and without ``commit``, wandb would keep it until the next one."""
        self._run.log({key: value for key, value in record.items() if key != "step"}, step=record["step"], commit=True)

    def finish(self, summary: dict[str, Any] | None) -> None:
        """Ends the run. Without a summary, wandb shows it as failed."""
        try:
            self._run.summary.update(summary or {})
        finally:
            self._run.finish(exit_code=int(summary is None))


class TensorBoard:
    """Writes event files into the run folder's ``tensorboard``. ``tensorboard --logdir runs`` shows all runs."""

    def __init__(self, config: dict[str, Any], directory: Path, step: int) -> None:
        from torch.utils.tensorboard import SummaryWriter  # the class is torch's, but it needs the extra `tensorboard`

        # Steps that an earlier start made after its last checkpoint are no longer shown.
        self._writer = SummaryWriter(str(directory / "tensorboard"), purge_step=step + 1 if step else None)
        lines = [f"    {section}: {values}" for section, values in config.items()]  # indented: Markdown shows them unchanged
        self._writer.add_text("config", "\n".join(lines), global_step=step)

    def log(self, record: dict[str, Any]) -> None:
        for key, value in record.items():
            if key != "step" and isinstance(value, int | float) and abs(value) < LARGEST_FLOAT32:  # false for NaN, too
                self._writer.add_scalar(key, value, global_step=record["step"])
        self._writer.flush()  # so that TensorBoard shows it at once

    def finish(self, summary: dict[str, Any] | None) -> None:
        self._writer.close()


Tracker: TypeAlias = Wandb | TensorBoard
TRACKERS: dict[str, type[Tracker]] = {"wandb": Wandb, "tensorboard": TensorBoard}


class Trackers:
    """The trackers that a config chooses.

    A tracker's error is passed to ``report``. That tracker then gets no more records, but is still finished at the end.
    """

    def __init__(self, config: dict[str, Any], directory: Path, step: int, report: Callable[[str, Exception], None]) -> None:
        self._directory = directory
        self._report = report
        self._trackers: dict[str, Tracker] = {}
        self._failed: set[str] = set()
        if directory in _unfinished:  # this process opens the folder a second time, and wandb opens an id only once
            _unfinished[directory].finish(None)
        for name in filter(config["recording"].get, TRACKERS):
            with self._guarded(name):
                self._trackers[name] = TRACKERS[name](_plain(config), directory, step)
                _unfinished[directory] = self
                atexit.register(close_trackers)  # after wandb's own handler, so that it runs before that one

    def log(self, record: dict[str, Any]) -> None:
        for name, tracker in self._trackers.items():
            if name not in self._failed:
                with self._guarded(name):
                    tracker.log(_plain(record))

    def finish(self, summary: dict[str, Any] | None) -> None:
        """Finishes each tracker once. ``summary`` is None if the run has failed."""
        while self._trackers:
            name, tracker = self._trackers.popitem()
            _unfinished.pop(self._directory, None)
            with self._guarded(name):
                tracker.finish(_plain(summary))

    @contextmanager
    def _guarded(self, name: str) -> Iterator[None]:
        try:
            yield
        except Exception as error:  # not installed, not logged in, no network, no space …
            self._failed.add(name)
            self._report(name, error)


_unfinished: dict[Path, Trackers] = {}
"""The trackers that are open in this process, by their run folder."""


def close_trackers(has_failed: bool = True) -> None:
    """Finishes this process's trackers that got no summary, because the run has failed or another worker now writes its folder.

    Each run's trackers are finished in a daemon thread, so that this waits at most :data:`CLOSING_SECONDS` for them.
    """
    for trackers in list(_unfinished.values()):
        closing = threading.Thread(target=trackers.finish, args=[None if has_failed else {}], daemon=True)
        try:
            closing.start()
        except RuntimeError:  # Python 3.12 starts no threads in exit handlers
            closing.run()
        else:
            closing.join(CLOSING_SECONDS)


def close_trackers_on_errors() -> None:
    """Wraps ``sys.excepthook``, so that an uncaught error finishes the trackers first. The wrapped hook may never return."""
    next_hook = sys.excepthook

    def hook(*error: Any) -> None:
        try:
            close_trackers()
        finally:
            next_hook(*error)

    sys.excepthook = hook


def _plain(value: Any) -> Any:
    """Returns a value as JSON holds it. wandb takes only texts as keys, and neither tracker takes text that is not UTF-8."""
    return json.loads(json.dumps(value, ensure_ascii=False, default=str).encode(errors="replace"))
