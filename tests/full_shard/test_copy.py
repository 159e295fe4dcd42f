"""The hosts' copy of the weights: what reaches it, when, and at what price."""

import pytest
import torch
import torch.distributed as dist
from torch import nn

from disttrain.core.dtensors import shard_of
from disttrain.strategies.full_shard.writes import WriteWatch
from tests.full_shard.loops import INPUTS, QUANTIZED, Habits, Loop, on_hosts_of, sharded
from tests.integrations.hosts import said
from tests.sockets import bytes_sent, bytes_sent_at_the_end

WIDE = Habits(width=512)


def stepped(loop):
    return loop.train(2)


def swap_an_average(loop):
    for parameter in loop.model.parameters():
        parameter.data.copy_(parameter.detach() * 0.5)


def update_by_hand(loop):
    loop.backward(2)
    for parameter in loop.model.parameters():
        parameter.data.to_local().sub_(parameter.grad.to_local())


def write_in_one_process(loop):
    if dist.get_rank() == 0:
        for parameter in loop.model.parameters():
            shard_of(parameter.data).add_(1.0)


WRITES = {
    "a load": lambda loop: loop.model.load_state_dict(sharded(loop.habits, seed=1).state_dict()),
    "a swapped average": swap_an_average,
    "a clamp": lambda loop: [parameter.data.to_local().clamp_(0.5, 0.6) for parameter in loop.model.parameters()],
    "an update by hand": update_by_hand,
    "one process": write_in_one_process,
    "a state dict in one process": lambda loop: dist.get_rank() == 2 and loop.model.state_dict(),
}


def after_writes(world):
    on_hosts_of(2)
    for name, write in WRITES.items():
        with Loop(QUANTIZED) as loop:
            stepped(loop)
            assert not torch.equal(loop.computes_with(), loop.weights()), "a step's change travels compressed"
            write(loop)
            assert torch.equal(loop.computes_with(), loop.weights()), name


def test_any_change_but_a_step_reaches_the_copy_exactly_before_the_next_pass(workers):
    workers(4, after_writes)


def errors_of_the_copy(world, bits):
    on_hosts_of(1)
    with Loop(QUANTIZED | {"weight_bits": bits}, Habits(width=128)) as loop:
        before = loop.train(11).weights()
        after = loop.train(1, first=11).weights()
        return float((loop.computes_with() - after).norm() / (after - before).norm())


@pytest.mark.parametrize(("bits", "most"), [(4, 0.2), (2, 0.7), ("exact", 0)])
def test_the_copy_lags_by_a_share_of_one_step_however_many_there_were(workers, bits, most):
    assert most / 10 <= workers(2, errors_of_the_copy, bits)[0] <= most


def bits_of(act, parameters):
    dist.barrier()
    before = bytes_sent()
    act()
    dist.barrier()
    return 8 * (bytes_sent_at_the_end() - before) / parameters


def steady_bits(world, settings, habits):
    on_hosts_of(1)
    with Loop(settings, habits) as loop:
        stepped(loop)
        return bits_of(lambda: loop.train(4, first=2), 4 * len(loop.weights()))


@pytest.mark.parametrize("hosts", [2, 3])
def test_a_host_sends_at_most_ten_bits_times_the_share_of_the_others(workers, hosts):
    for bits in workers(hosts, steady_bits, QUANTIZED, WIDE):
        assert 8 < bits * hosts / (hosts - 1) <= 10


def test_known_passes_send_once_and_unknown_ones_each_time(workers):
    once, marked, unmarked = (
        workers(2, steady_bits, QUANTIZED, WIDE._replace(accumulates=how))[0] for how in ("", "no all-reduce", "unmarked")
    )
    assert marked == pytest.approx(once, rel=0.05)
    assert unmarked == pytest.approx(2 * once, rel=0.05)  # three gradients and the weights, in place of one and the weights


def with_a_reference(world):
    on_hosts_of(1)
    reference = sharded(WIDE, seed=1).requires_grad_(False)
    inputs = torch.ones(2, INPUTS)
    plain = reference(inputs)
    with Loop(QUANTIZED, WIDE._replace(frozen="some")) as loop:
        parameters = len(loop.weights())
        trained = sum(each.numel() for each in loop.model.parameters() if each.requires_grad)
        stepped(loop)
        assert bits_of(lambda: loop.step(2), trained) < 5, "frozen weights do not travel again"
        reference.reshard()
        assert torch.equal(reference(inputs), plain)
        assert bits_of(lambda: reference(inputs), parameters) < 0.1
        reference.blocks[1].norm.weight.data.to_local().mul_(2)
        changed = reference(inputs)
    assert not torch.equal(changed, plain)
    assert torch.equal(changed, reference(inputs)), "FSDP's own all-gather is back"


def test_frozen_weights_and_models_travel_only_when_they_change(workers):
    workers(2, with_a_reference)


def warnings_of(world, writes):
    on_hosts_of(1)
    words = said()
    with Loop(QUANTIZED, Habits(writes=writes)) as loop:
        loop.train(12)
    return words()


@pytest.mark.parametrize(("writes", "is_told"), [("save", True), ("load", False), ("", False)])
def test_a_loop_that_forces_exact_transfers_in_most_steps_is_told_once(workers, writes, is_told):
    for words in workers(2, warnings_of, writes):
        assert words.count("These weights then travel exactly") == is_told


def with_a_spoiled_step(world):
    on_hosts_of(1)
    with Loop(QUANTIZED) as loop:
        saved = {name: each.clone() for name, each in stepped(loop).model.state_dict().items()}
        loop.backward(2)
        if world.rank == 1:
            loop.model.first.weight.grad.to_local()[0, 0] = torch.nan
        loop.optimizer.step()
        assert loop.computes_with().isnan().any(), "as under FSDP alone"
        loop.model.load_state_dict(saved)
        assert torch.equal(loop.computes_with(), loop.weights())


def test_a_load_mends_a_copy_that_a_step_has_spoiled(workers):
    workers(2, with_a_spoiled_step)


def with_an_overflow(world, settings):
    on_hosts_of(1)
    with Loop(settings) as loop:
        stepped(loop)
        (loop.loss(2) * (torch.inf if world.rank == 1 else 1)).backward()
        assert not nn.utils.get_total_norm([each.grad for each in loop.model.parameters()]).full_tensor().isfinite()
        loop.optimizer.zero_grad()
        assert loop.train(2, first=3).weights().isfinite().all()


@pytest.mark.parametrize("name", ["quantized", "ef21", "econtrol", "ddp_cast"])
def test_an_overflow_on_one_host_is_seen_by_all_and_leaves_no_trace(workers, name):
    workers(3, with_an_overflow, {"strategy": name})


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16, torch.uint8])
@pytest.mark.parametrize("size", [1, 7, 122, 1001])
def test_checksums_notice_a_change_of_any_entry_and_a_swap(dtype, size):
    tensor = (torch.arange(size + 1) % 200 + 1).to(dtype)[1:]
    checksums = WriteWatch(lambda: [tensor, tensor[:0]])

    def has_changed():
        checksums.have_changed.zero_()
        checksums.compare()
        return checksums.have_changed.tolist()

    assert has_changed() == [False, False]
    for index in range(size):
        tensor[index] = 0
        assert has_changed() == [True, False], index
    tensor[0] = 5
    has_changed()
    tensor.copy_(tensor.flip(0))
    assert has_changed() == [size > 1, False]
