"""Keeps a site from losing rounds that only its own checkpoint has, when a run goes on from another site's older checkpoint.

Every checkpoint names its run's log, and the last round that it has been through. Steps made alone after that round do not count.
"""

import shutil
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple

from disttrain.core.errors import UserError
from disttrain.core.log import logger
from disttrain.hub.protocol.log import Log

KEY = "lineage"
"""The entry in the driver's part of a checkpoint."""


class CommonRound(NamedTuple):
    """The last round in a state. Later rounds have greater ticks, also in the logs that continue a run."""

    tick: int
    step: int


class Lineage:
    """Tracks the last common round in a worker's state, and compares an unused checkpoint with the start of the run.

    Attributes:
        start: the last round before the present log began; None until it is known.
    """

    def __init__(self, log: Log) -> None:
        self._log = log
        self.start: CommonRound | None = None
        self._unchecked: tuple[Mapping[str, Any], Sequence[Path]] | None = None

    def state(self) -> dict[str, Any]:
        last = self._log.last
        common = CommonRound(last.tick, last.step) if last.tick else self.start
        return {} if common is None else {KEY: {"log": self._log.run_state.spec.place, **common._asdict()}}

    def restore(self, saved: Mapping[str, Any]) -> None:
        """Reads :attr:`start` from the driver's part of the checkpoint from which a founder of the run resumes."""
        self.start = _common_round(saved)

    def begin(self, start: CommonRound) -> None:
        self.start = start
        if self._unchecked is not None:
            self.set_aside(*self._unchecked)

    def set_aside(self, saved: Mapping[str, Any], files: Sequence[Path] = ()) -> None:
        """Checks a checkpoint that a newcomer does not resume. ``saved`` is the driver's part, and ``files`` its files, if known.

        If the checkpoint has rounds that the run lacks, a private run raises a UserError. Any other run warns, and copies the
        files. While :attr:`start` is unknown, the check is put off until :meth:`begin`.
        """
        if self.start is None:
            self._unchecked = saved, files
            return
        run_state, own = self._log.run_state, _common_round(saved)
        if own is None or saved[KEY]["log"] == run_state.spec.place or own.tick <= self.start.tick:
            return
        what = (
            f"this site's checkpoint has the common rounds up to step {own.step}, but {run_state.label(0)} has begun the run "
            f"with those up to step {self.start.step}. To keep them, stop the run"
        )
        if run_state.is_private:
            raise UserError(f"{what}, let its owner give `disttrain continue-run` again, and start this site first. To give "
                            "them up, move the checkpoint away, and start this site without it")  # fmt: skip
        kept = f"A copy of it is in {_copy(files, f'kept-step-{own.step}')}" if files else "Do not let the script overwrite it"
        logger.warning(f"{what}, make a new join line, and start this site first, from that checkpoint. {kept}")


def _common_round(saved: Mapping[str, Any]) -> CommonRound | None:
    return CommonRound(saved[KEY]["tick"], saved[KEY]["step"]) if KEY in saved else None


def _copy(files: Sequence[Path], name: str) -> Path:
    """Copies files or folders into a folder next to them, which no rotation of checkpoints touches."""
    folder = files[0].parent / name
    unfinished = folder.with_suffix(".unfinished")
    if folder.exists():
        return folder
    try:
        shutil.rmtree(unfinished, ignore_errors=True)
        unfinished.mkdir()
        for each in files:
            (shutil.copytree if each.is_dir() else shutil.copy)(each, unfinished / each.name)
        return unfinished.rename(folder)
    except OSError as error:
        shutil.rmtree(unfinished, ignore_errors=True)
        raise UserError(f"{files[0]} has rounds that the run lacks, and cannot be copied ({error}): move it away") from None
