"""The training loop that all simulations share: it steps, validates, logs, saves, and exports the result."""

from abc import ABC, abstractmethod
from typing import Any, ClassVar

import torch
from torch import nn

from disttrain.config import RunConfig, load_config
from disttrain.config.load import stored_config
from disttrain.config.schema import LaunchConfig
from disttrain.core import random
from disttrain.core.errors import users_mistakes
from disttrain.core.frozen_base import leave_out_frozen
from disttrain.core.hashes import sha256_of
from disttrain.driver.accounts import summary_of
from disttrain.driver.counters import RunClock
from disttrain.recording.display import Display
from disttrain.recording.recorder import Recorder
from disttrain.recording.run_folder import RunFolder
from disttrain.recording.weights import export_weights
from disttrain.tasks.data import Corpus
from disttrain.tasks.data.base import Task
from disttrain.worlds.process.shutdown import StopRequest
from disttrain.worlds.timer import StepTimer
from disttrain.worlds.traffic import Traffic
from disttrain.worlds.world import CPU


class Diverged(RuntimeError):
    """Training has diverged; the message names the worker and the step."""


def first_model(config: RunConfig, task: Task, device: torch.device = CPU) -> nn.Module:
    """Builds the initial model, the same as in a run of processes."""
    random.seed_model(config.training.seed)
    module = config.model.build_for(task, device).to(device)
    config.initialise(module)
    leave_out_frozen(module)
    return module


class InProcessRun(ABC):
    """The base of runs inside one process. A subclass sets up in its constructor, and defines the abstract methods.

    The folder must be claimed already. In a federated run, steps are rounds. A signal handler only sets ``stop_request``, which
    the loop checks before each step.
    """

    mode: ClassVar[str]
    device = CPU
    own_model = ""
    """The name of a user's own module, which takes the place of the config's."""

    def __init__(self, config: RunConfig, folder: RunFolder, stop_request: StopRequest, total_steps: int) -> None:
        config = config.pinned(load_config(folder.config).config if folder.config.is_file() else None)
        self.config, self.folder, self.total_steps, self._stop_request = config, folder, total_steps, stop_request
        self.clock = RunClock(StepTimer(Traffic()))
        self.display = Display(total_steps, True, folder.logs / "console.log")
        self.objective = config.objective
        with users_mistakes():
            self.load_data()

    def load_data(self) -> None:
        self.corpus = self.build_corpus()
        self.objective.check(self.corpus.task)
        self.display.unit = self.objective.unit(self.corpus.unit)

    def build_corpus(self) -> Corpus:
        return self.config.build_corpus()

    def export(self, module: nn.Module) -> str:
        """Writes the file of weights of the result, and returns their hash."""
        export_weights(module, self.folder.weights)
        return sha256_of(dict(module.named_parameters()))

    def build_model(self) -> nn.Module:
        """Builds the initial model, the same as in a run of processes, and passes it to the objective's ``begin``."""
        module = first_model(self.config, self.corpus.task, self.device)
        self.objective = self.objective.begin(module)
        return module

    # --- what a subclass defines -------------------------------------------------------------------------------------

    @property
    @abstractmethod
    def steps_made(self) -> int: ...

    @abstractmethod
    def step(self) -> int:
        """Makes one step without recording it; returns the number of tokens that it trained on."""

    @abstractmethod
    def validate(self) -> dict[str, float]:
        """Measures the present model, or the result once all steps are made."""

    @abstractmethod
    def numbers(self, seconds_per_step: float) -> dict[str, Any]:
        """Returns the subclass's metrics for a record, including the mean loss since the last record."""

    @abstractmethod
    def result(self) -> nn.Module: ...

    @abstractmethod
    def summary(self) -> dict[str, Any]: ...

    def resume(self) -> None: ...  # noqa: B027 - only federated runs have checkpoints

    def save(self) -> None: ...  # noqa: B027

    def close(self) -> None: ...  # noqa: B027 - only federated runs use other processes

    # --- the run -----------------------------------------------------------------------------------------------------

    def run(self) -> dict[str, Any]:
        """Makes all steps, or stops early on request; returns the summary. Raises :class:`Diverged` if training diverges."""
        self.resume()
        self._recorder = Recorder(self.folder, self.display, self.config.model_dump(mode="json"), self.steps_made)
        self._recorder.write_settings(stored_config(self.config, self.own_model))
        self.clock.start(self.steps_made)
        end = min(self.total_steps, self.config.training.stop_after or self.total_steps)
        try:
            self.display.advance(self.steps_made)
            while self.steps_made < end and not self._stop_request:
                self.clock.tokens += self.step()
                self.display.advance(self.steps_made)
                if self.steps_made < end:
                    self._between_steps()
        finally:
            self.display.close()
        return self._finish()

    @property
    def completed(self) -> bool:
        return self.steps_made >= self.total_steps

    def _between_steps(self) -> None:
        step, validate_every, save_every = self.steps_made, self.config.training.validate_every, self.config.checkpoint.every
        validates = bool(validate_every) and step % validate_every == 0
        if validates or step % self.config.recording.log_every == 0:
            self._log(self._validated() if validates else {})
        if save_every and step % save_every == 0:
            self.save()

    def _validated(self) -> dict[str, float]:
        with self.clock.during("evaluation"):
            return self.validate()

    def _log(self, measured: dict[str, float]) -> None:
        step = self.steps_made
        speed, seconds_per_step = self.clock.lap(step)
        record = {"step": step, "tokens": self.clock.tokens, "seconds": self.clock.seconds, "tokens_per_second": speed}
        record |= self.numbers(seconds_per_step) | measured
        self._recorder.log(record, (self.total_steps - step) * seconds_per_step)

    def _finish(self) -> dict[str, Any]:
        measured = self._validated() if self.completed else {}
        if self._recorder.last.get("step", 0) != self.steps_made:  # equal if stopped before the first step
            self._log(measured)
        self.save()  # after the record, so that a resumed run does not log the same losses again
        module, last = self.result(), self._recorder.last | measured
        digest = self.export(module)
        summary = summary_of(self.completed, self.steps_made, last, module, self.device) | {
            "mode": self.mode,
            "tokens": self.clock.tokens,
            "seconds": self.clock.seconds,
            "exposed_seconds": None,
            "weights_sha256": digest,
        }
        summary |= self.summary()
        self._recorder.finish(summary, self.display.unit)
        return summary


def cpu_only(launch: LaunchConfig, who: str) -> list[str]:
    """Returns a problem for each setting of ``launch`` that a run inside this process, without a GPU, would ignore."""
    needs_a_gpu = launch.device == "cuda" or launch.backend == "nccl"
    return [f"launch: {who} on the CPU: remove device=cuda and backend=nccl"] * needs_a_gpu + ignored_emulation(launch)


def ignored_emulation(launch: LaunchConfig) -> list[str]:
    """Returns a problem for each emulated time, which a run inside this process would ignore."""
    problems = []
    if launch.emulated_step_time is not None:
        problems.append("launch.emulated_step_time: compute is real here; it is `disttrain emulate` that can pretend to compute")
    if launch.emulated_sample_time is not None:
        problems.append("launch.emulated_sample_time: no worker waits for another here, so remove it")
    return problems
