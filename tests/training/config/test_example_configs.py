"""Files in configs/ that are meant to be compared differ in one section only."""

from pathlib import Path

import pytest

from disttrain.training.config import load_config

CONFIGS = Path(__file__).parents[3] / "configs"
STRATEGIES = [
    "a2cid2", "choco", "co2", "compressed", "ddp_cast", "diloco", "dpsgd", "local", "local_sgd", "noloco", "overlap_local_sgd",
    "slowmo", "stochastic_gradient_push", "streaming_diloco", "thin_link",
]  # fmt: skip
PAIRS = [
    *((name, "ddp", "strategy") for name in STRATEGIES),
    *((name, "muon", "optimizer") for name in ("adamw", "cosmos", "sgd", "soap")),
    ("isoloco", "adamw", "strategy"),
    ("gradient_tracking", "quasi_global_momentum", "strategy"),
]


def sections(name):
    return load_config(CONFIGS / f"{name}.yaml").config.model_dump(exclude={"run"})


@pytest.mark.parametrize(("one", "other", "section"), PAIRS)
def test_two_files_differ_in_one_section(one, other, section):
    first, second = sections(one), sections(other)
    assert [key for key in first if first[key] != second[key]] == [section]
