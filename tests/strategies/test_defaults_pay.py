"""At its defaults, each layer that exchanges something beats one worker, with at most a seventh of DDP's bytes."""

import json
import re
from pathlib import Path

import pytest

from tests.simulation.commands import simulate
from tests.training.small_run import train, write_config

QUICKSTART = Path(__file__).parents[2] / "configs" / "quickstart.yaml"
SMALL = ("model.width=64", "model.layers=2", "model.heads=2", "data.sequence_length=64")


def outcome(folder, workers, strategy, optimizer="{name: adamw, lr: 4e-3}"):
    settings = f"strategy.name={strategy}", f"optimizer={optimizer}"
    sizes = "--workers", str(workers), f"training.batch_size={4 * workers}", f"training.validation_batches={128 // workers}"
    assert not simulate(QUICKSTART, folder, *sizes, *SMALL, "training.steps=400", "training.validate_every=0", *settings)
    summary = json.loads((folder / "summary.json").read_text())
    return summary["validation_loss"], summary["wire_bytes"]


@pytest.fixture(scope="module")
def baselines(tmp_path_factory):
    return [outcome(tmp_path_factory.mktemp("ddp") / "run", workers, "ddp") for workers in (1, 2)]


@pytest.mark.timeout(600)  # its first case also trains the baselines
@pytest.mark.parametrize(("name", "least"), [("ef21", 0.7), ("econtrol", 0.7), ("co2", 0.25), ("gossip", 0.25)])
def test_a_layer_keeps_its_share_of_ddps_gain(tmp_path, baselines, name, least):
    """With one seed, a share is good to about 0.2."""
    (alone, _), (ddp, all_bytes) = baselines
    loss, sent = outcome(tmp_path / "run", 2, name)
    assert alone - loss > least * (alone - ddp) > 0
    assert sent < all_bytes / 7


@pytest.mark.timeout(600)  # it takes six times as long on a processor without bfloat16
def test_cosmos_beats_one_worker(tmp_path, baselines):
    assert outcome(tmp_path / "run", 2, "ddp", "{name: cosmos}")[0] < baselines[0][0]


def test_gossip_tells_what_its_merge_has_gained(launched, tmp_path):
    config, settings = write_config(tmp_path), ("strategy={name: gossip}", "training.steps=12")
    launched(2, train, config, tmp_path / "real", *settings)
    assert not simulate(config, tmp_path / "rows", "--workers", "2", *settings)
    for folder in (tmp_path / "real", tmp_path / "rows"):
        summary = json.loads((folder / "summary.json").read_text())
        gain = summary["worker_validation_loss_mean"] - summary["validation_loss"]
        told = re.search(r"the merge +has (gained|lost) ([\d.]+)", (folder / "logs" / "console.log").read_text())
        assert gain != 0
        assert told.groups() == ("gained" if gain > 0 else "lost", f"{abs(gain):.4f}")
