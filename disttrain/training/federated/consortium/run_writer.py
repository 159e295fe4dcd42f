"""Writes the progress of an owner or a site to the screen and the run folder, with the same files and keys as a simulation."""

import math
import time
from collections.abc import Mapping
from typing import Any

import torch

from disttrain.config import RunConfig
from disttrain.core.summary import MEASURED
from disttrain.driver.accounts import summary_of
from disttrain.federated.rounds import Counts
from disttrain.recording.display import Display
from disttrain.recording.recorder import Recorder
from disttrain.recording.rounds import RoundsFile
from disttrain.recording.run_folder import RunFolder

KEYS = {"evaluations": "gradient_evaluations", "scored": "samples_scored"} | {
    name: name for name in ("bytes_up", "bytes_down", "clients_used", "clients_lost", "clients_refused", "void_rounds")
}
"""The keys in the run's metrics, by the fields of :class:`Counts`."""


class RunWriter:
    """Continues the run's metrics after ``step``. The elapsed time goes on from the last line of metrics."""

    def __init__(self, config: RunConfig, folder: RunFolder, step: int, units_per_sample: int, unit: str | None = None) -> None:
        assert config.federated is not None
        self._config, self._section, self._folder, self._units = config, config.federated, folder, units_per_sample
        self.display = Display(self._section.rounds, True, folder.logs / "console.log")
        self.display.step_name = "round"
        self.display.unit = unit
        self._recorder = Recorder(folder, self.display, config.model_dump(mode="json"), step)
        self._rounds = RoundsFile(folder)
        self.start_clock()

    def start_clock(self) -> None:
        self._began_at = time.monotonic() - (self.last.get("seconds") or 0.0)

    @property
    def last(self) -> dict[str, Any]:
        return self._recorder.last

    @property
    def last_totals(self) -> Counts:
        return Counts(**{name: self.last.get(key) or 0 for name, key in KEYS.items()})

    def log(self, step: int, loss: float, totals: Counts, measured: Mapping[str, float]) -> None:
        """Writes a line of metrics if one is due. If ``loss`` is NaN, the last loss is repeated."""
        self.display.advance(step)
        if step > self.last.get("step", 0) and (measured or step % self._config.recording.log_every == 0):
            record = {"step": step, "loss": self.last.get("loss") if math.isnan(loss) else loss, **self._numbers(totals)}
            record["tokens_per_second"] = record["tokens"] / record["seconds"]
            self._recorder.log(record | dict(measured), record["seconds"] * (self._section.rounds - step) / step)

    def _numbers(self, totals: Counts) -> dict[str, Any]:
        numbers = {"seconds": time.monotonic() - self._began_at, "tokens": totals.evaluations * self._units}
        return numbers | {key: getattr(totals, name) for name, key in KEYS.items()}

    def note_round(self, number: int, contributors: list[int], names: Mapping[int, str], **more: Any) -> None:
        """Adds a line to ``rounds.jsonl``. It replaces an earlier line of that round."""
        line = {"round": number, "step": number, "contributors": contributors, **more}
        self._recorder.guard(self._folder.rounds.name, self._rounds.note_federated, line, names)

    def finish(self, step: int, model_name: str, digest: str, totals: Counts, more: Mapping[str, Any]) -> None:
        last = {key: each for key, each in self.last.items() if self.last["step"] == step or not key.startswith(MEASURED)}
        summary = summary_of(step >= self._section.rounds, step, last, model_name, torch.device("cpu")) | {
            "mode": "federated",
            "algorithm": self._section.algorithm.name,
            "exposed_seconds": None,
            "weights_sha256": digest,
            **self._numbers(totals),
        }
        if self.last.get("step") == step:  # what came after the last round is no part of the run
            summary["seconds"] = self.last["seconds"]
        self._recorder.finish(summary | dict(more), self.display.unit)
