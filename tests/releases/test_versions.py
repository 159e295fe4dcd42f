"""Everything stored has a version. What a later release wrote is refused with the version to install, and not called damaged."""

import json

import pytest
import torch
from packaging.version import Version

import disttrain
from disttrain.config import RunConfig, dump, load_config
from disttrain.core import versions
from disttrain.core.errors import UserError
from disttrain.migrations import steps
from disttrain.migrations.steps import STEPS
from disttrain.tasks.data.prepared import read_manifest
from disttrain.training.checkpoint.resume import newest_agreed, refuse_other_run
from disttrain.training.checkpoint.store import CheckpointStore, Snapshot
from disttrain.worlds import StackedWorld
from tests.releases.archives import folder_of, having
from tests.releases.version_numbers import FORMATS, numbers

LATER = {"format": 99, "release": "7.1.0"}
REFUSED = rf"written by disttrain 7\.1\.0, and this is {disttrain.__version__}: install 7\.1\.0 or later"


def test_a_changed_format_or_protocol_has_a_higher_version_number_than_the_last_release():
    """Otherwise `pip install -U` upgrades nothing, and the message about a later release names this one."""
    recorded = [json.loads((folder_of(release) / "versions.json").read_text()) for release in having("versions.json")]
    last, now = max(recorded, key=lambda each: Version(each["release"])), numbers()
    assert Version(now["release"]) >= Version(last["release"])
    if now["release"] == last["release"]:
        assert now["formats"] == last["formats"], "raise disttrain.__version__"


@pytest.mark.parametrize("kind", FORMATS, ids=lambda kind: kind.name)
def test_the_chain_of_migrations_leads_from_the_first_version_to_todays(kind):
    version = 1
    while version < kind.version:
        version, _ = STEPS[kind, version]
    assert version == kind.version
    assert kind.upgraded({"x": 1} | kind.stamp, "it") == {"x": 1}
    with pytest.raises(versions.NewerRelease, match=REFUSED):
        kind.upgraded(LATER, "it")


@pytest.mark.parametrize("version", ["2", 0, None, True, [1]])
def test_a_stamp_that_is_no_version_is_damage(version):
    with pytest.raises(UserError, match="it is damaged"):
        versions.TOKENS.upgraded({"format": version}, "it")


@pytest.mark.parametrize(("stamp", "message"), [(LATER, REFUSED), ({"format": 3}, "format 3, which is of no release")])
def test_a_checkpoint_of_another_version_is_refused_although_an_older_one_is_whole(tmp_path, stamp, message):
    store = CheckpointStore(tmp_path, 0, lambda: [0], token="t")
    for step in (1, 2):
        store.save(step, Snapshot({"x": torch.ones(1)}, {}), lambda waited: True)
    manifest = tmp_path / "step_00000002" / "manifest.json"
    assert json.loads(manifest.read_text())["release"] == disttrain.__version__
    manifest.write_text(json.dumps(json.loads(manifest.read_text()) | stamp))
    with pytest.raises(UserError, match=message):
        newest_agreed(store, StackedWorld(1), pytest.fail)


@pytest.mark.parametrize(("version", "expected"), [(5, [2, 3]), (6, [3]), (7, [])])
def test_the_config_in_a_checkpoint_goes_through_each_later_step_once(monkeypatch, version, expected):
    def noting(number):
        return lambda tree, fresh: tree | {"seen": [*tree["seen"], number]}

    for number in (2, 3):
        monkeypatch.setitem(STEPS, (versions.CONFIG, number), (number + 1, noting(number)))
    parts = {"shared": {"config": {"seen": []}}, "own": {"x": 1}}
    upgraded = versions.CHECKPOINT.upgraded(parts | {"format": version}, "it")
    assert upgraded["shared"]["config"]["seen"] == expected
    assert steps.config_in_checkpoint({"seen": []}, version, "it")["seen"] == expected
    assert parts == {"shared": {"config": {"seen": []}}, "own": {"x": 1}}


def test_a_damaged_checkpoint_of_the_first_release_is_named(copy_of):
    store = CheckpointStore(copy_of("93ea49e", "stopped/co2") / "stopped/co2/checkpoints", 0, lambda: [0, 1], token="t")
    assert store.fault(13) is None
    (store.directory / "step_00000013/shared.safetensors").write_bytes(b"")
    assert "shared.safetensors is damaged" in store.fault(13)


@pytest.mark.parametrize("newline", ["\n", "\r\n"])
def test_a_stored_config_has_its_version_and_that_of_a_later_release_is_refused(tmp_path, newline):
    file = tmp_path / "config.yaml"
    stamp, *settings = dump(RunConfig()).splitlines()
    assert stamp == f"# written by disttrain {disttrain.__version__}, format {versions.CONFIG.version}"
    file.write_text(newline.join(["# a remark", "# written by disttrain 7.1.0, format 99", *settings, "a_new_section: {}"]))
    with pytest.raises(UserError, match=REFUSED):
        load_config(file)


def test_tokens_of_a_later_release_are_refused(tmp_path):
    stored = json.loads((folder_of("6120b63") / "tokens/finished/manifest.json").read_text())
    (tmp_path / "manifest.json").write_text(json.dumps(stored | LATER))
    with pytest.raises(UserError, match=REFUSED):
        read_manifest(tmp_path)


def test_a_key_that_is_new_since_the_checkpoint_counts_as_its_default():
    config = RunConfig()
    now, stored = (config.model_dump(mode="json") for _ in range(2))
    del stored["data"]["sequence_length"], stored["launch"]["timeout"], stored["partition"]
    assert refuse_other_run(stored, now, config.strategy) == []
    now["data"]["sequence_length"] = 7
    with pytest.raises(UserError, match=r"data\.sequence_length: 128 there, 7 here"):
        refuse_other_run(stored, now, config.strategy)


def resumed_with(monkeypatch, tmp_path, stored_data, written_data):
    """Loads a user's config for a stopped run of version 0.1, whose checkpoint has this data."""
    stored = load_config(folder_of("6120b63") / "stopped/text/config.yaml").config.model_dump(mode="json") | {"data": stored_data}
    with monkeypatch.context() as earlier_release:
        earlier_release.setattr("disttrain.training.checkpoint.store.CHECKPOINT", versions.Format("checkpoint", 5))
        store = CheckpointStore(tmp_path / "checkpoints", 0, lambda: [0], token="t")
        store.save(1, Snapshot({"config": stored}, {}), lambda waited: True)
    (tmp_path / "mine.yaml").write_text(json.dumps({"data": written_data}))
    return load_config(tmp_path / "mine.yaml", [f"run.directory={tmp_path}", "training.resume=auto"]), store.shared(1)["config"]


def test_a_run_on_a_table_as_plain_text_goes_on_so(monkeypatch, tmp_path):
    data = {"name": "text", "paths": ["notes.CSV"]}
    loaded, stored = resumed_with(monkeypatch, tmp_path, data | {"tokenizer": "bytes"}, data)
    assert loaded.config.data.field == stored["data"]["field"] == ""
    assert 'data.field stays "", as in the run\'s stored config' in loaded.notices


def test_a_run_of_an_earlier_release_goes_on_with_equal_shares(monkeypatch, tmp_path):
    data = {"name": "python_source"}
    loaded, stored = resumed_with(monkeypatch, tmp_path, data, data)
    assert loaded.config.training.shares == stored["training"]["shares"] == "equal"
    assert "training.shares stays equal, as in the run's stored config" in loaded.notices


def test_a_run_on_answers_is_told_that_its_tokens_are_corrected(monkeypatch, tmp_path):
    data = {"name": "answers", "paths": ["a.jsonl"], "tokenizer": "folder", "answer": "completion"}
    loaded, stored = resumed_with(monkeypatch, tmp_path, data, data)
    assert any("special tokens of their tokenizer" in notice for notice in loaded.notices)
    now = stored | {"data": loaded.config.data.model_dump(mode="json")}
    assert refuse_other_run(stored, now, loaded.config.strategy) == []
