"""A trial measures a worker's step, and leaves nothing behind."""

import gc
import weakref

import pytest

from disttrain.cli.planning.trial import Trial
from disttrain.config import load_config
from disttrain.worlds.world import CPU
from tests.training.small_run import write_config


def trial(tmp_path, *overrides, workers=2):
    return Trial(load_config(write_config(tmp_path), overrides).config, workers, CPU)


@pytest.mark.parametrize("passes", [1, 4])
def test_a_step_takes_what_it_takes_in_a_run(tmp_path, passes):
    emulated = trial(tmp_path, "launch.emulated_step_time=100ms", f"training.gradient_accumulation={passes}", workers=1)
    assert 0.1 <= emulated.median_seconds() < 0.3


def test_a_worker_computes_its_share_of_the_batch(tmp_path):
    assert len(trial(tmp_path, workers=2).batch[0]) == 4
    assert len(trial(tmp_path, "training.gradient_accumulation=2", workers=4).batch[0]) == 1


def test_a_detached_trial_frees_its_memory_at_once(tmp_path):
    gc.disable()
    try:
        own = trial(tmp_path)
        own.step()
        vector, optimizer = weakref.ref(own.attached.strategy.x), weakref.ref(own.attached.optimizer)
        own.attached.detach()
        del own
        assert vector() is None
        assert optimizer() is None
    finally:
        gc.enable()
