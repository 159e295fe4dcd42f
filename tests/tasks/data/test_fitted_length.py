"""Without data.sequence_length, no row is cut that the model can hold, and a batch is padded only to its own longest row."""

import json

import pytest
import torch

from disttrain.cli.evaluating.samples import corpus_for
from disttrain.config import dump, load_config
from disttrain.config.load import STAMP
from disttrain.recording.run_folder import RunFolder
from disttrain.simulation.run import Simulation
from disttrain.training.checkpoint.store import CheckpointStore, Snapshot
from disttrain.worlds.process.shutdown import StopRequest
from tests.tasks.data.chats import sequences, write_lines
from tests.training.small_run import train

LENGTHS = [5, 9, 150, 300] * 6
GPT = "model={name: gpt, width: 8, layers: 1, heads: 2}"


@pytest.fixture
def config(tmp_path):
    rows = [{"prompt": f"{number:02}?", "completion": "a" * length} for number, length in enumerate(LENGTHS)]
    data = {"name": "answers", "paths": [write_lines(tmp_path / "rows.jsonl", rows)], "validation_ratio": 0.3}
    settings = {"data": data, "training": {"steps": 3, "batch_size": 2}, "recording": {"report": False}}
    (tmp_path / "run.yaml").write_text(json.dumps(settings))
    return tmp_path / "run.yaml"


@pytest.mark.parametrize(
    ("overrides", "longest"),
    [
        ([], 304),
        ([GPT], 304),
        (["model={name: gpt, context: 200}"], 201),
        (["model={name: huggingface, config: {model_type: gpt2, n_positions: 64}}"], 65),
        (["model={name: huggingface, config: {model_type: llama}}"], 304),
        (["data.sequence_length=128"], 129),
    ],
)
def test_rows_are_cut_only_at_the_models_context_or_a_given_length(config, overrides, longest):
    corpus = load_config(config, overrides).config.build_corpus()
    assert sorted(len(tokens) for ((tokens, _),) in sequences(corpus)) == sorted(min(each + 4, longest) for each in LENGTHS)
    assert ("cut to fit" in corpus.description) == (longest < 304)


def test_a_batch_is_padded_to_its_own_longest_row(config):
    dataset = corpus_for(load_config(config).config, str(config.parent / "rows.jsonl")).validation
    assert {dataset.batch(torch.tensor([row]))[0].shape[1] for row in range(len(LENGTHS))} == {128, 153, 303}
    assert dataset.batch(torch.arange(len(LENGTHS)))[0].shape == (len(LENGTHS), 303)


def test_a_new_gpt_is_sized_once_and_for_the_runs_that_begin_with_its_weights(config):
    first = load_config(config, [GPT]).config
    assert first.model.context == 384
    (config.parent / "config.yaml").write_text(dump(first))
    write_lines(config.parent / "rows.jsonl", [{"prompt": f"{number}?", "completion": "a"} for number in range(9)])
    assert load_config(config.parent / "config.yaml").config == first
    assert load_config(config, [GPT]).config.model.context == 128
    assert load_config(config, [GPT, f"training.initial_weights={config.parent}"]).config.model.context == 384


@pytest.mark.parametrize("own_data", ["false", "true"])
def test_a_stored_run_keeps_its_length_and_its_reading_of_labels(config, own_data):
    began = load_config(config, [GPT, "data.sequence_length=128", "data.label=as_kto", f"training.own_data={own_data}"]).config
    store = CheckpointStore(config.parent / "checkpoints", 0, lambda: [0], token="t")
    store.save(1, Snapshot({"config": began.model_dump(mode="json")}, {}), lambda waited: True)
    resumed = load_config(config, [GPT, f"run.directory={config.parent}", "training.resume=auto"]).config
    assert (resumed.data, resumed.model) == (began.data, began.model)


def test_a_stored_config_without_the_setting_label_learns_what_it_has_learned(config):
    config.write_text(STAMP.format(release="0.2.0", format=3) + config.read_text())
    assert load_config(config).config.data.label == "as_kto"


@pytest.mark.slow
def test_such_a_run_equals_its_simulation(launched, config):
    (digest, _), _ = launched(2, train, config, config.parent / "real", GPT)
    folder = RunFolder(config.parent / "rows")
    folder.claim(resume=False)
    assert Simulation(load_config(config, [GPT]), 2, folder, StopRequest()).run()["weights_sha256"] == digest
