"""In fp16, a step is skipped for an overflow only where DeepSpeed alone skips it."""

import pytest
import torch

import disttrain
from tests.routes.deepspeed.with_deepspeed.loops import IN_FLOAT32, OFFLOAD, ZeroHabits, config_of, connect
from tests.routes.deepspeed.with_deepspeed.on_cpus import deepspeed
from tests.routes.full_shard.loops import QUANTIZED

LARGE = 40_960.0
"""Two of these exceed the range of fp16."""
FIXED_SCALE = ("fp16", {"enabled": True, "loss_scale": 1})
GRADIENTS = {  # of each pass, on the first host and on the second
    "a large mean": [(LARGE, LARGE)],
    "hosts that cancel": [(LARGE, -0.875 * LARGE)] * 5,
    "a sum beyond fp16": [(LARGE, LARGE)] * 5,
}


def gradient_of_a_step(settings, habits, gradients, host):
    """Returns the mean of the entries; None if the step is skipped."""
    model = torch.nn.Linear(64, 64, bias=False)
    torch.nn.init.zeros_(model.weight)
    config = config_of(habits._replace(passes=len(gradients))) | {"gradient_clipping": 0.0}
    engine = deepspeed.initialize(model=model, optimizer=torch.optim.SGD(model.parameters(), lr=2**-10), config=config)[0]
    if settings is not None:
        disttrain.attach(engine, **settings)
    for by_host in gradients:
        engine.backward(engine(torch.full((1, 64), by_host[host], dtype=torch.float16)).float().sum(), scale_wrt_gas=False)
        engine.step()
    return None if engine.skipped_steps else -(2**10) * float(deepspeed.utils.safe_get_full_fp32_param(model.weight).mean())


def both_ways(world, habits):
    connect(2)
    return {
        name: [gradient_of_a_step(settings, habits, GRADIENTS[name], world.rank // 2) for settings in (QUANTIZED, None)]
        for name in GRADIENTS
    }


@pytest.mark.parametrize(
    ("stage", "zero", "others"),
    [
        (1, (), ()),
        (2, (), ()),
        (2, (), (IN_FLOAT32,)),
        (3, (), ()),
        (3, (), (IN_FLOAT32,)),
        *[pytest.param(stage, (), (("communication_data_type", "fp32"),), marks=pytest.mark.slow) for stage in (2, 3)],
        pytest.param(3, (OFFLOAD,), (), marks=pytest.mark.slow),
    ],
)
def test_large_gradients_overflow_only_where_they_do_under_deepspeed_alone(workers, stage, zero, others):
    habits = ZeroHabits(stage, "fp16", zero=zero, others=(FIXED_SCALE, *others))
    for results in workers(4, both_ways, habits):
        assert results["a large mean"][1] == LARGE
        for name, (ours, alone) in results.items():
            assert ours == (alone and pytest.approx(alone, abs=0.05 * LARGE * len(GRADIENTS[name]))), name
