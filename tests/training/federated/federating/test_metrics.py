"""A site's validation metrics are those of all of its held-out samples, they reach the owner, and none vanishes unnamed."""

import json
import math
from pathlib import Path

import numpy as np
import pytest
import torch
import torch.nn.functional as F

from disttrain.core.errors import UserError
from disttrain.recording.report.page import site_table
from disttrain.recording.report.reading import read_run
from disttrain.recording.run_folder import read_metrics
from disttrain.training.federated.clients.site_data import mean_over_sites
from disttrain.training.federated.federating import user_data
from tests.training.federated.consortium.study import NAMES, finish
from tests.training.federated.federating.models import Plain
from tests.training.federated.federating.sites import everybodys, images_of, in_a_folder as in_a_folder, simulated

pytestmark = pytest.mark.usefixtures("in_a_folder")
SMALL_BATCHES = "federated.batch_size=2"


def f1_of(said, labels):
    """Returns the F1 of class 0, which is NaN for a batch without it."""
    return 2 * ((said == 0) & (labels == 0)).sum() / ((said == 0).sum() + (labels == 0).sum())


def with_numbers(model, batch):
    logits = model(batch[0])
    spread = np.float32(logits.std().item())
    return {"loss": F.cross_entropy(logits, batch[1]), "f1": f1_of(logits.argmax(1), batch[1]), "spread": spread}


def with_rows(model, batch):
    logits = model(batch[0])
    return {"loss": F.cross_entropy(logits, batch[1]), "said": logits.argmax(1), "labels": batch[1]}


def of_all_rows(values):
    return {"f1": f1_of(values["said"], values["labels"]), "rows": len(values["labels"])}


def validated(*overrides, **arguments):
    """Returns the result of a simulation, and the metrics of its first site."""
    model = simulated(Plain(), SMALL_BATCHES, *overrides, validation=everybodys(True), **arguments)
    return model, json.loads(Path("runs/study/summary.json").read_text())["site_validation"]["0"]["metrics"]


def test_the_numbers_of_a_loss_are_those_of_all_held_out_samples_also_if_they_are_numpys(caplog):
    model, metrics = validated(loss=with_numbers)
    expected = with_numbers(model, images_of("east", True).tensors)
    assert metrics == {"f1": float(expected["f1"]), "spread": float(expected["spread"])}
    assert "mean over batches" not in caplog.text


@pytest.mark.parametrize(
    ("overrides", "most_bytes", "reason"),
    [(["federated.micro_batch_size=2"], 2**20, "limits a pass"), ([], 500, "might not fit into memory")],
)
def test_no_mean_over_batches_is_recorded_but_the_accuracy(overrides, most_bytes, reason, monkeypatch, caplog):
    def loss(model, batch):
        return with_numbers(model, batch) | {"accuracy": (model(batch[0]).argmax(1) == batch[1]).float().mean()}

    monkeypatch.setattr(user_data, "MOST_PASS_BYTES", most_bytes)
    model, metrics = validated(*overrides, loss=loss)
    assert metrics == {"accuracy": pytest.approx(float(loss(model, images_of("east", True).tensors)["accuracy"]))}
    assert caplog.text.count("validation does not record f1, spread, because") == 1
    assert reason in caplog.text


def test_a_pass_over_all_samples_that_fails_does_not_end_the_run(caplog):
    def loss(model, batch):
        if len(batch[1]) > 2:
            raise torch.OutOfMemoryError
        return with_numbers(model, batch)

    assert validated(loss=loss)[1] == {}
    assert "has failed with OutOfMemoryError" in caplog.text


def test_metrics_get_all_rows_however_small_a_pass_is(caplog):
    model, metrics = validated("federated.micro_batch_size=1", loss=with_rows, metrics=of_all_rows)
    assert metrics == {"f1": float(with_numbers(model, images_of("east", True).tensors)["f1"]), "rows": 9}
    assert not [each for each in caplog.records if each.levelname == "WARNING"]


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ({"loss": with_rows}, "the loss's dict has no single number under said, labels"),
        ({"loss": with_rows, "metrics": lambda values: {"report": "good"}}, "the metrics have no single number under report"),
        ({"loss": with_rows, "metrics": lambda values: {"auroc": math.nan}}, "give no finite auroc"),
        ({"loss": with_numbers, "validation": None}, "f1, spread of the loss's dict cannot be recorded without held-out data"),
    ],
)
def test_a_value_that_is_not_recorded_is_named_once(arguments, message, caplog):
    simulated(Plain(), **{"validation": everybodys(True)} | arguments)
    assert caplog.text.count(message) == 1


def with_ragged_rows(model, batch):
    return with_rows(model, batch) | {"square": torch.eye(len(batch[1]))}


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ({"metrics": ["f1"]}, "metrics must be a function"),
        ({"validation": None}, "give validation="),
        ({"loss": F.cross_entropy}, "nothing to compute from"),
        ({"loss": with_ragged_rows}, "under 'square' cannot be joined"),
        ({"metrics": lambda values: 0.5}, "must return a dict of numbers"),
        ({"metrics": lambda values: {"loss": 0.5}}, "both the loss and the metrics return loss"),
        ({"loss": lambda model, batch: with_rows(model, batch) | {"count": batch[1]}}, '"count" must be one number'),
    ],
)
def test_metrics_that_cannot_work_are_refused(arguments, message):
    with pytest.raises(UserError, match=message):
        simulated(Plain(), **{"validation": everybodys(True), "loss": with_rows, "metrics": of_all_rows} | arguments)


def test_a_mean_over_sites_has_the_sites_that_have_a_finite_value():
    means = mean_over_sites([(1, {"loss": 4.0, "f1": math.nan}), (3, {"loss": 8.0, "f1": 0.5, "own": 2.0})])
    assert means == {"validation_loss": 7.0, "validation_f1": 0.5, "validation_own": 2.0}


def with_an_odd_name(values):
    return of_all_rows(values) | {"F1 (macro)": 1.0}


def test_the_owner_gets_every_sites_metrics_at_every_validation(sites):
    code = {"net": Plain, "loss": with_rows}
    owner = sites.own(SMALL_BATCHES)
    _, said, *_ = finish(owner, *(sites.site(name, metrics=with_an_odd_name, **code) for name in NAMES))
    assert said.count("only this site records F1 (macro)") == 1
    sites.simulate(metrics=of_all_rows, **code)
    curves = {}
    for place in ("owner", "simulation"):
        records = read_metrics(sites.folder / place / "runs/study/metrics.jsonl")
        curves[place] = {each["step"]: each["validation_f1"] for each in records if "validation_loss" in each}
    assert curves["owner"] == curves["simulation"]
    assert curves["owner"].keys() == {2, 4}
    titles, *rows = site_table(read_run(sites.folder / "owner/runs/study"))
    assert [row[titles.index("f1")] for row in rows] == [f"{sites.summary(name)['validation_f1']:.4g}" for name in NAMES]
