"""A site under torch's ``fully_shard`` sends and computes what a site of one process would, bit for bit."""

import io
import os

import pytest
import torch
from torch import nn

import disttrain
from disttrain.core.dtensors import is_sharded
from disttrain.core.errors import UserError
from disttrain.worlds.packing import unpack
from disttrain.worlds.shard_group import ShardGroup
from tests.integrations.sharded_site import AUTO, ISOTROPIC, STEPS, LoneSite, a_line, model_in
from tests.optim.sharded_modules import give_gradients, mesh_of

slow = pytest.mark.slow
UNUSED = {"find_unused_parameters": True}


def history(world, folder, optimizer, settings, dtype=torch.float32):
    site = LoneSite(world, folder, optimizer, settings, dtype=dtype)
    weights = [site.train_to(11)]
    with site.exchange.exported():
        weights.append(site.weights)
    weights += [site.weights, site.train_to(STEPS)]
    site.optimizer.step()  # one too many
    site.exchange.finish()
    return torch.stack([*weights, site.weights]), site.sent, site.exchange.attached.strategy.description


@pytest.fixture
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    return tmp_path


@pytest.mark.parametrize(
    ("size", "settings", "dtype"),
    [
        (3, ISOTROPIC, torch.float32),
        (2, {"strategy": "co2", "period": 4, "warmup_rounds": 1}, torch.float32),
        pytest.param(
            3, {"strategy": "co2", "period": 4, "clip": 0.01, "compressor": {"name": "int8"}}, torch.float32, marks=slow
        ),
        (3, {"strategy": "compressed", "feedback": {"name": "econtrol"}, "warmup_steps": 2} | UNUSED, torch.float32),
        (2, {"strategy": "gossip"}, torch.float32),
        pytest.param(2, {"strategy": "dpsgd", "period": 4}, torch.float32, marks=slow),
        pytest.param(2, {"strategy": "compressed", "feedback": {"name": "ef21"}} | UNUSED, torch.bfloat16, marks=slow),
        pytest.param(3, {"strategy": "local_sgd", "period": 4, "feedback": {"name": "ef21"}}, torch.float32, marks=slow),
        pytest.param(2, AUTO, torch.float32, marks=slow),
        pytest.param(1, AUTO, torch.float32, marks=slow),
        pytest.param(2, ISOTROPIC, torch.bfloat16, marks=slow),
        pytest.param(2, {"strategy": "thin_link", "period": 4, "delay": 0}, torch.float32, marks=slow),
        pytest.param(2, ISOTROPIC | {"compressor": {"name": "rand_k"}, "isotropic": False}, torch.float32, marks=slow),
        pytest.param(3, ISOTROPIC | {"compressor": {"name": "identity"}}, torch.float32, marks=slow),
        pytest.param(3, {"strategy": "streaming_diloco", "period": 4}, torch.float32, marks=slow),
        pytest.param(2, {"strategy": "overlap_local_sgd", "period": 4}, torch.float32, marks=slow),
    ],
)
def test_payloads_and_weights_do_not_depend_on_the_sharding(workers, folder, size, settings, dtype):
    expected, payloads, description = history(None, folder, "sgd", settings, dtype)
    everybody = workers(size, history, folder, "sgd", settings, dtype)
    assert len(payloads) > 3
    has_no_anchor = settings["strategy"] in ("compressed", "dpsgd", "gossip")
    assert torch.equal(expected[0], expected[1]) == has_no_anchor
    assert everybody[0][1:] == (payloads, description)
    assert all(torch.equal(weights, expected) for weights, *_ in everybody)


@pytest.mark.parametrize("size", [pytest.param(1, marks=slow), 3])
def test_momenta_are_pulled_where_they_are_kept(workers, folder, size):
    expected = history(None, folder, "muon", ISOTROPIC)[0]
    assert (history(None, folder, "muon", ISOTROPIC | {"momentum_pull": 0})[0] - expected).abs().max() > 1e-3
    torch.testing.assert_close(workers(size, history, folder, "muon", ISOTROPIC)[0][0], expected)


@pytest.mark.parametrize("optimizer", ["adamw", pytest.param("cosmos", marks=slow)])
def test_steps_are_refined_as_those_of_a_whole_model(workers, folder, optimizer):
    settings = {"strategy": "thin_link", "period": 8, "fragments": 4, "refines_steps": True}
    expected = history(None, folder, optimizer, settings)[0]
    assert (history(None, folder, optimizer, settings | {"refines_steps": False})[0] - expected).abs().max() > 1e-3
    torch.testing.assert_close(workers(3, history, folder, optimizer, settings)[0][0], expected)


def saved_and_resumed(world, folder, optimizer):
    straight, first, again = (LoneSite(world, folder, optimizer, AUTO) for _ in range(3))
    first.train_to(10)
    torch.save(state := first.exchange.state_dict(), file := io.BytesIO())
    with pytest.raises(ValueError, match="the state is of worker 0 of 3"):
        again.exchange.load_state_dict(state | {"worker": [0, 3]})
    with pytest.raises(ValueError, match="the state is of a whole model"):
        again.exchange.load_state_dict(state | {"optimizer": {"state": {}}})
    again.scheduler.load_state_dict(first.scheduler.state_dict())
    again.exchange.load_state_dict(torch.load(io.BytesIO(file.getvalue()), weights_only=True))
    assert again.exchange.step == again.scheduler.last_epoch == 10
    return [each.train_to(STEPS) for each in (straight, first, again)], state["strategy"]["anchor"].numel()


@pytest.mark.parametrize("optimizer", ["cosmos", pytest.param("adamw", marks=slow)])
def test_each_process_saves_its_part_and_resumed_equals_uninterrupted(workers, folder, optimizer):
    (weights, entries), (_, others) = workers(2, saved_and_resumed, folder, optimizer)
    assert all(torch.equal(each, weights[0]) for each in weights)
    assert max(entries, others) < 0.75 * len(weights[0]), "the rest is alignment"


def ended_early(world, folder):
    site = LoneSite(world, folder, "sgd", ISOTROPIC)
    site.train_to(10)
    site.exchange.finish()
    return site.weights


@slow
def test_a_site_that_ends_early_has_the_same_result(workers, folder):
    assert torch.equal(workers(2, ended_early, folder)[1], ended_early(None, folder))


def with_an_average_and_loaded_weights(world, folder):
    from torch.distributed.fsdp import fully_shard

    average = torch.optim.swa_utils.AveragedModel(model_in(None))
    fully_shard(average.module, mesh=mesh_of(2))
    site = LoneSite(world, folder, "sgd", ISOTROPIC)
    site.train_to(STEPS)
    site.model.load_state_dict({name: torch.zeros_like(each) for name, each in site.model.state_dict().items()})
    with site.exchange.exported():
        assert not site.weights.any()
    site.exchange.finish()
    return site.weights


@slow
def test_weights_that_are_loaded_at_the_end_stay(workers, folder):
    assert not workers(2, with_an_average_and_loaded_weights, folder)[0].any()


def through_a_snapshot_after_an_evaluation(world, folder):
    from torch.distributed.fsdp import fully_shard

    os.chdir(folder)
    model = fully_shard(nn.Sequential(nn.Linear(4, 4), nn.BatchNorm1d(4)), mesh=mesh_of(2))
    exchange = disttrain.attach(model, torch.optim.SGD(model.parameters()), "auto", steps=99, join=a_line(folder))
    with torch.no_grad():
        model(torch.full((2, 4), float(world.rank)))
    elastic = exchange.training.account.elastic
    snapshot = elastic._packed_state()
    if elastic.member is not None:
        elastic.member.load_snapshot = lambda: dict(unpack(snapshot), bytes=len(snapshot))
    elastic._load()
    return is_sharded(model[0].weight), model[1].running_mean.tolist()


@slow
def test_a_snapshot_leaves_all_processes_with_shards_and_the_same_buffers(workers, folder):
    first, second = workers(2, through_a_snapshot_after_an_evaluation, folder)
    assert first == second


def after_a_failure(world):
    site = ShardGroup()
    with pytest.raises(ZeroDivisionError):
        site.from_leader(lambda: 1 / 0)
    with pytest.raises(RuntimeError) as refused:
        site.from_leader(int)
    return str(refused.value)


def test_a_process_that_has_failed_does_not_wait_for_the_others_again(workers):
    assert "out of step: start it again" in workers(1, after_a_failure)[0]


def refusals(world, folder):
    from torch.distributed.fsdp import fully_shard

    def attach(model, *settings, of=None, **more):
        disttrain.attach(model, torch.optim.SGD((of or model).parameters()), *settings, steps=99, join=a_line(folder), **more)

    def in_the_middle(act):
        site = LoneSite(world, folder, "sgd", ISOTROPIC)
        site.train_to(2)
        act(site.model)
        give_gradients(site.model, 2)
        site.optimizer.step()

    os.chdir(folder)
    partly = nn.Sequential(fully_shard(nn.Linear(4, 4), mesh=mesh_of(2)), nn.Linear(4, 4))
    mistakes = {
        "power_sgd needs whole models": lambda: attach(model_in(world), "diloco", compressor={"name": "power_sgd"}),
        "build it after fully_shard": lambda: attach(model_in(world), "auto", of=model_in(None)),
        "cannot use a GradScaler": lambda: attach(model_in(world), "auto", scaler=torch.amp.GradScaler("cpu")),
        "1.weight is trained and not sharded": lambda: attach(partly, "auto"),
        "not sharded over all 2 processes": lambda: attach(model_in(world, mesh=mesh_of(2, 1)), "auto"),
        "less than a round": lambda: attach(model_in(world), "thin_link", period=100),
        "loaded in the middle": lambda: in_the_middle(lambda model: model.load_state_dict(model.state_dict())),
        "cannot train more parameters": lambda: in_the_middle(lambda model: model.requires_grad_()),
    }
    for words, mistake in mistakes.items():
        with pytest.raises(UserError, match=words):
            mistake()
    return len(mistakes)


@slow
def test_all_processes_refuse_what_cannot_work(workers, folder):
    assert workers(2, refusals, folder) == [8, 8]
