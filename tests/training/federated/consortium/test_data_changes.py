"""A site that comes back with other data warns, and so does the owner, who learns no more than it may."""

import json
from types import SimpleNamespace

import numpy as np
import pytest
import torch
from torch.utils.data import Subset, TensorDataset

from disttrain.config import RunConfig
from disttrain.federated.model_layout import ModelLayout, TensorEntry
from disttrain.hub.protocol.connection import Connection, never
from disttrain.training.federated.consortium.data_changes import OwnDataCheck, note_data_of
from disttrain.training.federated.consortium.server import Server
from disttrain.training.federated.consortium.site_list import SiteList
from disttrain.training.federated.federating.fingerprints import fingerprint_of
from tests.hub.store.memory import MemoryStore


class Visits:
    """One site's starts, each of which meets an owner who has restarted too."""

    def __init__(self, folder, caplog, algorithm="fedavg", weighting="rows"):
        section = {"clients": 2, "cohort": 2, "algorithm": {"name": algorithm}, "weighting": weighting}
        self.config = RunConfig.model_validate_json(json.dumps({"federated": section}))
        self.folder, self.caplog, self.server = folder, caplog, None

    def come(self, size, fingerprint="a", is_private=False):
        """Returns the warnings by their first two words, and leaves in ``sent`` what the site has written."""
        self.caplog.clear()
        store, before = MemoryStore(), self.server
        connection = Connection(store)
        self.server = Server(self.config, ModelLayout(shared=(TensorEntry(name="x", shape=(2,)),)), {"x": torch.ones(2)})
        if before is not None:
            vectors, metadata = before.saved()
            self.server.load(vectors, json.loads(json.dumps(metadata)))
        slots = [SimpleNamespace(name="east")]
        site_list = SiteList(SimpleNamespace(connection=connection, site_slots=slots))
        site_list.names = ["east"]
        data = SimpleNamespace(size=size, fingerprint=lambda: fingerprint)
        check = OwnDataCheck(self.folder, self.config.federated, data, is_private)
        check.report(connection, 0, never)
        self.sent = dict(store.shared.objects)
        note_data_of(0, site_list, self.server, connection)
        check.note_training(connection, 0)
        self.server.counted[0] = 1
        return {" ".join(each.split()[:2]): each for each in self.caplog.messages}


@pytest.fixture(autouse=True)
def never_stopped(monkeypatch):
    monkeypatch.setattr(SiteList, "is_to_stop", False)


@pytest.mark.parametrize(
    ("algorithm", "weighting", "counted_size", "consequence"),
    [
        ("fedavg", "paper", 60, "counts the site by its new size"),
        ("scaffold", "paper", 60, "the state that scaffold has learned from the earlier data"),
        ("scaffold", "rows", 500, "keeps its first weight"),
    ],
)
def test_both_hear_once_of_another_size_and_of_its_weight(tmp_path, caplog, algorithm, weighting, counted_size, consequence):
    visits = Visits(tmp_path, caplog, algorithm, weighting)
    assert visits.come(500) == visits.come(500) == {}
    said = visits.come(60)
    for who in ("this site", "site east"):
        assert "60 training samples in place of 500" in said[who]
        assert consequence in said[who]
    assert visits.server.samples == {0: counted_size}
    assert visits.come(60) == {}


def test_other_samples_of_the_same_size_are_noticed_without_sending_their_hash(tmp_path, caplog):
    visits = Visits(tmp_path, caplog)
    visits.come(500, "a")
    assert visits.come(500, "b").keys() == {"this site", "site east"}
    assert set(visits.sent.values()) == {b'{"samples":500}', b'{"count":1}'}
    assert visits.come(500, "b") == visits.come(500, "") == {}


def test_a_site_without_its_record_hears_of_another_size_from_the_owner(tmp_path, caplog):
    visits = Visits(tmp_path, caplog)
    visits.come(500, "a")
    visits.come(500, "b")
    (tmp_path / "data.json").unlink()
    assert visits.come(500, "b") == {}
    (tmp_path / "data.json").write_text('{"samples": "damaged"}')
    assert "60 training samples in place of 500" in visits.come(60)["this site"]


def test_under_differential_privacy_only_the_site_knows(tmp_path, caplog):
    visits = Visits(tmp_path, caplog)
    visits.come(500, is_private=True)
    first = visits.sent
    assert visits.come(60, "b", is_private=True).keys() == {"this site"}
    assert visits.sent == first


def rows(changed=None):
    labels = torch.arange(600)
    if changed is not None:
        labels[changed] = -1
    return TensorDataset(torch.ones(600, 2, dtype=torch.bfloat16), labels)


def listed(changed=None):
    return [{"x": x, "y": np.int64(y), "text": "é"} for x, y in rows(changed)]


@pytest.mark.parametrize("data", [rows, listed])
def test_a_data_set_in_memory_has_a_fingerprint_of_its_own_samples(data):
    assert fingerprint_of(data()) == fingerprint_of(data()) != fingerprint_of(data(599))
    whole, outside, inside = (fingerprint_of(Subset(data(changed), [5, 1])) for changed in (None, 0, 1))
    assert whole == outside != inside


def test_a_data_set_with_code_of_its_own_is_not_read():
    class Augmented(TensorDataset):
        def __getitem__(self, index):
            pytest.fail("a sample was read")

    assert fingerprint_of(Augmented(torch.ones(3))) == fingerprint_of([object()]) == ""
