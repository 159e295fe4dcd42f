"""What a plan says of one more worker, and of a coordinator."""

import pytest

from disttrain.planning.command import load_subject, plan
from tests.planning.test_sharding import CONFIG


@pytest.fixture
def said(capsys):
    def for_workers(workers):
        plan(load_subject(str(CONFIG), ["training.batch_size=64", "training.steps=2000"], "1s"), workers, "5mbit", None, "1s")
        return " ".join(capsys.readouterr().out.split())

    return for_workers


def test_few_workers_gain_by_one_more_and_need_no_coordinator(said):
    words = said(4)
    assert "one more such worker would make these 4 learn about 21 % faster" in words
    assert "not worth" not in words
    assert "coordinate" not in words


def test_many_gain_little_by_one_more_and_much_by_a_coordinator(said):
    words = said(32)
    assert "these 32 learn about 2 % faster: it is not worth having for speed" in words
    assert "uploads 100.6 kB in a round, and downloads 3.1 MB; with `disttrain coordinate`, it downloads 402.0 kB" in words
