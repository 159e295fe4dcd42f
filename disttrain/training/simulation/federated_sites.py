"""Simulates a federated run of real sites, with one entry of ``data.paths`` for each, or replays one from its records."""

from contextlib import ExitStack
from pathlib import Path
from typing import Any

from torch import Tensor, nn

from disttrain.core.errors import UserError
from disttrain.federated.rounds import Federation, GivenCohortFederation, SerialEngine
from disttrain.recording.run_folder import RunFolder, read_metrics, read_object
from disttrain.tasks.data import Corpus
from disttrain.training.config import LoadedConfig
from disttrain.training.simulation.federated import FederatedRun, site_paths
from disttrain.training.simulation.own_data import OwnDataProblem
from disttrain.worlds.process.shutdown import StopRequest


class SitesRun(FederatedRun):
    """A federated run in which each client has its own training and validation data.

    ``repeated`` is the owner's folder of a real run. If it is given, each round has the clients that contributed in that run.
    """

    def __init__(self, loaded: LoadedConfig, folder: RunFolder, stop_request: StopRequest, repeated: Path | None = None) -> None:
        self._paths = site_paths(loaded.config)
        self._recorded = None if repeated is None else recorded_clients(repeated, len(self._paths))
        self._site_validation: dict[int, dict[str, Any]] = {}
        super().__init__(loaded, folder, stop_request)
        if self._recorded is not None:
            self.total_steps = min(self.total_steps, len(self._recorded))

    def build_corpus(self) -> Corpus:
        own = (self.config.data.model_copy(update={"paths": [path]}) for path in self._paths)
        self._corpora = [self.config.model_copy(update={"data": data}).build_corpus() for data in own]
        return self._corpora[0]

    def _set_up(self, resources: ExitStack) -> Federation:
        section, seed, module = self._section, self.config.training.seed, self.build_model()
        self._own = problem = OwnDataProblem(module, self.objective, dict(enumerate(self._corpora)), seed, section.batch_size)
        data = "; ".join(each.description for each in self._corpora)
        self._announce_setup(data, f"one for each of {', '.join(self._paths)}", len(problem.start))
        self.engine_name, clients = "serial", section.build()
        kind = Federation if self._recorded is None else GivenCohortFederation
        engine, folder = SerialEngine(clients, problem), self.folder.path / "clients"
        return kind(section, clients, engine, problem.start, problem.sizes, seed, self._lr, folder)

    def step(self) -> int:
        if self._recorded is not None and isinstance(self.federation, GivenCohortFederation):
            self.federation.used = self._recorded[self.steps_made]
        return super().step()

    def validate(self) -> dict[str, float]:
        """Validates on each client's held-out data, and weights the results by their samples, as real sites do."""
        parts = [(len(each.validation), self._own.validate(self.federation.x, each)) for each in self._corpora]
        for client, (size, measured) in enumerate(parts):
            self._site_validation[client] = {"step": self.steps_made, "loss": measured["loss"], "samples": size}
        total = sum(size for size, _ in parts)
        return {f"validation_{name}": sum(size * each[name] for size, each in parts) / total for name in parts[0][1]}

    def _module_at(self, x: Tensor) -> nn.Module:
        return self._own.module_at(x)

    def summary(self) -> dict[str, Any]:
        return super().summary() | {"sites": dict(enumerate(self._paths)), "site_validation": self._site_validation}


def recorded_clients(folder: Path, num_clients: int) -> list[list[int]]:
    """Returns the clients that have counted in each round of a real run, in the order in which they were added up."""
    path = RunFolder(folder).rounds
    try:
        lines = {line["step"]: line.get("contributors") for line in read_metrics(path) if "asked" in line}
    except OSError:
        lines = {}
    if not lines:
        raise UserError(f"--repeat: {folder} has no rounds of a federated run between sites: name the owner's run folder")
    made = read_object(RunFolder(folder).summary).get("steps")  # a run that goes on has no summary yet
    rounds = []
    for number in range(1, max(len(lines), made if isinstance(made, int) else 0) + 1):
        clients = lines.get(number)
        if not isinstance(clients, list) or not all(type(each) is int and each >= 0 for each in clients):
            raise UserError(f"--repeat: round {number} of {path} is missing or damaged, so the run cannot be repeated")
        if max(clients, default=0) >= num_clients:
            raise UserError(f"--repeat: round {number} has more than {num_clients} sites: add the others' files to data.paths, "
                            "and raise federated.clients")  # fmt: skip
        rounds.append(clients)
    return rounds
