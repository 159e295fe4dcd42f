"""Trainers of transformers and TRL as federated sites."""

from functools import partial

import pytest
import torch

import disttrain
from tests.training.federated.consortium.study import ended

NAMES = ("east", "north")


def language_model():
    from transformers import LlamaConfig, LlamaForCausalLM

    torch.manual_seed(0)
    sizes = {"hidden_size": 16, "intermediate_size": 16, "num_hidden_layers": 1, "num_attention_heads": 2}
    return LlamaForCausalLM(LlamaConfig(vocab_size=12, pad_token_id=0, **sizes))


def rows_of(name):
    """Counts upwards. The number of tokens that are scored differs between rows."""
    tokens = [[2 + (start + step) % 10 for step in range(6)] for start in range(len(name), 2 * len(name) + 3)]
    return [{"input_ids": each, "labels": [-100] * (1 + each[0] % 4) + each[1 + each[0] % 4 :]} for each in tokens]


def as_tensors(name):
    return [{key: torch.tensor(each) for key, each in row.items()} for row in rows_of(name)]


def share_of_hits(evaluated):
    labels = evaluated.label_ids[:, 1:]
    return {"hits": (evaluated.predictions[:, :-1].argmax(-1) == labels)[labels >= 0].mean(), "rows": len(labels)}


def train(line, name, kind):
    arguments = {"use_cpu": True, "per_device_train_batch_size": 3, "bf16": False, "report_to": []}
    if kind == "transformers":
        from transformers import Trainer, TrainingArguments

        data = {"train_dataset": rows_of(name), "eval_dataset": rows_of(name)}
        trainer = Trainer(language_model(), TrainingArguments(**arguments), compute_metrics=share_of_hits, **data)
    else:
        from datasets import Dataset
        from tokenizers import Tokenizer, models
        from transformers import PreTrainedTokenizerFast
        from trl import SFTConfig, SFTTrainer

        words = Tokenizer(models.WordLevel({str(number): number for number in range(12)}, "0"))
        tokenizer, data = (
            PreTrainedTokenizerFast(tokenizer_object=words, pad_token="0", eos_token="1"),
            Dataset.from_list(rows_of(name)),
        )
        trainer = SFTTrainer(
            language_model(), SFTConfig(**arguments), train_dataset=data, eval_dataset=data, processing_class=tokenizer
        )
    assert disttrain.federate(trainer, join=line, overrides=["recording.report=false"]) is trainer


def simulate(overrides):
    data = {name: as_tensors(name) for name in NAMES}
    disttrain.federate(
        language_model(), lambda model, batch: model(**batch), data, validation=data, study="study.yaml", overrides=overrides
    )


@pytest.mark.parametrize(
    ("kind", "algorithm", "processes"),
    [
        ("transformers", "fedavg", 1),
        pytest.param("trl", "fedamd", 1, marks=pytest.mark.slow),
        pytest.param("trl", "fedavg", 2, marks=pytest.mark.slow),
    ],
)
def test_a_trainer_is_a_site_like_its_model_with_its_data(sites, kind, algorithm, processes):
    owner = sites.own(
        "federated.clients=2", "federated.min_sites=2", "federated.batch_size=9", f"federated.algorithm.name={algorithm}"
    )
    east, north = (partial(train, sites.line_of(name), name, kind) for name in NAMES)
    programs = [*(sites.processes("east", east) if processes > 1 else [sites.run("east", east)]), sites.run("north", north)]
    said, *_, at_north, _ = [ended(each, seconds=240) for each in (*programs, owner)]
    assert "the Trainer's callbacks do not run" in said
    assert "goes through its 7 samples about 10 times" in said
    assert "goes through its" not in at_north
    if kind == "transformers":
        metrics = sites.summary("owner")["site_validation"]["1"]["metrics"]
        assert metrics["rows"] == 8
        assert 0 <= metrics["hits"] <= 1
    ended(sites.run("simulation", partial(simulate, sites.settings)))
    torch.testing.assert_close(sites.weights("owner"), sites.weights("simulation"))
    assert sites.summary("owner")["validation_loss"] == pytest.approx(sites.summary("simulation")["validation_loss"], rel=1e-5)
