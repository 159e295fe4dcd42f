"""Real sites with their own code end with the weights of their simulation, and so does an owner who has none of it."""

import json
import math
from functools import partial

import pytest
import torch
from safetensors.torch import save_file
from torch import nn

from disttrain.recording.report.page import site_table
from disttrain.recording.report.reading import read_run
from tests.device import DEVICE
from tests.training.federated.consortium.algorithms import BUILT_IN, SETTINGS
from tests.training.federated.consortium.study import COMPRESSED, CRASHED, NAMES, answering, command, crash_at, ended, finish
from tests.training.federated.federating.sites import Net, loss_with_a_metric, per_token, train
from tests.waiting import wait_until

slow = pytest.mark.slow
FP32 = "training.precision=fp32"
ADAMW = "federated.optimizer={name: adamw, lr: 0.01}"


def test_a_cnn_with_batch_norm_and_adamw_ends_as_one_model_everywhere(sites):
    """The sites have drawn different first weights, and the first one by name has those of the simulation."""
    owner = sites.own(ADAMW, *COMPRESSED)
    for name in NAMES:
        sites.line_of(name)
    assert "Invited, and not yet there: east, north, south." in ended(sites.start("owner", "status", sites.owner.text()))
    programs = [sites.site(name, net=partial(Net, seed=seed), loss=loss_with_a_metric) for seed, name in enumerate(NAMES)]
    told, said, *_ = finish(owner, *programs)
    sites.simulate(loss=loss_with_a_metric)
    sites.assert_one_model(*NAMES)
    result = sites.weights("owner")
    Net().load_state_dict(result)
    assert result["blocks.0.1.running_var"].ne(1).all()
    for name in NAMES:
        assert all(torch.equal(each, sites.weights(name, "returned")[key]) for key, each in result.items())
    assert "each site brings its own" in told
    assert "by adamw at 0.01" in said
    for key in ("validation_loss", "bytes_up", "gradient_evaluations"):
        assert sites.summary("owner")[key] == sites.summary("simulation")[key]
    margins = [
        [each["metrics"] for each in sites.summary(place)["site_validation"].values()] for place in ("owner", "simulation")
    ]
    assert margins[0] == margins[1] != [{}] * 3
    assert [row[0] for row in site_table(read_run(sites.folder / "owner/runs/study"))[1:]] == list(NAMES)
    assert "is the run of a script" in ended(sites.start("owner", "evaluate", "runs/study"), 2)


@slow
@pytest.mark.parametrize("name", BUILT_IN)
def test_every_algorithm_gives_the_simulations_weights(sites, name):
    settings = f"federated.algorithm.name={name}", "federated.cohort=2", "federated.min_sites=2", "federated.personal=[head.bias]"
    finish(sites.own(*settings, *SETTINGS.get(name, [])), *map(sites.site, reversed(NAMES)))
    sites.simulate()
    sites.assert_one_model(*NAMES)
    for number, site in enumerate(NAMES):
        torch.testing.assert_close(sites.weights(site), sites.weights("simulation", f"model_of_site_{number}"), atol=0, rtol=0)
    assert sites.summary("owner")["validation_loss"] == sites.summary("simulation")["validation_loss"]


def several(sites, name, *overrides, **arguments):
    return sites.processes(name, partial(train, sites.line_of(name), name, overrides, **arguments))


WITHOUT_BATCH_EFFECTS = partial(Net, has_norm=False, dropout=0.0)


@pytest.mark.parametrize(
    ("name", "sharding"),
    [
        ("fedamd", "fsdp"),
        pytest.param("fedavg", "fsdp", marks=slow),
        pytest.param("fedpage", "fsdp", marks=slow),
        *(pytest.param(name, "none", marks=() if name == "scaffold" else slow) for name in BUILT_IN),
    ],
)
def test_a_site_of_two_processes_equals_a_site_of_one(sites, name, sharding):
    """One process has a sample less than the other, and some passes have none that counts."""
    owner = sites.own(f"federated.algorithm.name={name}", "federated.batch_size=5", "federated.personal=[head.bias]", FP32)
    code = {"net": WITHOUT_BATCH_EFFECTS, "loss": per_token}
    own = f"training.sharding={sharding}", "federated.micro_batch_size=1", f"launch.device={DEVICE.type}", FP32
    both = several(sites, "east", *own, **code)
    said, *_ = finish(*both, owner, *(sites.site(site, FP32, **code) for site in NAMES[1:]))
    assert f"2 processes under {'DDP' if sharding == 'none' else 'FSDP'}" in said
    sites.simulate(**code)
    for rank in range(2):
        torch.testing.assert_close(sites.weights("east", f"returned{rank}"), sites.weights("simulation", "model_of_site_0"))


@slow
def test_with_batch_norm_and_dropout_two_processes_compute_two_passes_and_may_lose_their_leader(sites):
    owner = sites.own("federated.min_completion=1")
    others = [sites.site(name, "federated.micro_batch_size=4", faults=[sites.hold(3)]) for name in NAMES[1:]]
    leader, follower = several(sites, "east")
    wait_until(lambda: len(sites.rounds) == 2, 120)
    for each in (follower, leader):
        each.terminate()
    for each in (follower, leader):
        ended(each, 143)
    sites.release()
    finish(*several(sites, "east"), owner, *others)
    sites.simulate("federated.micro_batch_size=4")
    got, expected = sites.weights("owner"), sites.weights("simulation")
    torch.testing.assert_close(*({name: each[name] for name, _ in Net().named_parameters()} for each in (got, expected)))


@slow
@pytest.mark.parametrize("sharding", ["none", "fsdp"])
def test_a_site_of_a_config_has_two_processes_too(sites, sharding):
    settings = "model={name: gpt, width: 16, layers: 1, heads: 2}", "federated.algorithm.name=fedamd"
    data = "data={name: answers, paths: [east.jsonl, north.jsonl, south.jsonl], sequence_length: 16}"
    owner = sites.own(*settings, data)
    arguments = "join", sites.line_of("east"), "data.paths=[ours.jsonl]", f"training.sharding={sharding}"
    finish(*sites.processes("east", partial(command, ".", arguments)), owner, *map(sites.join, NAMES[1:]))
    ended(sites.start("simulation", "federated", "study.yaml", *sites.settings))
    torch.testing.assert_close(sites.weights("east"), sites.weights("simulation"))


@slow
def test_the_optimizer_of_the_server_and_personal_layers_outlive_crashes(sites):
    settings = "federated.algorithm.name=scaffold", "federated.server_optimizer.name=muon", "federated.personal=[blocks.*]"
    owner = sites.own(*settings, "federated.min_completion=1", faults=[partial(crash_at, "record/2", False)])
    east = sites.site("east", faults=[partial(crash_at, "round/3/from/", False)])
    others = list(map(sites.site, NAMES[1:]))
    ended(owner, CRASHED)
    owner = sites.own()
    ended(east, CRASHED)
    finish(sites.site("east", alone=True), owner, *others)
    sites.simulate()
    sites.assert_one_model(*NAMES)
    assert sites.weights("owner").keys() == {"head.weight", "head.bias"}
    torch.testing.assert_close(sites.weights("east"), sites.weights("simulation", "model_of_site_0"), atol=0, rtol=0)
    assert math.isfinite(sites.summary("east")["site_validation"]["0"]["alone"])


def test_a_site_with_another_architecture_is_refused_and_the_run_waits_for_it(sites):
    """It comes first, and the algorithm has no place for a site that has not begun the run."""
    owner, wrong = sites.own("federated.algorithm.name=scaffold"), sites.site("east", net=partial(Net, width=5))
    wait_until(lambda: "so far: east" in owner.errors_so_far(), 60)
    others = list(map(sites.site, NAMES[1:]))
    assert "other shapes or names (blocks.0.0.weight has the shape [5, " in ended(wrong, 2)
    status = json.loads(sites.start("owner", "status", sites.owner.text(), "--json").communicate(60)[0])
    assert (status["invited"], status["step"]) == ([], 0)
    told, *_ = finish(owner, sites.site("east"), *others)
    assert "site east has another model" in told
    assert [sorted(each) for each in sites.rounds] == [[0, 1, 2]] * 4


def with_frozen_weights(seed):
    model = Net(seed=seed)
    model.head.requires_grad_(False)
    return model


def with_weights_that_are_not_finite():
    model = with_frozen_weights(0)
    nn.init.constant_(model.blocks[0][0].weight, math.nan)
    return model


def spoil_the_statistics(round, answer):
    if round == 2:
        answer.reply["statistics"].values.mul_(-1)


@slow
def test_no_mistake_of_one_site_harms_the_others(sites):
    net = partial(with_frozen_weights, 0)
    owner = sites.own("federated.min_sites=2")
    programs = [
        sites.site("east", net=with_weights_that_are_not_finite, faults=[sites.hold(3)]),
        sites.site("north", net=net, faults=[partial(answering, spoil_the_statistics)]),
        sites.site("south", net=net, validation=None),
    ]
    wait_until(lambda: len(sites.rounds) == 2, 120)
    assert "frozen weights differ (the first is head.bias)" in ended(sites.site("west", net=partial(with_frozen_weights, 1)), 2)
    assert "data has no samples" in ended(sites.site("west", net=net, data=[]), 2)
    assert "one number" in ended(sites.site("west", net=net, loss=nn.CrossEntropyLoss(reduction="none")), 2)
    assert "owner decides" in ended(sites.site("west", "federated.lr=1", net=net), 2)
    assert "bring their own model" in ended(sites.start("west", "join", sites.line_of("west"), "data.max_bytes=3MB"), 2)
    sites.release()
    told, *_ = finish(owner, *programs)
    assert "the first weights of site east are incomplete, or not finite" in told
    assert [sorted(each) for each in sites.rounds] == [[0, 1, 2], [0, 2], [0, 1, 2], [0, 1, 2]]
    assert all(each.isfinite().all() for each in sites.weights("owner").values())
    assert "frozen weights differ" in ended(sites.site("north", net=partial(with_frozen_weights, 1)), 2)


def with_a_constant(value):
    model = Net()
    model.register_buffer("scale", torch.tensor(value))
    return model


@slow
def test_a_tie_waits_for_the_mended_site_and_the_owner_may_fail_before_its_first_state(sites):
    owner = sites.own("federated.clients=2", "federated.min_sites=2", "training.initial_weights=first.safetensors")
    wrong, north = sites.site("east", net=partial(with_a_constant, 1.0)), sites.site("north", net=partial(with_a_constant, 2.0))
    wait_until(lambda: all("have unlike models" in each.errors_so_far() for each in (owner, wrong, north)), 60)
    wrong.terminate()
    ended(wrong, 143)
    east = sites.site("east", net=partial(with_a_constant, 2.0))
    assert "first.safetensors" in ended(owner, 2)
    save_file(
        {name: torch.ones_like(each) for name, each in Net().state_dict().items()}, sites.folder / "owner/first.safetensors"
    )
    finish(sites.own(), east, north)
    assert sites.weights("north")["head.bias"].mean() == pytest.approx(1)  # the gradients of a softmax add up to zero


@pytest.mark.parametrize(
    ("setting", "message"),
    [("model.width=32", "names a model or data"), ("imports=[theirs]", "import it before federate")],
)
def test_a_script_neither_ignores_the_owners_model_nor_runs_the_owners_code(sites, setting, message):
    for place in ("owner", "east"):
        (sites.folder / place / "theirs.py").write_text("open('has_run', 'w').close()")
    sites.own(setting)
    assert message in ended(sites.site("east"), 2)
    assert not (sites.folder / "east/has_run").exists()


def test_a_site_that_lacks_the_studys_module_is_sent_to_the_owner(sites):
    (sites.folder / "owner/my_task.py").write_text("from tests.training.federated.federating.sites import Net")
    sites.own('model={name: import, target: "my_task:Net"}')
    said = ended(sites.start("east", "join", sites.line_of("east"), "--yes"), 2)
    assert "get my_task.py from the run's owner" in said
    assert "run.yaml" not in said
