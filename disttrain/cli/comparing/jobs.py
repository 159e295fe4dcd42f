"""The work that a comparison hands to other processes: timing a step, predicting a run's time, and training.

A job is a frozen value that holds all that its result depends on. So equal jobs are run once, on any machine.
"""

import gc
import math
import re
import time
import traceback
from abc import ABC, abstractmethod
from collections.abc import Iterator
from contextlib import contextmanager, redirect_stderr, redirect_stdout
from dataclasses import dataclass
from io import StringIO
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any, ClassVar, Generic, Literal, TypeVar

import torch
from pydantic import BaseModel, FiniteFloat

from disttrain.cli.planning.choice import ForecastInputs, times_of_run
from disttrain.cli.planning.memory import estimate_from_outline, outline_of
from disttrain.cli.planning.prediction import RunTimes
from disttrain.cli.planning.trial import Trial
from disttrain.config import LoadedConfig, RunConfig, load_config
from disttrain.core.errors import UserError, users_mistakes
from disttrain.core.formatting import readable_bytes
from disttrain.core.hashes import sha256_of
from disttrain.core.parameters import CACHE_LINE_BYTES, Layout, lay_out
from disttrain.core.random import seed_model
from disttrain.recording.run_folder import RunFolder, read_metrics, read_object
from disttrain.simulation import run
from disttrain.simulation.gradients import Method
from disttrain.simulation.in_process import Diverged, InProcessRun
from disttrain.simulation.replicas import measure
from disttrain.strategies.roles import ForwardOnly
from disttrain.training.federated.simulated import run as federated
from disttrain.worlds.process.memory import available_bytes
from disttrain.worlds.process.shutdown import StopRequest, describe
from disttrain.worlds.process.start import available_cores, start_cpu
from disttrain.worlds.world import CPU

R = TypeVar("R", bound=BaseModel)
TIMED_SECONDS = 0.5
STRATEGY_COPIES = 8
"""The most copies of a worker's trained parameters that a usual row's strategy needs."""


class Failure(BaseModel):
    """The outcome of a job that has no result."""

    status: Literal["diverged", "refused", "failed"]
    reason: str


class Job(ABC, Generic[R]):
    """The base of jobs, which are frozen dataclasses. ``config`` is the text of a config file."""

    result_type: ClassVar[type[BaseModel]]
    config: str

    @abstractmethod
    def compute(self, loaded: LoadedConfig, folder: Path) -> R:
        """Returns the result. It may use ``folder`` meanwhile."""

    def run(self) -> R | Failure:
        """Returns the result, or the reason why there is none."""
        try:
            with TemporaryDirectory(prefix="disttrain-compare-") as folder:
                file = Path(folder) / "row.yaml"
                file.write_text(self.config, encoding="utf-8")
                return self.compute(load_config(file), Path(folder))
        except UserError as error:
            return Failure(status="refused", reason=re.sub(r"\S*row\.yaml(:\d+)?: ", "", str(error)))
        except Diverged as error:
            return Failure(status="diverged", reason=str(error).removeprefix("diverged: ").partition(". ")[0])
        except Exception as error:  # a user's model may raise anything, and the other rows go on
            if str(error).startswith("diverged: "):  # a strategy's own finding
                return Failure(status="diverged", reason=str(error).removeprefix("diverged: "))
            traceback.print_exc()
            return Failure(status="failed", reason=describe(error)[1])
        finally:
            gc.collect()
            if torch.cuda.is_initialized():  # type: ignore[no-untyped-call]
                torch.cuda.empty_cache()


def _claimed(folder: Path) -> RunFolder:
    own = RunFolder(folder / "run")
    own.claim(resume=False)
    return own


def _warnings_in(text: StringIO) -> list[str]:
    return re.findall(r"^(?:disttrain: )?warning: (.*)", text.getvalue(), re.MULTILINE)


# --- training -------------------------------------------------------------------------------------------------------------------


class Trained(BaseModel):
    """The result of a training that has finished."""

    loss: FiniteFloat
    """The validation loss at the end."""
    curve: list[tuple[int, FiniteFloat]]
    """The step and the loss of each validation. A federated run's steps are rounds."""
    records: list[dict[str, Any]]
    """The lines of ``metrics.jsonl``."""
    summary: dict[str, Any]
    warnings: list[str]
    seconds: FiniteFloat
    """The time of the whole job."""


class RowSimulation(run.Simulation):
    """A simulation that validates only the common model. Its summary has the bytes of the exchanges after the last step."""

    validates_workers = False
    _bytes_of_steps = 0

    def step(self) -> int:
        tokens = super().step()
        self._bytes_of_steps = self._world.traffic.wire_bytes
        return tokens

    def summary(self) -> dict[str, Any]:
        return super().summary() | {"ending_bytes": self._world.traffic.wire_bytes - self._bytes_of_steps}


class ComparableFederatedRun(federated.FederatedRun):
    """A federated run that validates on the samples of the other rows, where ``disttrain federated`` takes all."""

    validation: tuple[int, int]
    """The size of a batch, and their number."""

    def validate(self) -> dict[str, float]:
        size, batches = self.validation
        training = self.config.training.model_copy(update={"batch_size": size, "validation_batches": batches})
        measured = measure(training, self.corpus.validation, self.objective, self.result())
        return {f"validation_{name}": value for name, value in measured.items()}


@dataclass(frozen=True)
class TrainingJob(Job[Trained]):
    """``disttrain simulate`` with a config, or ``disttrain federated`` if it has that section."""

    result_type = Trained
    config: str
    workers: int
    fingerprint: str = ""
    """A hash of the data and the initial weights. It only tells this training from one on files that have changed since."""
    validation: tuple[int, int] | None = None
    """The batch size and the batches on which a federated run is validated."""
    gradients: Method | None = None
    validates_workers: bool = False

    def compute(self, loaded: LoadedConfig, folder: Path) -> Trained:
        began, own, said = time.perf_counter(), _claimed(folder), StringIO()
        with redirect_stdout(said):
            training = self._set_up(loaded, own)
            try:
                loss = training.run()["validation_loss"]
            finally:
                training.close()
        if loss is None or not math.isfinite(loss):
            raise Diverged("the validation loss is not finite")
        records = list(read_metrics(own.metrics))
        curve = [(each["step"], each["validation_loss"]) for each in records if each.get("validation_loss") is not None]
        summary, seconds = read_object(own.summary), time.perf_counter() - began
        return Trained(loss=loss, curve=curve, records=records, summary=summary, warnings=_warnings_in(said), seconds=seconds)

    def _set_up(self, loaded: LoadedConfig, folder: RunFolder) -> InProcessRun:
        if loaded.config.federated is None:
            run.check(loaded, self.workers)
            kind = run.Simulation if self.validates_workers else RowSimulation
            return kind(loaded, self.workers, folder, StopRequest(), self.gradients)
        assert self.validation is not None
        federated.check(loaded)
        federation = ComparableFederatedRun(loaded, folder, StopRequest())
        federation.validation = self.validation
        return federation


# --- measuring ------------------------------------------------------------------------------------------------------------------


class Measured(BaseModel):
    """The sizes of a model and its data, and the times that they take on the machine that has measured them."""

    description: str
    shapes: tuple[tuple[str, tuple[int, ...]], ...]
    """The name and shape of each trained parameter."""
    entry_bytes: int
    fingerprint: str
    """A hash of the data and the initial weights."""
    train_samples: int
    validation_samples: int
    worker_seconds: FiniteFloat | None
    """The time of a real worker's step, if it was to be measured."""
    worker_threads: int
    setup_seconds: FiniteFloat
    simulated_seconds: FiniteFloat
    """The time of a simulated step of all workers."""
    validation_seconds: FiniteFloat
    """The time for one batch."""
    memory_bytes: int
    """The memory of a simulation, with room for a strategy."""
    sample_bytes: int
    """The activations of one sample."""
    available_bytes: int
    warnings: list[str]

    @property
    def layout(self) -> Layout:
        parameters = [(name, torch.empty(shape, device="meta")) for name, shape in self.shapes]
        return lay_out(parameters, CACHE_LINE_BYTES // self.entry_bytes)


@dataclass(frozen=True)
class MeasurementJob(Job[Measured]):
    """Checks that a config's workers can be simulated, and times a few steps. Nothing else should compute meanwhile."""

    result_type = Measured
    config: str
    workers: int
    times_a_worker: bool
    worker_threads: int | None
    """The threads of a real worker; None: all cores."""

    def compute(self, loaded: LoadedConfig, folder: Path) -> Measured:
        config, said = loaded.config, StringIO()
        device = torch.device("cuda", 0) if config.launch.device == "cuda" else CPU
        available = available_bytes(device)
        refuse_too_large(config, self.workers, device, available)
        run.check(loaded, self.workers)  # which downloads the weights
        threads = start_cpu(self.worker_threads or available_cores(), local_world_size=1)
        with redirect_stderr(said):
            seed_model(config.training.seed)
            worker_seconds = Trial(config, self.workers, device).median_seconds() if self.times_a_worker else None
        gc.collect()
        with redirect_stdout(StringIO()), _timed() as setup:
            simulation = RowSimulation(loaded, self.workers, _claimed(folder), StopRequest())
        weights = sha256_of(dict(simulation.module.named_parameters()))
        steps: list[float] = []
        while len(steps) < 2 or (sum(steps) < TIMED_SECONDS and len(steps) < 10):
            with _timed(steps):
                simulation.step()
        with _timed() as validation:
            simulation.validate()
        module, corpus, memory = simulation.module, simulation.corpus, simulation.memory
        trained = {name: each for name, each in module.named_parameters() if each.requires_grad}
        whole_models = (1 + config.objective.num_references) * sum(each.nbytes for each in module.parameters())
        rows = memory.chunk * config.training.batch_size // self.workers // config.training.gradient_accumulation
        return Measured(
            description=f"{config.model.description}, {sum(each.numel() for each in trained.values()):,} trained parameters",
            shapes=tuple((name, tuple(each.shape)) for name, each in trained.items()),
            entry_bytes=max(each.element_size() for each in trained.values()),
            fingerprint=corpus.fingerprint + weights,
            train_samples=len(corpus.train),
            validation_samples=len(corpus.validation),
            worker_seconds=worker_seconds,
            worker_threads=threads,
            setup_seconds=setup[0],
            simulated_seconds=sum(steps[1:]) / len(steps[1:]),
            validation_seconds=validation[0],
            memory_bytes=memory.total_bytes + STRATEGY_COPIES * memory.bytes_per_copy + whole_models,
            sample_bytes=memory.chunk_bytes // rows,
            available_bytes=available,
            warnings=_warnings_in(said),
        )


@contextmanager
def _timed(seconds: list[float] | None = None) -> Iterator[list[float]]:
    """Appends the time of its context to a list."""
    seconds, began = [] if seconds is None else seconds, time.perf_counter()
    yield seconds
    seconds.append(time.perf_counter() - began)


def refuse_too_large(config: RunConfig, workers: int, device: torch.device, available: int) -> None:
    """Raises a UserError if so many simulated workers need more than the ``available`` bytes. Creates no weights."""
    try:
        module = outline_of(config, lambda: config.build_corpus().task, device)
        parts = estimate_from_outline(config, module, lambda: config.build_corpus().task, workers, device).parts
    except Exception:  # a user's model may need real values to be built; the simulation checks its memory again
        return
    sizes = {name: part.size or 0 for name, part in parts.items()}
    each = sum(sizes.pop(name) for name in ("weights", "optimizer")) + 3 * sizes.pop("gradients")  # two of them are temporary
    common = sum(sizes.values())
    if (needed := common + workers * each) <= available:
        return
    fitting = (available - common) // max(1, each)
    cures = [f"compare {fitting} workers or fewer, with a batch that is smaller in proportion"] * (fitting >= 2)
    cures += ["train adapters (model.lora.rank=16)"] * (getattr(config.model, "lora", False) is None)
    cures.append("compare a smaller model of the same kind, with a --link that gives it as many bits for each parameter and step")
    place = "GPU" if device.type == "cuda" else "machine"
    raise UserError(
        f"this model is too large to simulate: {workers} workers need {readable_bytes(needed)}, and this {place} has "
        f"{readable_bytes(available)} left. You can {', or '.join(cures)}. `disttrain plan CONFIG --step-time 1s` prints "
        "those bits, and predicts bytes and times for a model of any size"
    )


# --- predicting -----------------------------------------------------------------------------------------------------------------


class Predicted(BaseModel):
    times: RunTimes


@dataclass(frozen=True)
class PredictionJob(Job[Predicted]):
    """Predicts the time of a config's run over a link, as ``disttrain plan`` does."""

    result_type = Predicted
    config: str
    situation: ForecastInputs

    def compute(self, loaded: LoadedConfig, folder: Path) -> Predicted:
        strategy = loaded.config.strategy
        if isinstance(strategy.build(), ForwardOnly):
            raise UserError("it has no backward pass, so the measured time of a step does not apply")
        start_cpu(threads=1, local_world_size=1)  # other jobs have the other cores
        with users_mistakes():
            return Predicted(times=times_of_run(strategy, self.situation))
