"""training.deterministic, as far as a CPU shows it: torch's switches are set before a GPU is touched, and torch obeys them."""

import os

import pytest
import torch
from torch import nn

import disttrain
from disttrain.worlds.process.shutdown import describe

ON = "training.deterministic=true"


def train(directory, config, *overrides):
    """Returns the setting of cuBLAS when a GPU is first looked for, and what became of a step that calls ``put_``."""
    settings, count = [], torch.cuda.is_available
    torch.cuda.is_available = lambda: settings.append(os.environ.get("CUBLAS_WORKSPACE_CONFIG")) or count()
    run = disttrain.Run.from_config(config, [f"run.directory={directory}", *overrides])
    model, _ = run.prepare(nn.Linear(2, 2))
    try:
        model(torch.zeros(2).put_(torch.tensor([0]), torch.ones(1))).sum().backward()
    except RuntimeError as error:
        return settings[0], describe(error)
    return settings[0], None


@pytest.mark.parametrize(("overrides", "expected"), [
    ((), (None, None)),
    ((ON,), (":4096:8", ("error", "RuntimeError: put_ has no deterministic version: replace it, or set "
                                  "training.deterministic=false"))),
])  # fmt: skip
def test_an_operation_without_a_deterministic_version_ends_the_run(launched, tmp_path, overrides, expected):
    config = tmp_path / "own.yaml"
    config.write_text("training: {steps: 1, batch_size: 1}\n")
    assert launched(1, train, tmp_path / "run", config, *overrides) == [expected]
