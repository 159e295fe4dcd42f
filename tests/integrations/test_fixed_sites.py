"""``attach`` without ``join`` on sharded models: the processes of each mesh are one worker."""

import io

import pytest
import torch

import disttrain
from disttrain.core.dtensors import gathered
from disttrain.core.errors import UserError
from tests.driver.loops import logged
from tests.integrations.fixed_sites import ROUNDS, STEPS, TWO_BY_TWO, UNEQUAL, Loop, sharded, site_and_mesh, weights_of
from tests.integrations.sharded_site import AUTO, ISOTROPIC
from tests.integrations.sites import network
from tests.optim.sharded_modules import Odd, give_gradients, mesh_of

slow = pytest.mark.slow


def history(world, sites, optimizer, settings, lengths):
    loop = Loop(sites, optimizer, settings)
    own = loop.train(range(5))
    with loop.exchange.exported():
        common = weights_of(loop.model)
    result = loop.result(range(5, lengths[loop.site]))
    assert loop.exchange.part == (world.rank, world.size)
    return torch.stack([own, common, result]), loop.exchange.traffic.wire_bytes


@pytest.mark.parametrize(
    ("sites", "optimizer", "settings", "lengths"),
    [
        (TWO_BY_TWO, "muon", ISOTROPIC, (STEPS, STEPS)),
        pytest.param(UNEQUAL, "adamw", {"strategy": "diloco", "period": 4}, (STEPS, STEPS), marks=slow),
        pytest.param(UNEQUAL, "cosmos", {"strategy": "co2", "period": 4}, (STEPS, STEPS), marks=slow),
        pytest.param(UNEQUAL, "sgd", AUTO, (STEPS, STEPS), marks=slow),
        pytest.param(UNEQUAL, "sgd", ROUNDS | {"compressor": {"name": "rand_k"}}, (STEPS, STEPS), marks=slow),
        pytest.param(TWO_BY_TWO, "adamw", ROUNDS | {"pace": [2, 1]}, (STEPS, STEPS), marks=slow, id="a slower site"),
        pytest.param(TWO_BY_TWO, "sgd", ISOTROPIC, (STEPS, 7), marks=slow, id="an early end"),
    ],
)
def test_sharded_sites_compute_and_send_what_whole_workers_do(workers, sites, optimizer, settings, lengths):
    whole = workers(2, history, None, optimizer, settings, lengths)
    everybody = workers(sites[-1][-1] + 1, history, sites, optimizer, settings, lengths)
    assert not torch.allclose(whole[0][0][0], whole[1][0][0]), "the sites have their own gradients"
    for ranks, (expected, sent) in zip(sites, whole, strict=True):
        assert everybody[ranks[0]][1] == pytest.approx(sent, rel=0.03, abs=500)
        for rank in ranks:
            torch.testing.assert_close(everybody[rank][0], expected)
    assert all(torch.equal(weights[-1], everybody[0][0][-1]) for weights, _ in everybody)


def saved_and_resumed(world, optimizer, settings):
    straight, first = (Loop(UNEQUAL, optimizer, settings) for _ in range(2))
    again = Loop(UNEQUAL, optimizer, settings, seed=1 + first.site)
    first.train(range(10))
    torch.save(state := first.exchange.state_dict(), file := io.BytesIO())
    assert state["worker"] == [world.rank, 3], "so no process loads the state of another site's"
    again.exchange.load_state_dict(torch.load(io.BytesIO(file.getvalue()), weights_only=True))
    return [straight.result(range(STEPS)), first.result(range(10, STEPS)), again.result(range(10, STEPS))]


@slow
@pytest.mark.parametrize(("optimizer", "settings"), [("cosmos", AUTO), ("adamw", ISOTROPIC)])
def test_resumed_equals_uninterrupted(workers, optimizer, settings):
    results = [each for own in workers(3, saved_and_resumed, optimizer, settings) for each in own]
    assert all(torch.equal(each, results[0]) for each in results)


def with_real_passes(world, sites, settings):
    torch.manual_seed(0)
    model = sharded(network(norm=True), site_and_mesh(sites)[1])
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)
    exchange = settings and disttrain.attach(model, optimizer, steps=60, **settings)
    torch.manual_seed(1 + world.rank)
    losses = []
    for _ in range(60):
        if not exchange or exchange.trains():
            losses.append(loss := (model(torch.randn(8, 16)) - 1).square().mean())
            loss.backward()
        optimizer.step()
        optimizer.zero_grad()
    if exchange:
        exchange.finish()
    assert losses[-1] < losses[0] / 2
    return weights_of(model), model[1].running_mean


@slow
def test_auto_measures_for_itself_and_ends_with_one_model(workers):
    everybody = workers(4, with_real_passes, TWO_BY_TWO, {"strategy": "auto", "buffers": "average"})
    torch.testing.assert_close(everybody, everybody[:1] * 4, rtol=0, atol=0)


@slow
@pytest.mark.parametrize(("size", "strategy"), [(2, "ddp"), (1, "auto")])
def test_one_mesh_of_all_processes_is_plain_fsdp(workers, size, strategy):
    bare, attached = (workers(size, with_real_passes, [list(range(size))], each) for each in (None, {"strategy": strategy}))
    torch.testing.assert_close(attached, bare[:1] * size, rtol=0, atol=0)


def with_loaded_weights(world):
    loop = Loop(UNEQUAL, seed=world.rank // 2)
    loop.load(1.0)
    moved = loop.train(range(STEPS))
    loop.load(2.0)
    return moved, loop.result([])


@slow
def test_weights_may_be_loaded_before_the_first_step_and_after_the_last(workers):
    for moved, result in workers(3, with_loaded_weights):
        assert 0 < (moved - 1).abs().max() < 0.5
        assert (result == 2).all()


def with_writes_in_place(world):
    def written(value_of):
        loop = Loop(UNEQUAL)
        own = loop.train(range(7))
        with loop.exchange.exported():
            common, kept = weights_of(loop.model), loop.model.state_dict()
        assert torch.equal(torch.cat([gathered(kept[name]).flatten() for name, _ in loop.model.named_parameters()]), common)
        assert torch.equal(weights_of(loop.model), own)
        with loop.exchange.exported():
            loop.model.state_dict()["qkv.weight"].fill_(3.0)
        assert (gathered(loop.model.qkv.weight) == 3).all()
        assert (weights_of(loop.model) == own).sum() == len(own) - loop.model.qkv.weight.numel()
        loop.train(range(7, 10))
        for each in loop.model.state_dict().values():
            each.fill_(value_of(loop.site))
        return loop.result([])

    with logged() as said:
        return written(lambda site: 2.0), written(float), said


def test_writes_in_place_stay_and_are_the_result_if_all_sites_make_the_same(workers):
    everybody = workers(3, with_writes_in_place)
    for alike, unlike, _ in everybody:
        assert (alike == 2).all()
        assert torch.equal(unlike, everybody[0][1])
    assert sum("not alike in all workers" in line for line in everybody[0][2]) == 1


def with_two_optimizers(world, sites):
    site, mesh = site_and_mesh(sites)
    torch.manual_seed(0)
    model = sharded(Odd(), mesh)
    first, *others = model.parameters()
    optimizers = [torch.optim.SGD([first], 0.1), torch.optim.AdamW(others, 0.01)]
    exchange = disttrain.attach(model, optimizers, "diloco", period=4, pace="equal")
    for step in range(10):
        give_gradients(model, 100 * site + step)
        for optimizer in optimizers:
            optimizer.step()
        exchange.load_state_dict(exchange.state_dict())
    return weights_of(exchange.finish())


@slow
def test_sharded_sites_may_have_several_optimizers(workers):
    torch.testing.assert_close(workers(3, with_two_optimizers, UNEQUAL), workers(2, with_two_optimizers, None)[:1] * 3)


def refusals(world):
    site = world.rank // 2

    def attach(mesh, *settings, **more):
        model = sharded(Odd(), mesh)
        disttrain.attach(model, torch.optim.SGD(model.parameters()), *settings, **more)

    def in_the_middle(act, steps):
        loop = Loop(TWO_BY_TWO)
        loop.train(range(2))
        act(loop)
        loop.result(steps)

    def resumed_in_one_site():
        earlier, loop = Loop(TWO_BY_TWO), Loop(TWO_BY_TWO)
        earlier.train(range(2))
        state = earlier.exchange.state_dict()
        if site:
            loop.exchange.load_state_dict(state)
        loop.train([2])

    mistakes = {
        "differ in the first weights.*set one seed": lambda: Loop(TWO_BY_TWO, seed=site).train([0]),
        "differ in the first weights": lambda: Loop(TWO_BY_TWO, seed=site).result([]),
        "differ in the steps made": resumed_in_one_site,
        "auto needs a model on each host: shard inside each host.*join=LINE": lambda: attach(mesh_of(4), "auto"),
        "warmup_steps=2 needs whole models": lambda: attach(mesh_of(2, 2)["b"], "diloco", warmup_steps=2),
        "differ in strategy.period": lambda: attach(mesh_of(2, 2)["b"], "diloco", period=2 + site),
        "loaded in the middle": lambda: in_the_middle(lambda loop: loop.load(0.0), [2]),
        "loaded after the last step": lambda: in_the_middle(lambda loop: loop.load(float(site)), []),
    }
    for words, mistake in mistakes.items():
        with pytest.raises(UserError, match=words):
            mistake()
    return len(mistakes)


@slow
def test_all_processes_refuse_what_cannot_work(workers):
    assert workers(4, refusals) == [8] * 4


def beside_a_whole_model(world):
    mesh = site_and_mesh(UNEQUAL)[1]
    model = sharded(Odd(), mesh if world.rank < 2 else None)
    with pytest.raises((UserError, RuntimeError)) as error:  # the whole one loses its peers
        disttrain.attach(model, torch.optim.SGD(model.parameters()), "auto")
    return str(error.value)


@slow
def test_a_whole_model_beside_sharded_ones_is_refused(workers):
    assert "process 2 has a whole model" in workers(3, beside_a_whole_model)[0]
