"""Every collective of a program is counted as the kernel counts it, for the process and for its host."""

import pytest
import torch
import torch.distributed as dist
from torch.distributed import _functional_collectives as functional, all_reduce

from disttrain.routes.program_traffic import ProgramTraffic
from disttrain.worlds import TorchWorld
from disttrain.worlds.traffic import Traffic
from tests.sockets import bytes_leaving_the_host, bytes_sent

ENTRIES = 400_000


def exchange_with_the_other_host(x):
    peer = (dist.get_rank() + 2) % 4
    for work in dist.batch_isend_irecv([dist.P2POp(dist.isend, x, peer), dist.P2POp(dist.irecv, x.clone(), peer)]):
        work.wait()


def unequal_all_to_all(x):
    """Each process sends half of its entries to its peer in the other host, and keeps the rest."""
    splits = [ENTRIES // 2 * (rank % 2 == dist.get_rank() % 2) for rank in range(4)]
    dist.all_to_all_single(x.clone(), x, splits, splits)


def four_like(x, root=None):
    return [x.clone() for _ in range(4)] if root in (None, dist.get_rank()) else None


def collectives(across):
    return {
        "all_reduce": all_reduce,
        "without waiting": lambda x: dist.all_reduce(x, async_op=True).wait(),
        "functional": lambda x: functional.all_reduce(x, "sum", dist.group.WORLD) + 1,
        "in a group across hosts": lambda x: dist.all_reduce(x, group=across),
        "all_gather": lambda x: dist.all_gather(four_like(x), x),
        "all_gather_into_tensor": lambda x: dist.all_gather_into_tensor(x.repeat(4), x),
        "reduce_scatter": lambda x: dist.reduce_scatter(x, four_like(x)),
        "reduce_scatter_tensor": lambda x: dist.reduce_scatter_tensor(x, x.repeat(4)),
        "broadcast": lambda x: dist.broadcast(x, 0),
        "broadcast from another": lambda x: dist.broadcast(x, 3),
        "gather": lambda x: dist.gather(x, four_like(x, 1), 1),
        "scatter": lambda x: dist.scatter(x, four_like(x, 2), 2),
        "reduce": lambda x: dist.reduce(x, 1),
        "all_to_all_single": lambda x: dist.all_to_all_single(x.clone(), x),
        "with splits": unequal_all_to_all,
        "send": exchange_with_the_other_host,
    }


def counter_for_hosts_of_two():
    first = dist.get_rank() // 2 * 2
    return ProgramTraffic(Traffic(spans_hosts=True), frozenset([first, first + 1]))


def counted_and_sent(world):
    across, _ = dist.new_subgroups_by_enumeration([[0, 2], [1, 3]])
    counted, sent = {}, {}
    for name, collective in collectives(across).items():
        program = counter_for_hosts_of_two()
        leaving, own = bytes_leaving_the_host(2), bytes_sent()
        with program.counting():
            collective(torch.ones(ENTRIES))
        dist.barrier()
        sent[name, "process"] = bytes_sent() - own
        sent[name, "host"] = bytes_leaving_the_host(2) - leaving
        counted |= {(name, "process"): program.traffic.wire_bytes, (name, "host"): program.traffic.host_bytes}
    return counted, sent


def test_each_collective_is_counted_as_the_kernel_counts_it(workers):
    for counted, sent in workers(4, counted_and_sent):
        assert counted == pytest.approx(sent, rel=0.02, abs=30_000)


def what_is_left_out(world):
    inside, _ = dist.new_subgroups(2)
    program = counter_for_hosts_of_two()
    with program.counting():
        dist.all_reduce(torch.ones(100), group=inside)
        TorchWorld().mean(torch.ones(1, 100))
    dist.all_reduce(torch.ones(100))
    return program.traffic.collectives


def test_a_hosts_own_collectives_a_worlds_and_later_ones_are_left_out(workers):
    assert workers(4, what_is_left_out) == [0] * 4


def with_a_mistake(world):
    with counter_for_hosts_of_two().counting(), pytest.raises(RuntimeError) as error:
        dist.all_to_all_single(torch.ones(8), torch.ones(8), [1, 1, 1, 1], [1, 1, 1, 1, 4])
    return str(error.value)


def test_torchs_own_message_for_a_wrong_call_stays(workers):
    assert all("plit" in message for message in workers(4, with_a_mistake))
