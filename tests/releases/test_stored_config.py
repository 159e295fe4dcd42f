"""A resumed run takes from its stored config what the user has not set, and a stored config may have retired settings."""

import json
import pickle
import struct

import pytest
from pydantic import ValidationError

from disttrain.config import ConfigError, RunConfig, dump, load_config
from disttrain.config.load import STAMP
from disttrain.core.settings.validation import Settings, name_components
from disttrain.migrations.retired_settings import translate
from disttrain.training.checkpoint.store import CheckpointStore, Snapshot
from tests.releases.archives import RELEASES, folder_of, newest
from tests.releases.resuming import STORED
from tests.releases.surface import written


@pytest.fixture
def resumed(tmp_path):
    """``resumed(began, written, *overrides)`` loads the config ``written``, for a run that ``began`` with another one."""

    def load(began, written, *overrides):
        stored = RunConfig.model_validate_json(json.dumps(began)).model_dump(mode="json")
        store = CheckpointStore(tmp_path / "checkpoints", 0, lambda: [0], token="t")
        store.save(1, Snapshot({"config": stored}, {}), lambda waited: True)
        (tmp_path / "mine.yaml").write_text(json.dumps(written))
        return load_config(tmp_path / "mine.yaml", [f"run.directory={tmp_path}", "training.resume=auto", *overrides])

    return load


def test_what_is_unset_is_taken_and_named_and_what_is_set_wins(resumed):
    began = {"optimizer": {"name": "adamw", "lr": 0.5, "weight_decay": 0.25}, "training": {"precision": "fp32", "steps": 70}}
    loaded = resumed(began, {"optimizer": {"name": "adamw", "weight_decay": 0.0}}, "training.steps=90")
    config = loaded.config
    assert (config.optimizer.lr, config.optimizer.weight_decay) == (0.5, 0.0)
    assert (config.training.precision, config.training.steps) == ("fp32", 90)
    assert set(loaded.notices) == {
        "optimizer.lr stays 0.5, as in the run's stored config",
        "training.precision stays fp32, as in the run's stored config",
    }
    assert loaded.origins["optimizer.lr"] == "the run's stored config"


def test_a_value_that_is_set_to_its_default_wins_too(resumed):
    assert resumed({"training": {"precision": "fp32"}}, {}, "training.precision=auto").config.training.precision == "auto"


def test_a_component_without_a_name_is_the_stored_one_and_keeps_what_is_set_in_it(resumed):
    began = {"strategy": {"name": "compressed", "compressor": {"name": "top_k", "ratio": 0.5}}, "optimizer": {"name": "sgd"}}
    config = resumed(began, {"strategy": {"name": "compressed"}, "optimizer": {"lr": 0.125}}).config
    assert (config.strategy.compressor.name, config.strategy.compressor.ratio) == ("top_k", 0.5)
    assert (config.optimizer.name, config.optimizer.lr) == ("sgd", 0.125)


@pytest.mark.parametrize("replaced", ["adamw", "sgd"])
@pytest.mark.parametrize(
    "optimizer",
    [
        {"name": "cosmos"},
        {"name": "import", "target": "torch.optim:RAdam"},
        {"name": "import", "target": "torch.optim:RAdam", "arguments": {"eps": 1e-6}},
    ],
)
def test_a_swapped_optimizer_goes_on_with_the_stored_rates_and_decays(resumed, replaced, optimizer):
    began = {"optimizer": optimizer}
    written = {"optimizer": {"name": replaced, "lr": 2e-5, "weight_decay": 0.5}}
    loaded = resumed(began, written, f"optimizer={json.dumps(optimizer)}")
    assert loaded.config.optimizer == RunConfig.model_validate(began).optimizer


def test_a_component_of_another_name_takes_nothing(resumed):
    loaded = resumed({"optimizer": {"name": "sgd", "lr": 0.5}}, {"optimizer": {"name": "adamw"}})
    assert loaded.config.optimizer == RunConfig.model_validate({"optimizer": {"name": "adamw"}}).optimizer
    assert not loaded.notices


def test_a_default_follows_the_setting_that_the_user_has_changed(resumed):
    began = {"strategy": {"name": "quantized", "bits": 3, "warmup_steps": 5}}
    strategy = resumed(began, {"strategy": {"name": "quantized", "bits": 2}}).config.strategy
    assert (strategy.bits, strategy.compressor.bits, strategy.warmup_steps) == (2, 2, 5)


def test_what_is_set_is_validated_against_the_stored_names_length_and_batch(resumed):
    began = {"training": {"steps": 2000, "batch_size": 96}, "strategy": {"name": "thin_link"}, "optimizer": {"name": "sgd"}}
    given = ("training.stop_after=1500", "training.gradient_accumulation=3", "strategy.period=4", "optimizer.momentum=0.25")
    config = resumed(began, {}, *given).config
    assert (config.training.steps, config.training.batch_size) == (2000, 96)
    assert (config.strategy.name, config.strategy.period) == ("thin_link", 4)
    assert (config.optimizer.name, config.optimizer.momentum) == ("sgd", 0.25)


@pytest.mark.parametrize(("best", "direction"), [("accuracy", "highest"), ("validation_loss", None), ("null", None)])
def test_the_direction_of_the_best_stays_only_with_its_metric(resumed, best, direction):
    began = {"checkpoint": {"best": "accuracy", "best_is": "highest"}}
    assert resumed(began, {}, f"checkpoint.best={best}").config.checkpoint.best_is == direction


def test_nothing_is_taken_from_a_damaged_checkpoint(resumed, tmp_path):
    resumed({"optimizer": {"name": "adamw", "lr": 0.25}}, {})
    store = CheckpointStore(tmp_path / "checkpoints", 0, lambda: [0], token="t")
    store.save(2, Snapshot({"config": store.shared(1)["config"]}, {}), lambda waited: True)
    file = store.path(2) / "shared.pt"
    damaged = file.read_bytes().replace(struct.pack(">d", 0.25), struct.pack(">d", 4096.0))
    assert damaged != file.read_bytes()
    file.write_bytes(damaged)
    loaded = load_config(tmp_path / "mine.yaml", [f"run.directory={tmp_path}", "training.resume=auto"])
    assert loaded.config.optimizer.lr == 0.25


def test_the_settings_of_one_start_are_not_taken(resumed):
    began = {"training": {"stop_after": 1, "gradient_accumulation": 2}, "launch": {"threads": 7}, "recording": {"log_every": 3}}
    began["training"] |= {"precision": "bf16", "initial_weights": "deleted.safetensors"}
    loaded = resumed(began, {})
    assert (loaded.config.launch, loaded.config.recording) == (RunConfig().launch, RunConfig().recording)
    assert loaded.config.training.stop_after is None
    assert not loaded.notices


def test_the_data_of_another_host_are_not_taken(resumed):
    data = {"name": "answers", "paths": ["ours.jsonl"]}
    began = {"training": {"own_data": True}, "data": data | {"answer": "their_column"}}
    assert resumed(began, {"data": data}).config.data.answer != "their_column"


def test_a_length_in_epochs_is_not_replaced_by_the_stored_steps(resumed):
    digits = {"model": {"name": "mlp"}, "data": {"name": "digits"}, "objective": {"name": "classification"}}
    loaded = resumed(digits | {"training": {"steps": 7}}, digits | {"training": {"epochs": 2}})
    assert loaded.config.training.steps > 7
    assert not [notice for notice in loaded.notices if "stays" in notice]


def test_a_folder_does_not_choose_what_is_imported(resumed):
    began = {"imports": ["this"], "optimizer": {"name": "import", "target": "torch.optim:RMSprop"}}
    config = resumed(began, {}).config
    assert not config.imports
    assert config.optimizer == RunConfig().optimizer


def test_an_alias_is_the_component_that_it_stands_for(resumed):
    loaded = resumed({"schedule": {"name": "wsdc", "decay_ratio": 0.5}}, {"schedule": {"name": "wsdc"}})
    schedule = loaded.config.schedule
    assert (schedule.name, schedule.constant_ratio, schedule.minimum_lr_ratio, schedule.decay_ratio) == ("wsd", 0.1, 0.1, 0.5)


def test_the_command_that_began_a_run_takes_nothing(monkeypatch):
    """So a host that has no checkpoint gets the same config as the others, except where a default has changed."""
    monkeypatch.chdir(folder_of(newest()))
    for name in STORED[newest()]["runs"]:
        loaded = load_config(f"configs/{name}.yaml", [f"run.directory=stopped/{name}", "training.resume=auto"])
        of_one_host = ("federated.min_sites", "federated.buffers")  # only a simulation with a server takes these
        changed = ("strategy.outer_", "strategy.long_rounds", "data.mixes_splits", "data.label", "data.sequence_length")
        taken = [notice for notice in loaded.notices if "stays" in notice]
        assert not [notice for notice in taken if not notice.startswith(of_one_host + changed)], name


# --- retired settings ----------------------------------------------------------------------------------------------------------


def stored(tmp_path, text):
    (tmp_path / "config.yaml").write_text(STAMP.format(release="0.5.0", format=13) + text)
    return load_config(tmp_path / "config.yaml")


def is_refused(path, value):
    tree, keys = written(path, value)
    settings = Settings(tree)
    name_components(settings, RunConfig)
    try:
        translate(settings).model_validate_json(json.dumps(settings.tree))
    except ValidationError as error:
        kinds = {each["type"] for each in error.errors() if keys[-1] in each["loc"]}
        return bool(kinds & {"extra_forbidden", "unknown_name", "literal_error"})
    return False


@pytest.mark.parametrize("release", RELEASES)
def test_a_stored_config_may_have_every_name_key_and_choice_of_its_release(release):
    entries = json.loads((folder_of(release) / "surface.json").read_text(encoding="utf-8"))["config"]
    assert is_refused("optimizer[adamw].never_there", 1)
    refused = []
    for path, entry in entries.items():
        default = entry.get("default")
        is_section = isinstance(default, dict) and "name" in default
        values = [...] if path.endswith("]") else entry.get("choices") or [{} if is_section else default]
        refused += [(path, value) for value in values if is_refused(path, value)]
    assert not refused


@pytest.mark.parametrize("name", STORED["93ea49e"]["runs"])
def test_a_config_with_retired_settings_is_stored_again_and_sent_to_other_processes_whole(tmp_path, monkeypatch, name):
    monkeypatch.chdir(folder_of("93ea49e"))
    config = load_config(f"stopped/{name}/config.yaml").config
    (tmp_path / "config.yaml").write_text(dump(config))
    assert load_config(tmp_path / "config.yaml").config == config
    assert pickle.loads(pickle.dumps(config)) == config


def test_a_retired_setting_that_the_user_has_removed_is_taken_from_the_stored_config(tmp_path, monkeypatch):
    monkeypatch.chdir(folder_of("93ea49e"))
    (tmp_path / "mine.yaml").write_text("optimizer: {name: sgd}")
    config = load_config(tmp_path / "mine.yaml", ["run.directory=stopped/text", "training.resume=auto"]).config
    assert (config.optimizer.decay, config.data.validation_paths) == ("all", ["text/2.txt"])


def test_a_mistake_in_a_retired_setting_is_reported_like_any_other(tmp_path):
    with pytest.raises(ConfigError, match=r'optimizer\.decay: must be "matrices", "weights" or "all"'):
        stored(tmp_path, "optimizer: {name: sgd, decay: some}\n")


@pytest.mark.parametrize("value", [True, False])
def test_pretrained_false_still_means_new_weights(tmp_path, value):
    (tmp_path / "config.json").write_text('{"model_type": "gpt2"}')
    (tmp_path / "model.safetensors").touch()
    model = {"name": "huggingface", "path": str(tmp_path), "pretrained": value}
    assert stored(tmp_path, json.dumps({"model": model})).config.model.is_pretrained == value
