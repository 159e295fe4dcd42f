"""Workers count by their work: in every kind of exchange, as rows, as processes, and in an elastic run."""

from concurrent.futures import ThreadPoolExecutor

import pytest
import torch
from hypothesis import given, settings, strategies as st

from disttrain.compression import EF14, EF21, BlockTopK, Cast, Identity, Int8, NoFeedback, PowerSGD, ScaledSign
from disttrain.compression.means.compressed_mean import CompressedMean, CompressedMeanConfig
from disttrain.core.parameters import Layout, ParameterSlice
from disttrain.elastic_runs.worlds.elastic_world import ElasticWorld
from disttrain.hub.protocol.run_state import new_spec
from disttrain.strategies import OneByteConfig
from disttrain.worlds import StackedWorld
from disttrain.worlds.host_world import HostWorld
from disttrain.worlds.messages import Floats, Header, Message
from tests.hub.store.memory import MemoryObjects, MemoryStore

LAYOUT = Layout((ParameterSlice("a", (12, 9), 0), ParameterSlice("b", (7,), 108), ParameterSlice("c", (7,), 115)), 122)
RIDING = [(ScaledSign(block=16), "gather"), (Int8(), "gather"), (BlockTopK(ratio=0.1, block=20), "gather"), (Cast(), "gather")]
SCALED = [(ScaledSign(block=16), "two_phase"), (PowerSGD(rank=2), "auto"), (Identity(), "all_reduce")]
CHANGING = torch.tensor([[8, 24, 1], [3, 3, 3], [0, 5, 20], [7, 1, 0], [2, 9, 4]], dtype=torch.float64)


def vectors(*shape, dtype=torch.float64):
    return torch.randn(*shape, LAYOUT.d, dtype=dtype, generator=torch.Generator().manual_seed(0))


def slow_mean(rows, work):
    return sum(float(own) * row for own, row in zip(work, rows, strict=True)) / float(sum(work))


def begun(world, compressor, reducer, feedback=None, dtype=torch.float64):
    mean = CompressedMean(CompressedMeanConfig(compressor=compressor, reducer=reducer, feedback=feedback or EF14()))
    mean.begin(LAYOUT, world, dtype, torch.device("cpu"), seed=0, may_drop=world.elastic)
    return mean


def plain(lane, x, work):
    return lane.exchange_update(Message(x, Floats(), Header(work=work)))


def exchange(mean, lane, x, work):
    """Returns the mean ``[d]`` of one exchange; ``mean`` is None for one without compression."""
    if mean is None:
        return plain(lane, x, work).rows[0]
    whole = torch.zeros_like(x[:1])
    mean.exchange_update(lane, LAYOUT.params, [param.flat(x) for param in LAYOUT.params], Header(work=work), into=whole)
    mean.advance()
    return whole[0]


@settings(max_examples=30)
@given(st.lists(st.integers(0, 10**9), min_size=1, max_size=6).filter(any))
def test_a_plain_mean_counts_by_work(work):
    x = vectors(len(work))
    mean, _, attendance = plain(StackedWorld(len(work)), x, torch.tensor(work))
    torch.testing.assert_close(mean[0], slow_mean(x, work))
    assert attendance.weights.shares == [each / sum(work) for each in work]
    assert attendance.weights.effective_number == pytest.approx(1 / sum(each**2 for each in attendance.weights.shares))


@pytest.mark.parametrize("work", [None, torch.full((7,), 0.1), torch.zeros(7)])
def test_equal_workers_are_as_many_as_they_are(work):
    assert plain(StackedWorld(7), vectors(7), work).attendance.weights.effective_number == 7


@pytest.mark.parametrize("bad", [-1.0, float("nan"), float("inf")])
def test_impossible_work_is_refused(bad):
    with pytest.raises(ValueError, match="finite and not negative"):
        plain(StackedWorld(2), vectors(2), torch.tensor([1.0, bad]))


def test_a_group_counts_by_the_work_of_its_members():
    world, x = StackedWorld(6), vectors(3)
    weights = world.weigh(torch.tensor([1, 2, 0, 4, 5, 9]), group_size=2)
    groups = HostWorld(world, 2)
    mean = groups.mean(weights.scaled(x, groups.positions))
    torch.testing.assert_close(mean[0], slow_mean(x, [3, 4, 14]))
    assert weights.shares == [3 / 21, 4 / 21, 14 / 21]


@pytest.mark.parametrize(("compressor", "reducer"), RIDING + SCALED, ids=str)
def test_equal_work_and_no_work_give_the_bits_of_the_plain_mean(compressor, reducer):
    found = []
    for work in (None, torch.full((3,), 48), torch.zeros(3)):
        mean = begun(StackedWorld(3), compressor, reducer, dtype=torch.float32)
        found.append(torch.stack([exchange(mean, mean.world, x, work) for x in vectors(3, 3, dtype=torch.float32)]))
    assert torch.equal(found[0], found[1])
    assert torch.equal(found[0], found[2])


@pytest.mark.parametrize(("compressor", "reducer"), RIDING, ids=str)
def test_gathered_payloads_follow_a_slow_reference_while_weights_change(compressor, reducer):
    mean, errors = begun(StackedWorld(3), compressor, reducer, EF14(decay=0.9)), torch.zeros(3, LAYOUT.d, dtype=torch.float64)
    for x, work in zip(vectors(5, 3), CHANGING, strict=True):
        errors *= 0.9
        sent = torch.zeros_like(x)
        for row in work.nonzero().flatten():  # the error of an idle worker waits
            errors[row] += x[row]
            for param in LAYOUT.params:
                param.flat(sent)[row] = compressor.decode(compressor.encode(param.flat(errors)[row]), param.numel)
        errors -= sent
        torch.testing.assert_close(exchange(mean, mean.world, x, work), slow_mean(sent, work))
        torch.testing.assert_close(mean.local["error"], errors)


@pytest.mark.parametrize(("compressor", "reducer"), SCALED, ids=str)
def test_scaled_vectors_lose_nothing_while_weights_change(compressor, reducer):
    mean, owed = begun(StackedWorld(3), compressor, reducer), 0
    for x, work in zip(vectors(5, 3), CHANGING, strict=True):
        owed = owed + slow_mean(x, work) - exchange(mean, mean.world, x, work)
    errors = mean.local["error"].mean(0)
    for param in LAYOUT.params if reducer == "two_phase" else ():
        param.flat(errors).add_(mean.memory.of(param)["server_error"].flatten()[: param.numel])
    torch.testing.assert_close(errors, owed)


def test_estimates_find_the_new_mean_after_weights_have_changed():
    mean, x = begun(StackedWorld(3), Int8(), "gather", EF21()), vectors(3)
    for work in CHANGING:
        found = [exchange(mean, mean.world, x, work) for _ in range(4)]
        torch.testing.assert_close(found[-1], slow_mean(x, work), rtol=0, atol=1e-6)


def test_work_adds_eight_bytes_to_a_gather_and_no_message():
    worlds = StackedWorld(2), StackedWorld(2)
    for world, work in zip(worlds, (None, torch.tensor([1, 3])), strict=True):
        exchange(begun(world, ScaledSign(), "gather", NoFeedback()), world, vectors(2), work)
    plain, weighted = (world.traffic for world in worlds)
    assert (weighted.wire_bytes, weighted.collectives) == (plain.wire_bytes + 8, plain.collectives)


def all_exchanges(world, kinds):
    """The means of all rounds of CHANGING, for each kind of exchange, in jobs of a lane."""
    lane, found = world.lane("deltas"), []
    for kind in kinds:
        mean = kind and begun(world, *kind, dtype=torch.float32)
        rounds = zip(vectors(5, 3, dtype=torch.float32)[:, world.ids], CHANGING[:, world.ids], strict=True)
        found.append(torch.stack([lane.start(exchange, mean, lane, x, work).take() for x, work in rounds]))
    return found


@pytest.mark.slow
def test_processes_get_what_rows_get(workers):
    kinds = [None, *RIDING, *SCALED]
    simulated = all_exchanges(StackedWorld(3), kinds)
    for real in workers(3, all_exchanges, kinds):
        for kind, ours, theirs in zip(kinds, real, simulated, strict=True):
            exact = {"rtol": 0, "atol": 0} if kind in RIDING else {"rtol": 0, "atol": 1e-4}  # gloo adds in its own order
            torch.testing.assert_close(ours, theirs, **exact)


def in_an_elastic_run(function):
    store = MemoryObjects()
    MemoryStore(store).create("run", new_spec(3).encode())
    worlds = [ElasticWorld.enter(MemoryStore(store), 30, worker) for worker in range(3)]
    try:
        with ThreadPoolExecutor(3) as threads:
            return list(threads.map(function, worlds)), worlds[0].log.last.number
    finally:
        for world in worlds:
            world.log.run_state.close()


def test_an_elastic_run_gets_what_rows_get_with_one_record_for_each_round():
    kinds = [None, RIDING[0]]
    plain, signs = all_exchanges(StackedWorld(3), kinds)
    results, records = in_an_elastic_run(lambda world: all_exchanges(world, kinds))
    assert records == len(kinds) * len(CHANGING)
    for result in results:
        assert torch.equal(result[0], results[0][0])
        torch.testing.assert_close(result[0], plain)
        assert torch.equal(result[1], signs)


def test_low_rank_factors_count_by_work_in_an_elastic_run():
    def first_mean(world):
        lane, own = world.lane("deltas"), world.ids
        return lane.start(exchange, begun(world, PowerSGD(rank=2), "auto"), lane, vectors(3)[own], CHANGING[2, own]).take()

    for result in in_an_elastic_run(first_mean)[0]:
        torch.testing.assert_close(result, first_mean(StackedWorld(3)))


def test_the_slopes_of_one_byte_count_by_work():
    strategy, slopes = OneByteConfig(distance=0.5).build(), torch.tensor([2.0, -4.0, torch.nan])
    strategy.begin(torch.zeros(3, LAYOUT.d), LAYOUT, StackedWorld(3))
    strategy.work = torch.tensor([24.0, 8.0, 0.0], dtype=torch.float64)
    strategy.probe(iter([slopes, torch.zeros(3)]).__next__)
    assert strategy.before_step()
    assert strategy.slope == 0.75 * 2 - 0.25 * 4
