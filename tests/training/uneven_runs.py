"""A config for runs with unequal shares, and a check that two runs are equal."""

import pytest
import torch
from safetensors.torch import load_file

from disttrain.recording.run_folder import read_metrics

DIGITS = """
model: {name: mlp, hidden: [16]}
data: {name: digits}
objective: {name: classification}
optimizer: {name: sgd, lr: 0.1, momentum: 0.5}
training: {steps: 16, batch_size: 12, validate_every: 8, validation_batches: 2}
recording: {log_every: 4, report: false}
launch: {threads: 1}
"""


def assert_same_run(one, other):
    torch.testing.assert_close(load_file(one / "model.safetensors"), load_file(other / "model.safetensors"), atol=2e-6, rtol=0)
    for key in ("loss", "validation_loss"):
        first, second = ([each[key] for each in read_metrics(run / "metrics.jsonl") if key in each] for run in (one, other))
        assert first == pytest.approx(second, abs=1e-5)
