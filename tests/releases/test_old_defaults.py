"""Text is bytes by default, as in version 0.1, except for a pretrained model."""

import json
from pathlib import Path

import pytest
import torch
from safetensors.torch import save_file

from disttrain.config import RunConfig, dump, load_config
from disttrain.tasks.models import PlmConfig
from tests.tasks.data.bpe import save_bpe


@pytest.fixture
def config_for(tmp_path, monkeypatch):
    """``config_for(*overrides)`` loads a config for the folder ``model``, which has a tokenizer and no weights yet."""
    monkeypatch.chdir(tmp_path)
    Path("model").mkdir()
    Path("model/config.json").write_text(json.dumps({"model_type": "gpt2"}))
    save_bpe("model/tokenizer.json")
    Path("a.txt").write_text("the quick brown fox " * 50)
    Path("old.yaml").write_text("model: {name: huggingface, path: model}\ndata: {name: text, paths: [a.txt]}\n")
    return lambda *overrides: load_config("old.yaml", overrides).config


def test_a_model_with_new_weights_reads_bytes(config_for):
    assert config_for().data_for_model().tokenizer == "bytes"
    assert config_for("data.tokenizer=null").data_for_model().tokenizer == "model"


def test_a_pretrained_model_gets_its_own_tokenizer_and_the_run_says_how_to_get_bytes(config_for, caplog):
    save_file({"weight": torch.zeros(1)}, "model/model.safetensors")
    config = config_for()
    Path("stored.yaml").write_text(dump(config))
    assert config.data_for_model().tokenizer == load_config("stored.yaml").config.data_for_model().tokenizer == "model"
    assert config_for("data.tokenizer=bytes").data_for_model().tokenizer == "bytes"
    assert RunConfig(model=PlmConfig(), data=config.data).data.tokenizer == "bytes"
    for each in (config, config_for("data.tokenizer=bytes"), config_for("data.tokenizer=null")):
        each.check_data()
    assert caplog.messages == ["the data get the model's own tokenizer, in model; for bytes, set data.tokenizer=bytes"]
