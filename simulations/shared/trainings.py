"""Simulated trainings: what each changes in a config of the repository, and what it came to."""

import math
import time
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from disttrain.cli.comparing import jobs
from disttrain.cli.comparing.runner import Outcomes
from disttrain.config import dump, load_config
from disttrain.recording.run_folder import RunFolder
from disttrain.simulation.gradients import Method
from disttrain.simulation.in_process import Diverged
from disttrain.simulation.run import Simulation, check
from disttrain.worlds.process.shutdown import StopRequest
from simulations.shared.places import CONFIGS


@dataclass(frozen=True)
class Task:
    """What is trained, the same for every method."""

    name: str
    config: str
    """In ``configs/``."""
    workers: int
    gradients: Method
    """How they are computed: the fastest, so that none has to be tried."""
    settings: tuple[str, ...]

    def job(self, overrides: list[str]) -> jobs.TrainingJob:
        """Returns the simulation of this task's config with ``overrides``, as `disttrain compare` runs and keeps it."""
        config = load_config(CONFIGS / self.config, [*overrides, "recording.report=false"]).config
        return jobs.TrainingJob(dump(config), self.workers, gradients=self.gradients, validates_workers=True)


@dataclass(frozen=True)
class Training:
    """A task, a way to average gradients, and a learning rate."""

    task: Task
    method: str
    """``dense``, or a feedback's name in a config."""
    lr: float
    steps: int
    seed: int = 0
    ratio: float = 0.01
    warmup_steps: int = 0
    reducer: str = "gather"
    compressor: str = "block_top_k"
    """``ratio`` is for this one only."""
    settings: tuple[str, ...] = ()
    """Of the optimizer and the feedback."""

    @property
    def name(self) -> str:
        """A name for messages."""
        compressed = "" if self.method == "dense" else f"-{self.ratio:g}-warmup{self.warmup_steps}"
        for value, default in ((self.reducer, "gather"), (self.compressor, "block_top_k")):
            compressed += "" if value == default else f"-{value}"
        own = "".join(f"-{setting.split('.', 1)[1]}" for setting in self.settings)
        return f"{self.task.name}-{self.method}{compressed}-lr{self.lr:g}{own}-seed{self.seed}-{self.steps}"

    def overrides(self) -> list[str]:
        """Of the task's config. A block of 100 makes 1 % and 3 % whole numbers of entries."""
        strategy = ["strategy.name=ddp"]
        if self.method != "dense":
            strategy = ["strategy.name=compressed", f"strategy.compressor.name={self.compressor}"]
            if self.compressor == "block_top_k":
                strategy += [f"strategy.compressor.ratio={self.ratio}", "strategy.compressor.block=100"]
            strategy += [f"strategy.feedback.name={self.method}", f"strategy.reducer={self.reducer}"]
            strategy += [f"strategy.warmup_steps={self.warmup_steps}"]
        return [
            *self.task.settings,
            *strategy,
            *self.settings,
            *(f"optimizer.lr={self.lr}", f"training.steps={self.steps}", f"training.seed={self.seed}"),
            *(f"training.validate_every={max(1, self.steps // 4)}", "checkpoint.every=0", "launch.threads=1"),
        ]


@dataclass(frozen=True)
class Result:
    """What a training came to."""

    training: Training
    loss: float
    """In validation; infinite if it diverged."""
    accuracy: float | None
    wire_bytes: int
    """Sent by a worker."""
    ddp_wire_bytes: int
    """What DDP would have sent."""
    seconds: float
    curve: list[tuple[int, int, float]]
    """Steps, bytes sent and validation loss."""


def is_kept(training: Training, folder: Path) -> bool:
    return Outcomes(folder).outcome(training.task.job(training.overrides())) is not None


def train(training: Training, folder: Path) -> Result:
    """Simulates in this process, unless ``folder`` has the outcome already."""
    outcomes, job = Outcomes(folder), training.task.job(training.overrides())
    if (outcome := outcomes.outcome(job)) is None:
        outcomes.keep(job, outcome := job.run())
        tell(training.name, outcome)
    if (trained := unless_diverged(training.name, outcome)) is None:
        return Result(training, math.inf, None, 0, 0, 0.0, [])
    summary, validated = trained.summary, [each for each in trained.records if each.get("validation_loss") is not None]
    curve = [(each["step"], each["wire_bytes"], each["validation_loss"]) for each in validated]
    sent = summary["wire_bytes"], summary["ddp_wire_bytes"]
    return Result(training, trained.loss, summary.get("validation_accuracy"), *sent, summary["seconds"], curve)


def tell(name: str, outcome: jobs.Trained | jobs.Failure) -> None:
    result = f"{outcome.loss:.4f}, {outcome.seconds:.0f} s" if isinstance(outcome, jobs.Trained) else outcome.status
    print(f"{time.strftime('%H:%M:%S')} {name}: {result}", flush=True)


def unless_diverged(name: str, outcome: jobs.Trained | jobs.Failure) -> jobs.Trained | None:
    """Returns a training's result, or None if it has diverged. Raises a RuntimeError for any other failure."""
    if isinstance(outcome, jobs.Failure) and outcome.status != "diverged":
        raise RuntimeError(f"{name}: {outcome.reason}")
    return outcome if isinstance(outcome, jobs.Trained) else None


def simulate(task: Task, overrides: list[str], folder: Path) -> dict[str, Any]:
    """``disttrain simulate``, in this process; its summary, or how long it took to diverge."""
    start = time.monotonic()
    loaded = load_config(str(CONFIGS / task.config), [*overrides, "recording.report=false"])
    check(loaded, task.workers)
    run = RunFolder(folder)
    run.claim(resume=False)
    try:
        return Simulation(loaded, task.workers, run, StopRequest(), task.gradients).run()
    except Diverged:
        return {"seconds": time.monotonic() - start}
