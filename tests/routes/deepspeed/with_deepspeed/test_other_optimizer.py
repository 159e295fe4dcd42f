"""``optimizer.name`` under ZeRO: the update is the plain reference's on the entries of each host."""

import pytest
import torch

from disttrain.core.errors import UserError
from disttrain.optim import COSMOSConfig
from tests.programs.unedited.other_optimizers import BETA, DECAY, LR, RULES, other_optimizer
from tests.routes.deepspeed.with_deepspeed.loops import OFFLOAD, ZeroHabits, ZeroLoop, connect, engine_of
from tests.routes.deepspeed.with_deepspeed.on_cpus import deepspeed
from tests.routes.full_shard.loops import EXACT


def adamw(groups):
    return torch.optim.AdamW(groups, LR, (BETA, 0.99), weight_decay=DECAY)


def on_the_second_host(engine, parameter):
    """Returns a mask of the entries that the ranks 2 and 3 step."""
    if hasattr(parameter, "ds_shape"):
        return (torch.arange(parameter.ds_numel) >= 2 * len(parameter.ds_tensor)).view(parameter.ds_shape)
    flat = engine.optimizer.bit16_groups_flat[0]
    return (torch.arange(parameter.numel()) + parameter.storage_offset() >= len(flat) // 2).view(parameter.shape)


def against_the_reference(world, stage, rule):
    connect(2)
    config, reference = RULES[rule]
    habits = ZeroHabits(stage, "fp32", 49, zero=(("sub_group_size", 2000),), others=(("gradient_clipping", 0.0),))
    with ZeroLoop(EXACT, habits, optimizer=adamw) as loop, other_optimizer(config) as other:
        other.meet_an_engine(loop.engine)
        references = []
        for name, weight in loop.masters().items():
            second = on_the_second_host(loop.engine, loop.model.get_parameter(name)) if weight.ndim == 2 else None
            for mask in [] if second is None else [each for each in (~second, second) if each.any()]:
                references.append((name, mask, reference(weight[mask.any(1)])))
        for step in range(3):
            loop.a_pass(step, 0)
            gradients = {name: deepspeed.utils.safe_get_full_grad(each) for name, each in loop.model.named_parameters()}
            loop.engine.step()
            for name, mask, each in references:
                each.step((gradients[name] * mask)[mask.any(1)])
        masters = loop.masters()
    for name, mask, each in references:
        torch.testing.assert_close(masters[name][mask], each.weight[mask[mask.any(1)]].float(), atol=2e-5, rtol=0)
    return len(references)


@pytest.mark.parametrize("rule", RULES)
@pytest.mark.parametrize("stage", [1, 2, 3])
def test_the_update_is_the_references_on_each_hosts_entries(workers, stage, rule):
    assert workers(4, against_the_reference, stage, rule)[0] == (16 if stage == 3 else 9)


def with_an_offloaded_optimizer(world):
    connect(1)
    engine = engine_of(ZeroHabits(2, zero=(OFFLOAD,)), optimizer=adamw)
    with (
        other_optimizer(COSMOSConfig()) as other,
        pytest.raises(UserError, match="DeepSpeed's offload_optimizer"),
    ):
        other.meet_an_engine(engine)


def test_an_offloaded_optimizer_is_refused(workers):
    workers(2, with_an_offloaded_optimizer)
