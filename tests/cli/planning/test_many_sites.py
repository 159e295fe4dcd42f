"""What a plan says of one more worker, and of a coordinator."""

import math

import pytest

from disttrain.cli.planning.command import load_config_or_model, plan
from disttrain.strategies.auto.speedup import speedup_of_rounds
from tests.cli.planning.plans import CONFIG


@pytest.fixture
def said(capsys):
    def for_workers(workers):
        plan(
            load_config_or_model(str(CONFIG), ["training.batch_size=64", "training.steps=2000"], "1s"),
            workers,
            "1mbit",
            None,
            "1s",
        )
        return " ".join(capsys.readouterr().out.split())

    return for_workers


@pytest.mark.parametrize(("sites", "measured"), [(8, 0.82), (16, 0.79), (32, 0.70)])
def test_the_estimate_is_near_the_measured_share_of_ddps_gain(sites, measured):
    assert math.log(speedup_of_rounds(sites, 1.0, 8, 0.0, "muon", 384).speedup, sites) == pytest.approx(measured, abs=0.05)


def test_few_workers_gain_by_one_more_and_need_no_coordinator(said):
    words = said(4)
    assert "one more such worker would make these 4 learn about 18 % faster" in words
    assert "not worth" not in words
    assert "coordinate" not in words


def test_many_gain_little_by_one_more_and_much_by_a_coordinator(said):
    words = said(32)
    assert "these 32 learn about 2 % faster: it is not worth having for speed" in words
    assert "uploads 100.6 kB in a round, and downloads 3.1 MB; with `disttrain coordinate`, it downloads 402.0 kB" in words
