"""The layout of a run's folder: creates the folder, names its files, and reads and writes their JSON.

Users' scripts rely on the names of the files. ``metrics.jsonl`` has one record for each logged step.
"""

import json
import mmap
import re
import secrets
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

from disttrain.core.disk import make_private_folder, write_atomically as write_atomically
from disttrain.core.errors import UserError


def to_json(value: Any, indent: int | None = None) -> str:
    """Returns plain values as JSON. Numbers that JSON lacks (NaN, infinity) become null."""
    return json.dumps(json.loads(json.dumps(value), parse_constant=lambda name: None), indent=indent)


def read_metrics(path: Path) -> Iterator[dict[str, Any]]:
    """Yields the records of a ``metrics.jsonl`` in order. Skips damaged lines: a crash while writing leaves half a line."""
    with path.open("rb") as file:
        yield from filter(None, map(_record_in, file))


def read_backwards(path: Path) -> Iterator[tuple[int, dict[str, Any] | None]]:
    """Yields the lines of a ``metrics.jsonl`` backwards: the offset where each ends, and its record, or None if it is damaged.

    So the last records of a long run are found without reading the whole file. A missing file has no lines.
    """
    if not (path.is_file() and (end := path.stat().st_size)):
        return
    with path.open("rb") as file, mmap.mmap(file.fileno(), end, access=mmap.ACCESS_READ) as content:
        while end:
            start = content.rfind(b"\n", 0, end - 1) + 1
            yield end, _record_in(content[start:end])
            end = start


def _record_in(line: bytes) -> dict[str, Any] | None:
    try:
        record = json.loads(line)
    except (ValueError, RecursionError):
        return None
    return record if isinstance(record, dict) and isinstance(record.get("step"), int | float) else None


def read_object(path: Path) -> dict[str, Any]:
    """Returns the object in a small JSON file; empty if the file is missing or damaged, as a full disk leaves it."""
    try:
        content = json.loads(path.read_bytes())
    except (OSError, ValueError, RecursionError):
        return {}
    return content if isinstance(content, dict) else {}


def numbers(metrics: Mapping[str, Any]) -> dict[str, Any]:
    """Converts a user's metrics to plain values for JSON. Tensors and numpy arrays with one element become numbers."""
    return {name: _plain_number(name, value) for name, value in metrics.items()}


def _plain_number(name: str, value: Any) -> Any:
    try:
        value = value.item()  # a tensor's or an array's
    except AttributeError:
        pass
    except (RuntimeError, ValueError):
        raise UserError(f"metric {name} must be one number, and has shape {list(value.shape)}: take its mean, say") from None
    if not isinstance(value, int | float | str | None):
        raise UserError(f"metric {name} must be a number, and is a {type(value).__name__}")
    return value


TRAINERS_RECORDS = "disttrain_logs"
"""The subfolder of a Trainer's output folder in which ``disttrain.attach`` keeps a run's records."""
FAILURE_REPORTS = "failure.rank*.json"
"""The pattern of the files in which workers say why they have failed."""


def fault_of_directory(directory: object) -> str:
    """Returns why a text cannot be a run's folder; empty if it can. A URL would become a local folder such as ``s3:``."""
    if not isinstance(directory, str) or not re.match("[A-Za-z][A-Za-z0-9+.-]+://", directory):
        return ""
    return ("is a URL, but a run's folder must be on a disk: name one that outlives this machine, or the folder at which the "
            "bucket is mounted")  # fmt: skip


class RunFolder:
    """The paths of the files in a run's folder. The constructor does not touch the disk."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self.config, self.metrics, self.summary = path / "config.yaml", path / "metrics.jsonl", path / "summary.json"
        self.checkpoints, self.logs = path / "checkpoints", path / "logs"
        self.weights, self.loss_plot = path / "model.safetensors", path / "loss.png"
        self.report, self.trace = path / "report.html", path / "trace.json"
        self.best_weights = path / "best.safetensors"
        self.shares = path / "shares.json"
        self.rounds = path / "rounds.jsonl"
        self.timelines = path / "timelines"

    def claim(self, resume: bool) -> None:
        """Creates the folder, and deletes the failure reports of an earlier start, which a launcher such as torchrun leaves.

        Raises a UserError if the folder is not writable, or holds a run that this one would overwrite.
        """
        try:
            if any(each.exists() for each in (self.config, self.metrics, self.checkpoints)) and not resume:
                how = "continue it" if self.holds_checkpoints() else "it has no checkpoint, so start it anew"
                raise UserError(f"run.directory={self.path} holds a run already: {how} by training.resume=auto, or name another "
                                "directory")  # fmt: skip
            if (self.summary.exists() or self.weights.exists()) and not self.holds_checkpoints():
                raise UserError(f"run.directory={self.path} holds a run that has ended without a checkpoint, as simulations do, "
                                "and cannot be continued: name another directory")  # fmt: skip
            self.logs.mkdir(parents=True, exist_ok=True)
            trial = self.path / f".writable-{secrets.token_hex(4)}"  # hosts that share the folder may try at once
            write_atomically(trial, "")  # the folder of an earlier run need not be writable
            trial.unlink()
            for report in self.path.glob(FAILURE_REPORTS):
                report.unlink(missing_ok=True)
        except OSError as error:
            raise UserError(f"run.directory={self.path} cannot be used: {error.strerror}; name another directory") from None

    def make_private(self) -> None:
        """Closes the folder to all other users of this host. A private run calls it before it writes weights or metrics."""
        try:
            make_private_folder(self.path)
        except OSError as error:
            raise UserError(f"a private run's folder must be yours alone, and {self.path} cannot be closed to others "
                            f"({error.strerror}): name a new folder, which may be inside it") from None  # fmt: skip

    def holds_checkpoints(self) -> bool:
        return any(not path.suffix for path in self.checkpoints.glob("step_*"))  # unfinished ones end in .partial-…


def step_folder(step: int) -> str:
    return f"step_{step:08d}"


def unused_directory(name: str, parent: Path = Path("runs")) -> Path:
    """Creates ``runs/NAME``, or ``runs/NAME-2`` … if that exists. Creating it reserves it for this run."""
    number = 1
    while True:
        path = parent / (name if number == 1 else f"{name}-{number}")
        try:
            path.mkdir(parents=True)
            return path
        except FileExistsError:
            number += 1
        except OSError as error:
            raise UserError(f"{path} cannot be created: {error.strerror}; set run.directory") from None


def refuse_used(output: Path | None) -> None:
    """Raises a UserError if a command's ``--output`` exists and is not an empty folder."""
    if output is not None and output.exists() and (not output.is_dir() or any(output.iterdir())):
        raise UserError(f"--output {output} holds something already: name a new folder")


def new_output(output: Path | None, name: str, parent: Path) -> Path:
    """Creates the folder that a command writes: ``output``, or an unused one called ``name`` in ``parent``."""
    if output is None:
        return unused_directory(name, parent)
    try:
        output.mkdir(parents=True, exist_ok=True)
    except OSError as error:
        raise UserError(f"--output {output} cannot be created: {error.strerror}") from None
    return output
