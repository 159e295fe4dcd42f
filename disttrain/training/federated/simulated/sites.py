"""Simulates a federated run of real sites, or replays one from its records.

The sites are the entries of a config's ``data.paths``, or the data sets in a call of ``disttrain.federate``.
"""

from contextlib import ExitStack
from pathlib import Path
from typing import Any

from torch import nn

from disttrain.config import LoadedConfig
from disttrain.core.errors import UserError
from disttrain.core.formatting import OWN_LOSS
from disttrain.federated.model_layout import PERSONAL
from disttrain.federated.rounds import Federation, GivenCohortFederation
from disttrain.federated.work import Vectors
from disttrain.recording.run_folder import RunFolder, read_metrics, read_object
from disttrain.tasks.data import Corpus
from disttrain.training.federated.clients.site_data import CorpusData, mean_over_sites
from disttrain.training.federated.clients.site_files import WeightsFile
from disttrain.training.federated.clients.site_model import SiteModel
from disttrain.training.federated.simulated.run import FederatedRun, site_paths
from disttrain.worlds.process.shutdown import StopRequest


class SitesRun(FederatedRun):
    """A federated run in which each client has its own training and validation data.

    ``repeated`` is the owner's folder of a real run. If it is given, each round has the clients that contributed in that run.
    ``own_code`` has the sites' names, and a model with their data, which take the place of the config's.
    """

    def __init__(
        self,
        loaded: LoadedConfig,
        folder: RunFolder,
        stop_request: StopRequest,
        repeated: Path | None = None,
        own_code: tuple[list[str], SiteModel] | None = None,
    ) -> None:
        self._names = site_paths(loaded.config) if own_code is None else own_code[0]
        self._given = None if own_code is None else own_code[1]
        self.own_model = "" if self._given is None else type(self._given.module).__name__
        self._recorded = None if repeated is None else recorded_clients(repeated, len(self._names))
        self._site_validation: dict[int, dict[str, Any]] = {}
        super().__init__(loaded, folder, stop_request)
        if self._recorded is not None:
            self.total_steps = min(self.total_steps, len(self._recorded))

    def load_data(self) -> None:
        if self._given is None:
            super().load_data()
        else:
            self.display.unit = OWN_LOSS

    def build_corpus(self) -> Corpus:
        own = (self.config.data.model_copy(update={"paths": [path]}) for path in self._names)
        self._corpora = [self.config.model_copy(update={"data": data}).build_corpus() for data in own]
        return self._corpora[0]

    def _set_up(self, resources: ExitStack) -> Federation:
        if (model := self._given) is None:
            module = self.build_model()
            model = SiteModel(module, [CorpusData(each, self.objective) for each in self._corpora], self.config)
        self._file = WeightsFile(model.layout) if self._given else WeightsFile.of_a_config(model.module, model.layout)
        self._units_per_sample = model.data[0].units_per_sample
        data, sizes = "; ".join(each.description for each in model.data), [each.size for each in model.data]
        self._announce_setup(data, f"one for each of {', '.join(self._names)}", len(model.first["x"]), sizes)
        federation = self._one_after_another(model, Federation if self._recorded is None else GivenCohortFederation)
        federation.hides_clients = self._section.hides_sites
        return federation

    def step(self) -> int:
        if self._recorded is not None and isinstance(self.federation, GivenCohortFederation):
            self.federation.used = self._recorded[self.steps_made]
        return super().step()

    def _model_at(self, client: int) -> Vectors:
        kept = self.federation.kept
        return self.federation.model | ({PERSONAL: kept[PERSONAL][client]} if PERSONAL in kept else {})

    def validate(self) -> dict[str, float]:
        """Validates on each client's held-out data, and weights the results by their samples, as real sites do."""
        assert self._own is not None
        parts = []
        for client, data in enumerate(self._own.model.data):
            if measured := self._own.validate(self._model_at(client), client):
                parts.append((data.validation_size, measured))
                own = {"step": self.steps_made, "loss": measured["loss"], "samples": data.validation_size}
                self._site_validation[client] = own | {"metrics": {name: measured[name] for name in measured if name != "loss"}}
        return mean_over_sites(parts)

    def result(self) -> nn.Module:
        """Returns the first site's model."""
        return self._module_at(self._model_at(0))

    def _export_model(self, model: Vectors) -> None:
        self._file.write(model, self.folder.weights)

    def export(self, module: nn.Module) -> str:
        """Writes the owner's file. Sites with personal layers also get one each."""
        self._export_model(self.federation.model)
        for client in range(len(self._names)) if PERSONAL in self.federation.kept else ():
            self._file.write(self._model_at(client), self.folder.weights.with_stem(f"model_of_site_{client}"))
        return self._file.digest(self.federation.model)

    def summary(self) -> dict[str, Any]:
        own = {"own_model": self.own_model} if self.own_model else {}
        return super().summary() | own | {"sites": dict(enumerate(self._names)), "site_validation": self._site_validation}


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
