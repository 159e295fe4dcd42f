"""What is saved or gathered is exact, and checkpoints stay DeepSpeed's."""

from functools import partial
from unittest.mock import patch

import pytest
import torch
import torch.distributed as dist

import disttrain
from disttrain.zero import meeting
from disttrain.zero.engines import initialize_anew
from tests.full_shard.loops import EXACT, QUANTIZED
from tests.zero.with_deepspeed.loops import ZeroHabits, ZeroLoop, connect, engine_of, logged, model_of, small_blocks
from tests.zero.with_deepspeed.on_cpus import deepspeed

ADAMW = partial(torch.optim.AdamW, lr=3e-3)


def resumed(settings, habits, folder, **options):
    loop = ZeroLoop(settings, habits, model=model_of(habits, seed=1), **options)
    assert loop.engine.load_checkpoint(folder)[0] is not None
    return loop


def there_and_back(world, stage, folder):
    connect(2)
    habits = ZeroHabits(stage, "fp32")
    alone = ZeroLoop(None, habits).train(2)
    alone.engine.save_checkpoint(folder / "alone")
    with resumed(EXACT, habits, folder / "alone") as ours:
        ours.train(2, first=2).engine.save_checkpoint(folder / "exact")
    back = resumed(None, habits, folder / "exact").train(2, first=4)
    torch.testing.assert_close(back.masters(), alone.train(4, first=2).masters())

    with resumed(QUANTIZED, habits, folder / "alone") as ours:
        ours.train(3, first=2).engine.save_checkpoint(folder / "four bits")
        back = resumed(None, habits, folder / "four bits")
        torch.testing.assert_close(back.masters(), ours.masters(), rtol=0, atol=0)
        assert back.evaluate() == ours.evaluate()


@pytest.mark.parametrize("stage", [1, 2, 3])
def test_a_checkpoint_goes_from_deepspeed_alone_to_a_strategy_and_back(workers, tmp_path, stage):
    workers(4, there_and_back, stage, tmp_path)


def straight_and_resumed(world, habits, folder):
    connect(2)
    with small_blocks(), ZeroLoop(QUANTIZED, habits, optimizer=ADAMW) as straight:
        straight.train(4).engine.save_checkpoint(folder)
        expected = straight.train(4, first=4).flat_masters()
        with resumed(QUANTIZED, habits, folder, optimizer=ADAMW) as other:
            assert torch.equal(other.train(4, first=4).flat_masters(), expected), "in a new engine"
        straight.engine.load_checkpoint(folder)
        assert torch.equal(straight.train(4, first=4).flat_masters(), expected), "in the same engine"
        loaded_first = resumed(None, habits, folder, optimizer=ADAMW)
        disttrain.attach(loaded_first.engine, **QUANTIZED)
        assert torch.equal(loaded_first.train(4, first=4).flat_masters(), expected), "attached after loading"


@pytest.mark.parametrize(
    "habits",
    [
        ZeroHabits(1, "fp16", passes=2, evaluates=True),
        ZeroHabits(2, passes=2, unused="in some passes", writes="gathered"),
        ZeroHabits(3, evaluates=True, frozen=True),
        ZeroHabits(3, passes=2, unused="in some passes"),
    ],
)
def test_under_four_bits_a_resume_is_bitwise(workers, tmp_path, habits):
    workers(4, straight_and_resumed, habits, tmp_path)


def saved_in_16_bits(world, stage, folder):
    connect(2)
    with ZeroLoop(QUANTIZED, ZeroHabits(stage, evaluates=True), optimizer=ADAMW) as loop:
        loop.train(4).engine.save_16bit_model(folder)
        dist.barrier()
        assert loop.are_exact(torch.load(folder / "pytorch_model.bin"))


@pytest.mark.parametrize("stage", [2, 3])
def test_a_model_that_is_saved_in_16_bits_is_exact(workers, tmp_path, stage):
    workers(4, saved_in_16_bits, stage, tmp_path)


def gathered_after_an_evaluation(world):
    connect(2)
    habits = ZeroHabits(zero=(("stage3_max_reuse_distance", 10**9),))
    reference = engine_of(habits, trains=False)  # its parameters come first in DeepSpeed's order
    disttrain.attach(reference, **QUANTIZED)
    with ZeroLoop(QUANTIZED, habits, optimizer=ADAMW) as loop:
        for first, others in ((0, []), (4, list(reference.parameters()))):
            loop.train(4, first).evaluate()
            left = {name: each for name, each in loop.model.named_parameters() if each.numel()}
            masters = loop.masters()
            assert not all(torch.equal(each, masters[name].bfloat16()) for name, each in left.items())
            with deepspeed.zero.GatheredParameters([*loop.model.parameters(), *others]):
                assert loop.are_exact(loop.model.state_dict())


def test_gathered_parameters_are_exact_also_after_an_evaluation(workers):
    workers(4, gathered_after_an_evaluation)


def written_between_passes(world):
    """Returns the losses of a frozen engine after each kind of write, under DeepSpeed alone and from the copy."""
    connect(2)
    losses = []
    for settings in (None, QUANTIZED):
        with ZeroLoop(settings, ZeroHabits(zero=(("stage3_max_reuse_distance", 0),)), trains=False) as loop:
            losses.append([loop.evaluate()])
            for writes in ("gathered", "one process"):
                loop.habits = loop.habits._replace(writes=writes)
                loop.write()
                losses[-1].append(loop.evaluate())
            loop.model.first.weight.ds_tensor.mul_(2)
            with torch.no_grad():
                losses[-1].append(float(loop.model.first(torch.ones(40, dtype=torch.bfloat16)).sum()))
    return losses


def test_a_write_reaches_the_copy_before_the_next_pass(workers):
    for alone, ours in workers(4, written_between_passes):
        assert ours == alone
        assert len(set(alone)) == 4


def state_dicts_of_stage_2(world):
    connect(2)
    with patch.object(meeting, "FIRST_WAIT_SECONDS", 60.0), ZeroLoop(QUANTIZED, ZeroHabits(2), optimizer=ADAMW) as loop:
        assert not loop.train(3).are_exact(dict(loop.model.named_parameters()))
        assert loop.are_exact(loop.model.state_dict())
        loop.train(1, first=3).model.blocks.state_dict()
        assert loop.are_exact(dict(loop.model.named_parameters())), "after the state dict of a part"

        loop.train(1, first=4)
        loop.model.first.weight.data.fill_(world.rank)
        state = loop.model.state_dict()
        assert (state["first.weight"] == world.rank).all(), "a write is lost"
        assert loop.are_exact(state | {"first.weight": loop.masters()["first.weight"]})
        after_a_write = loop.train(1, first=5).evaluate()

        seen = []
        initialize_anew(lambda _, model: seen.append(loop.are_exact(dict(model.named_parameters()))), None, model=loop.model)
        assert seen == [True], "before a new engine takes the weights"
    return after_a_write


def test_a_state_dict_of_stage_2_is_exact_if_all_processes_ask_for_it(workers):
    assert len(set(workers(4, state_dicts_of_stage_2))) == 1


def one_process_alone(world):
    connect(2)
    with patch.object(meeting, "FIRST_WAIT_SECONDS", 0.1), logged() as messages:
        with ZeroLoop(QUANTIZED, ZeroHabits(2, "fp32"), optimizer=ADAMW) as loop:
            loop.train(2)
            for step in (2, 3):
                before = loop.flat_masters()
                after = loop.train(1, first=step).flat_masters()
                if world.rank == 3:
                    saved = torch.cat([each.flatten() for each in loop.model.state_dict().values()])
                    assert 0 < (saved - after).norm() < 0.15 * (after - before).norm()
        assert loop.are_exact(dict(loop.model.named_parameters())), "after finish()"
        with ZeroLoop(QUANTIZED | {"weight_bits": "exact"}, ZeroHabits(2), optimizer=ADAMW) as loop:
            loop.train(3)
            state = loop.model.state_dict() if world.rank == 3 else dict(loop.model.named_parameters())
            assert loop.are_exact(state)
    return sum("strategy.weight_bits=exact" in each for each in messages)


def test_a_process_that_asks_for_a_state_dict_alone_is_warned_once(workers):
    assert workers(4, one_process_alone) == [0, 0, 0, 1]
