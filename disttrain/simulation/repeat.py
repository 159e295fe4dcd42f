"""``disttrain simulate --repeat``: replays an elastic run in one process, with the timing that its hosts have recorded."""

from collections import defaultdict, deque
from collections.abc import Sequence
from functools import cached_property
from pathlib import Path
from statistics import fmean
from typing import Any

from pydantic import BaseModel, Field, NonNegativeInt, PositiveInt, ValidationError
from torch import Tensor, nn

from disttrain.config import LoadedConfig
from disttrain.config.batches import expect_samples
from disttrain.core.errors import UserError, users_mistakes
from disttrain.driver.model_state.buffers import finalize_buffers
from disttrain.recording.run_folder import RunFolder, read_metrics, read_object
from disttrain.recording.timeline import Timeline, read_timeline
from disttrain.simulation.coordinated_world import RoundOutcome
from disttrain.simulation.in_process import InProcessRun
from disttrain.simulation.late_rows import ReplayedWorkers
from disttrain.simulation.replicas import measure
from disttrain.worlds.process.shutdown import StopRequest
from disttrain.worlds.process.start import start_cpu

ALL_FOLDERS = "give --repeat once for the run folder of each host"


class _RecordedRound(BaseModel):
    """A line of ``rounds.jsonl``."""

    round: PositiveInt
    tick: NonNegativeInt = 0
    fragment: NonNegativeInt | None = None
    workers: list[NonNegativeInt] = Field([], min_length=1)
    coordinator: NonNegativeInt | None = None


class RecordedTiming:
    """The timelines and rounds of a finished run: every decision that depended on timing.

    The constructor reads them from the hosts' run ``folders``, and raises a UserError if something is missing.
    """

    def __init__(self, folders: Sequence[Path]) -> None:
        hosts = [RunFolder(each) for each in folders]
        with users_mistakes():
            by_worker = {each.head.worker: each for each in _timelines(hosts)}
        self.timelines = [by_worker[worker] for worker in sorted(by_worker)]
        self.founders = self.timelines[0].head.founders
        summaries = (read_object(host.summary) for host in hosts)
        self.summary = next((each for each in summaries if each.get("status") == "finished"), {})
        if not self.summary:
            raise UserError(f"only a run that has finished can be repeated, and no summary.json says so: {ALL_FOLDERS}")
        rows = {worker: row for row, worker in enumerate(sorted(by_worker))}
        self._rounds: dict[tuple[int, int], deque[RoundOutcome]] = defaultdict(deque)
        for each in _rounds(hosts):
            if missing := set(each.workers) - rows.keys():
                raise UserError(f"timelines/worker{min(missing)}.jsonl is in none of these folders: {ALL_FOLDERS}")
            if each.fragment is not None:
                self._rounds[each.tick, each.fragment].append(
                    RoundOutcome([rows[worker] for worker in each.workers], each.coordinator)
                )
        if not self._rounds:
            raise UserError(f"no rounds.jsonl in these folders has a round: {ALL_FOLDERS}")
        self.last_tick = max(tick for tick, _ in self._rounds)

    def contributors(self, tick: int, fragment: int) -> RoundOutcome:
        """Returns the outcome of the next round of a fragment at a tick.

        The last outcome is repeated for any further exchanges at the end of the run, whose number depends on the weights.
        """
        if not (rounds := self._rounds[tick, fragment]):
            raise UserError(f"the run had no round of fragment {fragment} at tick {tick}: use its own config, and {ALL_FOLDERS}")
        return rounds.popleft() if len(rounds) > 1 else rounds[0]


def _timelines(hosts: Sequence[RunFolder]) -> list[Timeline]:
    timelines: list[Timeline] = []
    for host in hosts:
        if not (paths := sorted(host.timelines.glob("worker*.jsonl"))):
            raise UserError(f"{host.path} has no timelines: name the folder of an elastic run whose strategy has waits=false")
        timelines += map(read_timeline, paths)
    for each in timelines:
        if each.obstacle:
            raise UserError(f"a simulation cannot repeat what site {each.head.site} did: {each.obstacle}")
    if len({each.head.run for each in timelines}) > 1:
        raise UserError(f"these folders are of different runs: {ALL_FOLDERS} of one")
    return timelines


def _rounds(hosts: Sequence[RunFolder]) -> list[_RecordedRound]:
    """Merges the rounds of all hosts. One host's file lacks the rounds that this host has skipped by loading a snapshot."""
    rounds: dict[int, _RecordedRound] = {}
    for path in (host.rounds for host in hosts if host.rounds.exists()):
        try:
            rounds |= {each.round: each for each in map(_RecordedRound.model_validate, read_metrics(path))}
        except (OSError, ValidationError):
            raise UserError(f"{path} cannot be read: copy it again from its host") from None
    return [rounds[number] for number in sorted(rounds)]


class ReplayRun(InProcessRun):
    """The replay as a run with a folder and records. Its step is that of the worker that has come furthest."""

    mode = "simulated"

    def __init__(self, loaded: LoadedConfig, recording: RecordedTiming, folder: RunFolder, stop_request: StopRequest) -> None:
        config, self._recording = loaded.config, recording
        if (steps := recording.summary.get("steps")) != config.training.steps:
            raise UserError(f"the run has made {steps} steps, and training.steps is {config.training.steps}: use its own config")
        if config.strategy.buffers == "recalibrate":
            raise UserError("strategy.buffers=recalibrate cannot be repeated: set it to local, which changes no parameter")
        start_cpu(config.launch.threads, local_world_size=1)
        super().__init__(config, folder, stop_request, config.training.steps)
        with users_mistakes():
            module = self.build_model()
            expect_samples(module, config.training, recording.founders)
            self._rows = ReplayedWorkers(config, module, self.corpus, self.objective, recording.timelines, recording.contributors)
        self._steps = 0
        workers = f"{config.strategy.name}, {len(recording.timelines)} simulated workers, as late as they were in the run"
        self.display.announce({"data": self.corpus.description, "model": config.model.description, "strategy": workers})

    @property
    def steps_made(self) -> int:
        return self._steps

    def step(self) -> int:
        rows, tokens = self._rows, self._rows.tokens
        self._steps += 1
        while rows.ticks < self._recording.last_tick and (self.completed or max(rows.steps) < self._steps):
            with users_mistakes():
                rows.tick()
        return rows.tokens - tokens

    def validate(self) -> dict[str, float]:
        module = self._rows.replicas.load(self._result if self.completed else self._rows.strategy.evaluation())
        measured = measure(self.config.training, self.corpus.validation, self.objective, module)
        return {f"validation_{name}": value for name, value in measured.items()}

    def numbers(self, seconds_per_step: float) -> dict[str, Any]:
        losses, self._rows.losses = self._rows.losses, []
        rate = self._rows.engine.optimizer.instances[0].param_groups[0]["lr"]
        return {"loss": fmean(losses) if losses else self._recorder.last.get("loss"), "learning_rate": rate} | self._traffic()

    def _traffic(self) -> dict[str, Any]:
        sent = self._rows.world.traffic.payload_bytes  # through a store, a payload is sent once
        return {"payload_bytes": sent, "wire_bytes": sent, "exposed_seconds": None}

    @cached_property
    def _result(self) -> Tensor:
        return self._rows.finish() if self.completed else self._rows.strategy.evaluation().clone()

    def result(self) -> nn.Module:
        replicas = self._rows.replicas
        module = replicas.load(self._result)
        finalize_buffers(self.config.strategy.buffers, module, replicas.buffers, self._rows.world, None)
        return module

    def summary(self) -> dict[str, Any]:
        return self._traffic() | {
            "optimizer": type(self._rows.engine.optimizer.instances[0]).__name__,
            "strategy": self.config.strategy.name,
            "workers": len(self._recording.timelines),
            "ddp_wire_bytes": 0,
        }

    def run(self) -> dict[str, Any]:
        summary = super().run()
        if self.completed:
            other = (
                "are not bitwise the run's: that needs its settings, its kind of processor and its launch.threads, and a run "
                "that is not private and has plain means"
            )
            are_equal = summary["weights_sha256"] == self._recording.summary.get("weights_sha256")
            self.display.say("repeated         the weights " + ("are bitwise the run's" if are_equal else other))
        return summary
