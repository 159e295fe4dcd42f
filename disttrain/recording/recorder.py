"""Writes a run's metrics to ``metrics.jsonl``, the console and the trackers, and its summary and report at the end.

A record is the dict of metrics of one logged step. A script may add metrics of its own. These never replace disttrain's keys,
because resuming and the report rely on those keys.
"""

import shlex
from collections.abc import Callable, Mapping
from typing import Any

from disttrain.recording.commands import resuming_options
from disttrain.recording.display import Display
from disttrain.recording.report import draw_pictures
from disttrain.recording.run_folder import RunFolder, read_backwards, step_folder, to_json, write_atomically
from disttrain.recording.summary import summary_lines
from disttrain.recording.trackers import Trackers

PREFIX = "own_"
IN_SOME_RECORDS = frozenset({
    "bytes_up", "communication_seconds", "compute", "interface_received_bytes", "interface_sent_bytes", "mean_loss",
    "overlap_ratio",
})  # fmt: skip
"""Keys that only some records have. A script's metrics cannot take these names in any record."""


def free_names(metrics: Mapping[str, Any], record: Mapping[str, Any]) -> dict[str, str]:
    """Returns the record's key for each metric: its name, with :data:`PREFIX` if disttrain uses that name itself."""
    keys = {}
    for name in metrics:
        key = name
        while key in record or key in IN_SOME_RECORDS or (key != name and key in metrics):
            key = PREFIX + key
        keys[name] = key
    return keys


RECORDS_CHECKED = 1000
"""A resumed run checks only this many of its last records for damage, so resuming a long run takes no longer."""


class Recorder:
    """Writes the settings, the records and the summary of any kind of run. A run folder has one recorder.

    A failure to write a record, or of a tracker, never stops training: it is reported once.

    Args:
        folder: the run's folder.
        display: the console.
        config: the run's config as plain values. It chooses the trackers, which also show all of it.
        step: the step from which the run resumes. Later records are removed, because they will be written again.

    Attributes:
        last: the newest record.
    """

    def __init__(self, folder: RunFolder, display: Display, config: dict[str, Any], step: int = 0) -> None:
        self._folder, self._display, self._reported = folder, display, set[str]()
        self._writes_report = config["recording"]["report"]
        self.last: dict[str, Any] = {}
        self._trackers = Trackers(config, folder.path, step, self._report)
        self.guard(folder.metrics.name, self._continue_from, step)

    def guard(self, what: str, action: Callable[..., None], *arguments: Any) -> None:
        """Calls ``action``, which writes the file named ``what``. If that fails, only warns."""
        try:
            action(*arguments)
        except Exception as error:  # no space, no permission …
            self._report(what, error)

    def _report(self, what: str, error: Exception) -> None:
        """Warns of the first error of the file or tracker named ``what``."""
        if what not in self._reported:
            self._reported.add(what)
            reason = f"{type(error).__name__}: {error}".splitlines()[0]
            self._display.say(f"warning: {what} is incomplete ({reason})")

    def _continue_from(self, step: int) -> None:
        """Removes the records after ``step``, and damaged lines. At step 0, renames the file of an earlier start instead."""
        path = self._folder.metrics
        if not path.exists():
            return
        if not step:
            old = path.rename(path.with_name(f"metrics.{int(path.stat().st_mtime)}.jsonl"))
            self._display.say(f"an earlier start left no checkpoint; its records are in {old.name} now")
            return
        kept: list[dict[str, Any]] = []
        size = num_bad = 0
        for end, record in read_backwards(path):
            if len(kept) == RECORDS_CHECKED:
                size = end
                break
            num_bad += record is None
            kept += [record] if record is not None and record["step"] <= step else []
        if num_bad:
            self._display.say(f"warning: {num_bad} damaged lines of {path.name} were removed")
        with path.open("r+b") as file:
            file.seek(size)
            file.write("".join(to_json(record) + "\n" for record in reversed(kept)).encode())
            file.truncate()
        last = kept[0] if kept else {}
        self.last = {key: value for key, value in last.items() if value is None or isinstance(value, int | float)}

    def write_settings(self, yaml: str) -> None:
        write_atomically(self._folder.config, yaml)

    def write_summary(self, summary: dict[str, Any]) -> None:
        write_atomically(self._folder.summary, to_json(summary, indent=2) + "\n")

    def log(self, record: dict[str, Any], seconds_left: float | None = None, metrics: Mapping[str, Any] | None = None) -> None:
        """Writes a record, with further ``metrics``. A script may have named these, and they never replace the record's keys."""
        record = record | self._renamed(metrics or {}, record)
        self.last = record
        self.guard(self._folder.metrics.name, self._append, record)
        self._display.step(record, seconds_left)
        self._trackers.log(record)

    def _renamed(self, metrics: Mapping[str, Any], record: Mapping[str, Any]) -> dict[str, Any]:
        keys = free_names(metrics, record)
        for name, key in keys.items():
            if key != name and key not in self._reported:
                self._reported.add(key)
                self._display.say(f"warning: the metric {name} is recorded as {key}, because disttrain uses that name itself")
        return {keys[name]: value for name, value in metrics.items()}

    def _append(self, record: dict[str, Any]) -> None:
        with self._folder.metrics.open("a") as file:
            file.write(to_json(record) + "\n")

    def finish(self, summary: dict[str, Any], unit: str | None) -> None:
        try:
            self._display.close()
            self.write_summary(summary | {"unit": unit})
        finally:
            self._trackers.finish(summary)
        if self._writes_report:
            self.guard(self._folder.report.name, draw_pictures, self._folder)
        for line in summary_lines(summary, unit):
            self._display.say(line)
        self._display.say(f"run folder       {self._folder.path}")
        if (summary.get("cut_off") or {}).get("others_may_go_on"):
            self._display.say("to come back     join again, as before. Continue from here only if no other host trains any more")
        if summary["status"] == "stopped" and (self._folder.checkpoints / step_folder(summary["steps"])).exists():
            self._print_resume_command(is_elastic="lost_workers" in summary, is_script="own_model" in summary)

    def _print_resume_command(self, is_elastic: bool, is_script: bool) -> None:
        command = "the same command with"
        if is_elastic and not is_script:  # a host that has only joined cannot restart the run with its own command
            command = shlex.join(["disttrain", "train", str(self._folder.config), "--elastic"])
        self._display.say(f"to continue      {command} {resuming_options(self._folder.path)}")
        if is_elastic:
            line = "and with a new line, from `disttrain new-run`; in a private run, after the owner's `disttrain continue-run`"
            options = "repeat your options, such as --hub or --listen; if --hub was a run's line, use a new one from new-run"
            more = line if is_script else options
            self._display.say(f"                 {more}")
