"""What is saved or gathered is exact, and checkpoints stay DeepSpeed's."""

import gc
from functools import partial

import pytest
import torch
import torch.distributed as dist

import disttrain
from disttrain.routes.shard_exchange.weights import CopiedShards
from tests.routes.deepspeed.with_deepspeed.loops import ZeroHabits, ZeroLoop, connect, engine_of, logged, model_of, small_blocks
from tests.routes.deepspeed.with_deepspeed.on_cpus import deepspeed
from tests.routes.full_shard.loops import EXACT, QUANTIZED
from tests.sockets import bytes_leaving_the_host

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
            assert left
            assert all(torch.equal(each, masters[name].bfloat16()) for name, each in left.items())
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


def one_process_alone(world, stage):
    connect(2)
    with ZeroLoop(QUANTIZED, ZeroHabits(stage), optimizer=ADAMW) as loop:
        loop.train(3)
        assert loop.are_exact(loop.model.state_dict() if world.rank == 3 else dict(loop.model.named_parameters()))


@pytest.mark.parametrize("stage", [1, 2])
def test_the_model_of_one_process_is_exact_after_any_step(workers, stage):
    workers(4, one_process_alone, stage)


def written_into_the_model(world, writers):
    """Nothing is rounded. The unused weight is written where its owner's partition does not change at all."""
    connect(2)
    ends = []
    with small_blocks(), logged() as messages:
        for settings in (None, EXACT):
            with ZeroLoop(settings, ZeroHabits(2, "fp32", unused="always")) as loop:
                for step in range(4):
                    for weight in (loop.model.first.weight, loop.model.blocks[2].experts[0].weight):
                        weight.data.mul_(0.5 if world.rank in writers else 1)
                    loop.step(step)
                    assert loop.are_exact(dict(loop.model.named_parameters()))
                ends.append(loop.masters())
    torch.testing.assert_close(*ends)
    return sum("have differed before a step" in each for each in messages)


@pytest.mark.parametrize(("writers", "is_told"), [([0, 1, 2, 3], False), ([2, 3], True), ([1], True)])
def test_under_stage_2_a_write_into_the_model_ends_as_under_deepspeed_alone(workers, writers, is_told):
    assert workers(4, written_into_the_model, writers) == [is_told, 0, is_told, 0]


def with_and_without(world, stage, folder):
    connect(2)
    habits = ZeroHabits(stage)
    with ZeroLoop(QUANTIZED, habits, optimizer=ADAMW) as straight, ZeroLoop(QUANTIZED, habits, optimizer=ADAMW) as busy:
        for step in range(3):
            straight.step(step)
            busy.step(step)
            busy.evaluate()
            busy.engine.save_checkpoint(folder)
            busy.engine.load_checkpoint(folder)
            busy.engine.save_16bit_model(folder)
        assert torch.equal(busy.flat_masters(), straight.flat_masters())


@pytest.mark.parametrize("stage", [2, 3])
def test_saves_loads_and_evaluations_change_no_later_result(workers, tmp_path, stage):
    workers(4, with_and_without, stage, tmp_path)


def gathered_again(world, folder):
    connect(2)
    habits = ZeroHabits(width=512, zero=(("stage3_prefetch_bucket_size", 0),))  # DeepSpeed cannot gather what is in flight
    with ZeroLoop(QUANTIZED, habits, optimizer=ADAMW) as loop:
        loop.train(2).evaluate()
        before = bytes_leaving_the_host(2)
        with deepspeed.zero.GatheredParameters(list(loop.model.parameters())):
            whole = {name: each.clone() for name, each in loop.model.named_parameters()}
        for name, parameter in loop.model.named_parameters():
            with deepspeed.zero.GatheredParameters([parameter]):
                assert torch.equal(parameter, whole[name])
        loop.engine.save_16bit_model(folder)
        loop.evaluate()
        sent = bytes_leaving_the_host(2) - before
        assert loop.are_exact(whole)
    return 8 * sent / sum(each.numel() for each in whole.values())


def test_gathering_evaluating_and_saving_send_nothing_that_the_host_has(workers, tmp_path):
    assert max(workers(4, gathered_again, tmp_path)) < 0.2  # the sizes and the checksums


def with_a_modifier(world, writer):
    connect(2)
    ends = []
    for settings in (None, QUANTIZED):
        with ZeroLoop(settings, ZeroHabits()) as loop:
            parameters = list(loop.model.parameters())
            with deepspeed.zero.GatheredParameters(parameters, modifier_rank=3):
                parameters[-2].data[0, 0] += world.rank == writer
            with deepspeed.zero.GatheredParameters(parameters):
                ends.append(torch.cat([each.flatten() for each in parameters]))
    torch.testing.assert_close(*ends, rtol=0, atol=0)
    return float(ends[0].float().sum())


def test_only_the_modifiers_writes_reach_the_shards(workers):
    by_nobody, by_another, by_the_modifier = (workers(4, with_a_modifier, writer) for writer in (None, 0, 3))
    assert by_nobody == by_another != by_the_modifier


def copies_alive():
    return sum(type(each) is CopiedShards for each in gc.get_objects())


def after_the_end(world):
    connect(1)
    gc.collect()
    gc.disable()
    try:
        before = copies_alive()
        with ZeroLoop(QUANTIZED, ZeroHabits()) as loop:
            loop.train(2)
            assert copies_alive() > before
        assert copies_alive() == before
    finally:
        gc.enable()


def test_finishing_frees_the_copy_at_once(workers):
    workers(2, after_the_end)
