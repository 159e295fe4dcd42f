"""Notices that a site has come back with other data. The run goes on, and both the site and the owner warn.

A hash would let others confirm a guess at a site's samples, so it stays in the site's folder. The owner learns only the number of
samples, and how often the data have changed. Under differential privacy it learns neither.
"""

from contextlib import suppress
from pathlib import Path

from pydantic import BaseModel, ValidationError

from disttrain.core.disk import write_atomically
from disttrain.core.log import logger
from disttrain.core.versions import FEDERATED_STATE
from disttrain.federated import FederatedConfig
from disttrain.hub.protocol.connection import Condition, Connection
from disttrain.recording.run_folder import read_object, to_json
from disttrain.training.federated.clients.site_data import SiteData
from disttrain.training.federated.consortium.messages import DataChanges, SiteSize, own_folder, put
from disttrain.training.federated.consortium.server import ReportedData, Server, has_fixed_weights
from disttrain.training.federated.consortium.site_list import SiteList

FILE = "data.json"


def _name_of_earlier_size(worker: int) -> str:
    return f"site/to/{worker}/size"


def _change(before: int, now: int) -> str:
    if before == now:
        return "equally many training samples, but the samples or their order differ"
    return f"{now:,} training samples in place of {before:,}"


def _consequence(section: FederatedConfig, has_other_size: bool, keeps_weight: bool) -> str:
    algorithm = section.algorithm
    text = "The run goes on with them"
    if has_other_size and keeps_weight:
        text += f", but the site keeps its first weight until a new run, because {algorithm.name} has summed its state by that"
    elif has_other_size and (section.weighting == "rows" or algorithm.weighs_samples):
        text += ", and counts the site by its new size"
    elif algorithm.client_vectors:
        text += f", and with the state that {algorithm.name} has learned from the earlier data"
    return text


class _Trained(BaseModel):
    """The data on which a site has last trained."""

    samples: int
    fingerprint: str
    changes: int = 0

    def differs_from(self, other: "_Trained") -> bool:
        are_comparable = bool(self.fingerprint and other.fingerprint)
        return self.samples != other.samples or (are_comparable and self.fingerprint != other.fingerprint)


class OwnDataCheck:
    """Compares a site's data with those on which it has last trained, of which ``folder`` has a record, and warns."""

    def __init__(self, folder: Path, section: FederatedConfig, data: SiteData, is_private: bool) -> None:
        self._path = folder / FILE
        self._section = section
        self._is_private = is_private
        self._before = self._read()
        self._now = _Trained(samples=data.size, fingerprint=data.fingerprint())
        if self._before is not None:
            self._now.changes = self._before.changes
            if self._now.differs_from(self._before):
                self._warn(self._before.samples)
                if not is_private:  # the count may be sent later, if the site gives up its privacy
                    self._now.changes += 1

    def _read(self) -> _Trained | None:
        if stored := read_object(self._path):
            with suppress(ValidationError):
                return _Trained.model_validate(FEDERATED_STATE.upgraded(stored, self._path))
        return None

    def _warn(self, samples_before: int) -> None:
        has_other_size = samples_before != self._now.samples and not self._is_private
        consequence = _consequence(self._section, has_other_size, has_fixed_weights(self._section))
        owner = "Differential privacy hides this from the owner" if self._is_private else "The owner is told"
        logger.warning(
            f"this site has other data than before: {_change(samples_before, self._now.samples)}. {consequence}. {owner}. "
            "If that is not meant, stop this site, and start it with its earlier data"
        )

    def report(self, connection: Connection, worker: int, unless: Condition) -> None:
        """Writes what the owner may learn of the data. It must come before the worker says that it is ready."""
        size = SiteSize(samples=0 if self._is_private else self._now.samples)
        put(connection, f"{own_folder(worker)}size", size.encode(), unless)
        if self._now.changes and not self._is_private:
            put(connection, f"{own_folder(worker)}changes", DataChanges(count=self._now.changes).encode(), unless)

    def note_training(self, connection: Connection, worker: int) -> None:
        """Records the data once the owner has called the site. A site without a record first asks for its earlier size."""
        if self._before == self._now:
            return
        if self._before is None and (earlier := connection.get(_name_of_earlier_size(worker))) is not None:
            self._warn(SiteSize.decode(earlier).samples)
        write_atomically(self._path, to_json(self._now.model_dump() | FEDERATED_STATE.stamp), permissions=0o600)
        self._before = self._now


def note_data_of(worker: int, site_list: SiteList, server: Server, connection: Connection) -> None:
    """Runs at the owner: gives the server a worker's number of samples, and warns if its site has had other data."""
    client = site_list.client_of(worker)
    size = site_list.read(SiteSize, worker, "size")
    if size is None:
        server.samples.setdefault(client, 0)
        return
    keeps_weight = has_fixed_weights(server.config) and bool(server.counted) and client in server.samples
    before = server.reported.get(client, ReportedData(server.samples.get(client, 0), 0))
    if not keeps_weight:
        server.samples[client] = size.samples
    if not size.samples:
        return
    changes = site_list.read(DataChanges, worker, "changes") or DataChanges()
    server.reported[client] = ReportedData(size.samples, changes.count)
    has_other_size = size.samples != before.samples
    if not before.samples or not (has_other_size or changes.count > before.changes):
        return
    logger.warning(
        f"site {site_list.name_of(worker)} has other data than before: {_change(before.samples, size.samples)}. "
        f"{_consequence(server.config, has_other_size, keeps_weight)}. If that is not meant, let the site restore its data, "
        "or remove it by `disttrain revoke`"
    )
    if has_other_size:
        put(connection, _name_of_earlier_size(worker), SiteSize(samples=before.samples).encode(), lambda: site_list.is_to_stop)
