"""`disttrain plan`'s few formulas for GPUs agree with the instrument, which traces the real step."""

from dataclasses import replace

import pytest

from simulations.benchmarks.gpu_step import Case
from simulations.benchmarks.gpu_step.shapes import MODELS
from simulations.checks.check_gpu_plan import WORST, ratios_of

SHAPES = replace(MODELS["llama-1b"], blocks=4, vocabulary=32768, step_seconds=0.1)


@pytest.mark.parametrize(("gpus", "sharded"), [(8, False), (8, True), (1, False)])
def test_a_planned_step_is_near_the_modelled_one(gpus, sharded):
    """If this fails after a change to the coder, update the counts in `compressing.py`. A single GPU depends on them most."""
    pytest.importorskip("transformers")
    assert ratios_of(Case(SHAPES, gpus=gpus, sharded=sharded)) == pytest.approx([1.0] * 4, abs=WORST)
