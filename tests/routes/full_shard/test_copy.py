"""The hosts' copy of the weights: what reaches it, when, and at what price."""

import gc
import os
from functools import partial
from unittest.mock import patch

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.fsdp import fully_shard

import disttrain
from disttrain.core.dtensors import shard_of
from disttrain.core.errors import UserError
from disttrain.integrations.choice import chosen
from disttrain.routes.base import RouteSetup
from disttrain.routes.choice import route_for
from disttrain.routes.fsdp2.inner import fsdp_groups_of
from disttrain.routes.shard_exchange import exchange, weights
from tests.integrations.hosts import said
from tests.optim.sharded_modules import mesh_of
from tests.routes.full_shard.loops import EXACT, INPUTS, QUANTIZED, Habits, Loop, on_hosts_of, sharded
from tests.sockets import bytes_leaving_the_host, bytes_sent, bytes_sent_at_the_end

IN_BFLOAT16 = (torch.bfloat16, torch.float32)
WIDE = Habits(width=512, dtypes=IN_BFLOAT16)


def adamw(model, lr=2e-5):
    return torch.optim.AdamW([each for each in model.parameters() if each.requires_grad], lr)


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
    "a mask": lambda loop: [shard_of(parameter.data)[::2].fill_(-torch.inf) for parameter in loop.model.parameters()],
}


def after_writes(world):
    on_hosts_of(2)
    for name, write in WRITES.items():
        with Loop(QUANTIZED) as loop:
            stepped(loop)
            assert torch.equal(loop.computes_with(), loop.weights()), "after a step"
            write(loop)
            assert torch.equal(loop.computes_with(), loop.weights()), name


def test_any_change_reaches_the_copy_exactly_before_the_next_pass(workers):
    workers(4, after_writes)


def halve(parameter, *_):
    shard_of(parameter.data).mul_(0.5)


def with_a_write_before_backward(world):
    on_hosts_of(1)
    with Loop(QUANTIZED) as loop:
        checked = loop.check_every_gather()
        loss = loop.train(3).loss(3)
        halve(loop.model.blocks[1].experts[0].weight)
        loss.backward()
        assert checked


def test_backward_gathers_what_was_written_after_forward_as_under_fsdp(workers):
    workers(2, with_a_write_before_backward)


def with_writes_in_passes(world, first_step, reshards):
    """The model moves a later layer in forward, as some do with their teacher."""
    on_hosts_of(1)
    words = said()
    with Loop(QUANTIZED, Habits(reshards=reshards)) as loop:
        for _ in range(3):
            loop.evaluate()
        loop.train(first_step)
        assert "every gather" not in words()
        loop.model.first.register_forward_hook(partial(halve, loop.model.blocks[2].experts[0].weight))
        loop.train(int(first_step > 0), first_step)
        loop.check_every_gather()
        loop.train(3)
    return words()


@pytest.mark.parametrize(("first_step", "reshards"), [(0, True), (3, True), (3, False)])
def test_writes_during_passes_are_gathered_as_under_fsdp_and_a_pass_that_has_missed_one_is_told(workers, first_step, reshards):
    for words in workers(2, with_writes_in_passes, first_step, reshards):
        assert words.count("every gather looks for changes") == 1
        assert ("computed with their earlier values" in words) == (first_step > 0)


def with_a_deleted_model(world):
    on_hosts_of(1)
    with Loop(QUANTIZED) as loop:
        kept = [sharded(Habits(), seed=1)][world.rank :]
        gc.collect()
        assert torch.equal(stepped(loop).computes_with(), loop.weights())
    return len(kept)


def test_a_model_that_only_some_processes_have_collected_does_no_harm(workers):
    assert workers(2, with_a_deleted_model) == [1, 0]


def with_a_flipped_bit(world, frozen, row):
    on_hosts_of(2)
    words = said()
    with patch.object(weights, "COMPARED_EVERY", 6), Loop(QUANTIZED, Habits(frozen=frozen)) as loop:
        stepped(loop)
        assert "has differed" not in words()
        if world.rank == 3:
            loop.copies()[1][row].view(torch.int32)[5] ^= 1
        loop.train(4, first=2)
        assert torch.equal(loop.computes_with(), loop.weights())
    return words()


@pytest.mark.parametrize(("frozen", "row"), [("", 0), ("", 1), ("some", 0)])
def test_a_copy_that_differs_is_sent_whole_and_the_run_says_so(workers, frozen, row):
    words = workers(4, with_a_flipped_bit, frozen, row)
    assert [each.count("has differed from their owner's") for each in words] == [1, 0, 1, 0]


def bits_of(act, parameters):
    dist.barrier()
    before = bytes_sent()
    act()
    dist.barrier()
    return 8 * (bytes_sent_at_the_end() - before) / parameters


def steady_bits(world, settings, habits, lr=2e-5):
    on_hosts_of(1)
    with Loop(settings, habits, optimizer=partial(adamw, lr=lr)) as loop:
        stepped(loop)
        return bits_of(lambda: loop.train(4, first=2), 4 * len(loop.weights()))


@pytest.mark.parametrize(("hosts", "lr", "least", "most"), [(2, 1e-6, 4.1, 4.6), (2, 2e-5, 4.6, 5.8), (3, 2e-5, 4.6, 6.2)])
def test_a_host_sends_four_bits_and_the_weights_few_times_the_share_of_the_others(workers, hosts, lr, least, most):
    for bits in workers(hosts, steady_bits, QUANTIZED, WIDE, lr):
        assert least < bits * hosts / (hosts - 1) <= most


def test_known_passes_send_once_and_unknown_ones_each_time(workers):
    once, marked, unmarked = (
        workers(2, steady_bits, QUANTIZED, WIDE._replace(accumulates=how))[0] for how in ("", "no all-reduce", "unmarked")
    )
    assert marked == pytest.approx(once, rel=0.05)
    assert unmarked == pytest.approx(once + 4.2, rel=0.05)  # two more gradients, of which a host sends half


def with_one_busy_process(world):
    """Only the second process of the first host has changes."""
    on_hosts_of(2)
    with Loop(QUANTIZED, WIDE) as loop:
        loop.evaluate()
        before = bytes_leaving_the_host(2), loop.route.world.traffic.host_bytes
        for parameter in loop.model.parameters() if world.rank == 1 else ():
            shard_of(parameter.data).normal_()
        loop.evaluate()
        return bytes_leaving_the_host(2) - before[0], loop.route.world.traffic.host_bytes - before[1], len(loop.weights())


def test_messages_are_not_padded_and_every_process_counts_its_hosts(workers):
    results = workers(4, with_one_busy_process)
    for sent, counted, parameters in results[:2]:
        assert counted == pytest.approx(sent, rel=0.03)
        assert 0.8 < sent / (2 * parameters / 4) < 1.02
    for sent, _, parameters in results[2:]:
        assert sent < parameters / 100


def with_a_reference(world):
    on_hosts_of(1)
    reference = sharded(WIDE, seed=1).requires_grad_(False)
    inputs = torch.ones(2, INPUTS)
    plain = reference(inputs)
    with Loop(QUANTIZED, WIDE._replace(frozen="some"), optimizer=adamw) as loop:
        parameters = len(loop.weights())
        trained = sum(each.numel() for each in loop.model.parameters() if each.requires_grad)
        stepped(loop)
        assert bits_of(lambda: loop.step(2), trained) < 3, "frozen weights do not travel again"
        reference.reshard()
        assert torch.equal(reference(inputs), plain)
        assert bits_of(lambda: reference(inputs), parameters) < 0.1
        reference.blocks[1].norm.weight.data.to_local().mul_(2)
        changed = reference(inputs)
    assert not torch.equal(changed, plain)
    assert torch.equal(changed, reference(inputs)), "FSDP's own all-gather is back"


def test_frozen_weights_and_models_travel_only_when_they_change(workers):
    workers(2, with_a_reference)


def notes_on(world, dtypes):
    on_hosts_of(1)
    words = said()
    with Loop(QUANTIZED, Habits(dtypes=dtypes)) as loop:
        loop.train(3)
    return words()


@pytest.mark.parametrize(("dtypes", "is_told"), [((None, None), True), (IN_BFLOAT16, False)])
def test_a_program_that_gathers_in_float32_is_told_once_what_bfloat16_would_save(workers, dtypes, is_told):
    for words in workers(2, notes_on, dtypes):
        assert words.count("In bfloat16 it would take 0.2") == is_told
        assert words.count("param_dtype=torch.bfloat16") == is_told


def under_a_configs_autocast(world):
    on_hosts_of(1)
    ends = []
    for precision, weight_bits in ((None, "exact"), ("bf16", "exact"), (None, "no_copy"), ("bf16", "no_copy")):
        config = chosen("quantized", {"weight_bits": weight_bits})
        with Loop(habits=Habits(frozen="in 16 bits")) as loop:
            route = route_for(loop.model, RouteSetup(config, precision=precision))
            loop.undo.callback(route.close)
            with torch.autocast("cpu", torch.bfloat16, cache_enabled=False):
                loop.train(3)
            ends.append((loop.weights(), sum(rows.nbytes for rows in loop.copies()) or route.world.traffic.host_bytes))
    for (in_float32, whole_bytes), (in_bfloat16, half_bytes) in (ends[:2], ends[2:]):
        assert torch.equal(in_bfloat16, in_float32)
        assert half_bytes < 0.7 * whole_bytes


def test_under_a_configs_autocast_the_weights_have_half_the_size_and_the_result_is_the_same(workers):
    workers(2, under_a_configs_autocast)


def on_unequal_hosts(world):
    os.environ |= {"LOCAL_RANK": str(world.rank % 2), "LOCAL_WORLD_SIZE": "2" if world.rank < 2 else "1"}
    words = said()
    with Loop(QUANTIZED) as loop:
        assert torch.equal(stepped(loop).computes_with(), loop.weights())
        assert "3 processes in 3 groups" in loop.route.description
    room = 1000 if world.rank == 2 else 2**40
    with patch.object(exchange, "available_bytes", lambda _: room):
        with pytest.raises(UserError, match="no room for that: give all hosts equally many processes"):
            Loop(QUANTIZED)
        with Loop(QUANTIZED | {"weight_bits": "no_copy"}) as loop:
            stepped(loop)
    return words()


def test_unequal_hosts_are_named_as_the_cause_and_a_copy_without_room_is_refused(workers):
    words = workers(3, on_unequal_hosts)[0]
    assert "the hosts have 2 and 1 processes" in words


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


def with_modules_in_one_group(world, shape):
    on_hosts_of(2)
    mesh = mesh_of(*shape)
    ends = []
    for settings in (None, EXACT):
        torch.manual_seed(0)
        model = nn.Sequential(nn.Linear(8, 16), nn.Linear(16, 16), nn.Linear(16, 4))
        fully_shard([model[1], model[2]], mesh=mesh, reshard_after_forward=False)  # as Accelerate does with a norm and a head
        fully_shard(model, mesh=mesh)
        assert len(fsdp_groups_of(model)) == 2
        optimizer = torch.optim.SGD(model.parameters(), 0.1)
        handle = settings and disttrain.attach(model, optimizer, **settings)
        for step in range(3):
            optimizer.zero_grad()
            model(torch.full((2, 8), 0.1 * (world.rank + step))).square().mean().backward()
            optimizer.step()
        ends.append([each.full_tensor() for each in model.parameters()])
        if handle:
            handle.finish()
    torch.testing.assert_close(*ends)


@pytest.mark.parametrize("shape", [(4,), (2, 2)], ids=["full", "hybrid"])
def test_modules_that_were_sharded_as_a_list_count_once(workers, shape):
    workers(4, with_modules_in_one_group, shape)
