"""``federate`` carries the buffers and frozen weights that training changes, or names them."""

import copy
import json
from functools import partial
from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file, save_file
from torch import nn

from disttrain.config import RunConfig, dump
from disttrain.config.load import continued, load_config
from disttrain.core import random as keyed
from disttrain.core.errors import UserError
from disttrain.core.versions import CHECKPOINT, CONFIG, Format
from disttrain.training.checkpoint.store import Snapshot
from disttrain.training.federated.clients import first_pass
from disttrain.training.federated.clients.checksums import CHUNK, Checksums
from disttrain.training.federated.clients.site_model import SiteModel
from disttrain.training.federated.consortium import terms
from disttrain.training.federated.federating.user_data import Samples, UserData
from tests.fake_cuda import FakeCuda
from tests.fake_machine import machine
from tests.training.federated.consortium.algorithms import BUILT_IN, SETTINGS
from tests.training.federated.consortium.study import COMPRESSED, NAMES, finish
from tests.training.federated.federating.models import Everything, Normalizing, Plain, Queueing, Smoothing, Taught, taught
from tests.training.federated.federating.sites import everybodys, images_of, in_a_folder as in_a_folder, simulated, train

pytestmark = pytest.mark.usefixtures("in_a_folder")
NAMED = "federated.moving=[is_warm, passes, order, center]"


def fedavg_by_hand(model):
    """Every site trains a model of its own, and all of their ``state_dict`` is averaged by rows."""
    sites = list(everybodys().values())
    models = [copy.deepcopy(model) for _ in sites]
    for round in range(2):
        for client, (own, data) in enumerate(zip(models, sites, strict=True)):
            optimizer = torch.optim.SGD(own.student.parameters(), 0.1)
            for draws in keyed.bits(torch.tensor(keyed.key(0, keyed.Stream.BATCHES, round, client)), 24).split(8):
                optimizer.zero_grad()
                (taught if hasattr(own, "teacher") else entropy)(own, data[draws % len(data)]).backward()
                optimizer.step()
        shares = [len(data) / sum(map(len, sites)) for data in sites]
        states = [own.state_dict() for own in models]
        mean = {name: sum(share * state[name] for share, state in zip(shares, states, strict=True)) for name in states[0]}
        for own in models:
            own.load_state_dict(mean)
    return models[0]


def entropy(model, batch):
    return nn.functional.cross_entropy(model(batch[0]), batch[1])


def site_model(module, loss=entropy, **section):
    config = RunConfig.model_validate_json(json.dumps({"federated": section}))
    return SiteModel(module, [UserData(module, loss, Samples(images_of("east")), None)], config)


def after_a_round(model):
    model.load(model.first)
    model.gradient(0, torch.arange(8), 0)
    return model.buffers()


# --- what is carried ---------------------------------------------------------------------------------------------------------


def test_a_flag_stays_set_so_that_a_layer_is_initialised_once(caplog):
    model = simulated(Normalizing(), "federated.moving=[initialized]")
    assert (int(model.initialized), model.starts) == (1, 1)
    assert load_file("runs/study/model.safetensors")["initialized"].dtype == torch.uint8
    assert model.shift.abs().max() > 0.3  # from the first batch
    assert not [each for each in caplog.records if each.levelname == "WARNING"]
    assert simulated(Normalizing()).starts == 1  # also if each site keeps its own flag


def test_a_teacher_is_averaged_as_by_hand_and_a_frozen_base_is_not_sent(capsys):
    model = simulated(Taught(), loss=taught)
    torch.testing.assert_close(model.state_dict(), fedavg_by_hand(Taught()).state_dict())
    assert "sites also send teacher.weight, teacher.bias" in capsys.readouterr().out
    assert not [name for name in load_file("runs/study/model.safetensors") if name.startswith("base")]
    assert json.loads(Path("runs/study/summary.json").read_text())["bytes_up"] == 2 * 3 * (2 * 51 * 4)


def test_each_simulated_site_has_its_own_non_persistent_buffer(capsys):
    model = simulated(Smoothing())
    expected = fedavg_by_hand(Smoothing())
    torch.testing.assert_close((model.state_dict(), model.level), (expected.state_dict(), expected.level))
    assert "each site keeps its own level" in capsys.readouterr().out
    Smoothing().load_state_dict(load_file("runs/study/model_of_site_1.safetensors"))


@pytest.mark.parametrize("name", BUILT_IN)
def test_every_algorithm_carries_counters_tables_and_flags(name):
    settings = f"federated.algorithm.name={name}", *SETTINGS.get(name, []), "federated.rounds=5", "federated.local_steps=1"
    model = simulated(Everything(), NAMED, *settings, loss=taught)
    assert int(model.passes) - 2**40 == int(model.norm.num_batches_tracked) >= 4
    assert sorted(model.order.tolist()) == [0, 1, 2, 3]
    assert model.is_warm


def test_a_compressed_run_resumes_bitwise_and_counts_exactly():
    settings = NAMED, *COMPRESSED, "federated.block_size=2"
    whole = simulated(Everything(), *settings, loss=taught)
    simulated(Everything(), *settings, "run.directory=run", "training.stop_after=1", loss=taught)
    resumed = simulated(Everything(), *settings, "run.directory=run", "training.resume=auto", loss=taught)
    torch.testing.assert_close((resumed.state_dict(), resumed.level), (whole.state_dict(), whole.level), atol=0, rtol=0)
    assert int(whole.passes) == 2**40 + 6


def test_a_robust_mean_leaves_integers_whole():
    data = [images_of(name) for name in (*NAMES, *NAMES[:2])]
    model = simulated(Everything(), NAMED, "federated.mean.rule=clipped", loss=taught, data=data)
    assert int(model.passes) == 2**40 + 6


def test_on_a_gpu_it_carries_the_same():
    expected = simulated(Everything(), NAMED, loss=taught)
    with machine(FakeCuda()):
        model = simulated(Everything(), NAMED, "training.precision=fp32", loss=taught)
        assert model.passes.is_cuda
        got = {name: each.cpu() for name, each in model.state_dict().items()}
    torch.testing.assert_close(got, dict(expected.state_dict()), atol=1e-3, rtol=1e-3)


def test_local_buffers_and_a_personal_teacher_stay_at_their_sites():
    simulated(Everything(), NAMED, "federated.buffers=local", "federated.personal=[teacher.*]", loss=taught)
    assert load_file("runs/study/model.safetensors").keys() == {"student.weight", "student.bias", "norm.weight", "norm.bias"}
    first, second = (load_file(f"runs/study/model_of_site_{number}.safetensors") for number in range(2))
    assert int(first["passes"]) == int(second["passes"]) == 2**40 + 6
    assert not torch.equal(first["teacher.bias"], second["teacher.bias"])


def test_initial_weights_without_the_untrained_tensors_still_load(caplog):
    save_file({name: torch.ones_like(each) for name, each in Plain().state_dict().items()}, "first.safetensors")
    model = simulated(Taught(), "training.initial_weights=first.safetensors", loss=taught)
    assert model.student.weight.mean() > 0.5
    assert "lacks teacher.weight, teacher.bias" in caplog.text


def test_a_buffer_that_begins_as_infinite_stays_at_its_site():
    module = Plain()
    module.register_buffer("least", torch.tensor(torch.inf))
    module.register_forward_pre_hook(lambda _, inputs: setattr(module, "least", module.least.minimum(inputs[0].min())))
    assert [each.name for each in site_model(module, moving=["least"]).layout.personal] == ["least"]


def test_a_teacher_that_is_too_large_for_a_copy_is_carried_after_its_trial_step(monkeypatch, caplog):
    monkeypatch.setattr(first_pass, "MOST_COPIED_BYTES", 100)
    with caplog.at_level("INFO", "disttrain"):
        model = site_model(Taught(), taught)
    assert [each.name for each in model.layout.statistics] == ["teacher.weight", "teacher.bias"]
    assert "trial pass has written into teacher.weight" in caplog.text
    assert torch.equal(model.module.teacher.bias, Taught().teacher.bias)


def test_a_checksum_notices_one_bit_and_another_order():
    checksums = Checksums()
    table = torch.arange(CHUNK + 2, dtype=torch.int32)
    variants = [table, table.flip(0), table.roll(2), torch.cat([table[:-1], table[-1:] ^ 1])]
    assert len({checksums.marks({"table": each})["table"] for each in [*variants, table.clone()]}) == len(variants)


# --- what is not carried -----------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("is_users_own", [True, False])
@pytest.mark.parametrize(("section", "merged"), [({}, set()), ({"moving": ["labels"]}, {"labels"})])
def test_only_running_statistics_and_named_buffers_are_merged(is_users_own, section, merged, monkeypatch):
    monkeypatch.setattr(UserData, "is_users_own", is_users_own)
    layout = site_model(Queueing(), **section).layout
    assert {each.name for each in layout.statistics if not each.name.startswith("norm.")} == merged
    assert {each.name for each in layout.statistics} >= {"norm.running_mean", "norm.running_var"}
    assert {each.name for each in layout.personal} == {"labels", "features"} - merged


def test_a_configs_model_is_refused_until_its_moving_frozen_weights_are_named(monkeypatch):
    monkeypatch.setattr(UserData, "is_users_own", False)
    with pytest.raises(UserError, match=r"training changes teacher\.weight, teacher\.bias, .* federated\.moving"):
        site_model(Taught(), taught)
    assert len(site_model(Taught(), taught, moving=["teacher.*"]).layout.statistics) == 2


def test_a_simulation_refuses_weights_that_begin_to_move_later_until_they_are_named():
    with pytest.raises(UserError, match=r"training changes teacher\.weight, teacher\.bias, .* federated\.moving"):
        simulated(Taught(waits=1), loss=taught)
    model = simulated(Taught(waits=1), "federated.moving=[teacher.*]", loss=taught)  # the trial pass ends the wait
    torch.testing.assert_close(model.state_dict(), fedavg_by_hand(Taught()).state_dict())


def test_a_real_site_stops_before_its_reply_if_weights_begin_to_move_later():
    model = site_model(Taught(waits=1), taught)
    with pytest.raises(UserError, match=r"training changes teacher\.weight, teacher\.bias, which this run neither merges nor"):
        after_a_round(model)


@pytest.mark.parametrize("size", [1, 3])
def test_a_cache_keeps_its_content_and_is_named(size, caplog):
    module = Plain()
    module.register_buffer("cache", torch.zeros(1), persistent=False)

    def fill_once(*_):
        module.cache = torch.ones(size)
        hook.remove()

    hook = module.register_forward_pre_hook(fill_once)
    after_a_round(site_model(module))
    assert module.cache.tolist() == [1] * size
    assert caplog.text.count("a pass has changed cache, which counts as a cache") == 1


def test_writes_to_trained_parameters_are_named_and_a_layer_that_is_unfrozen_later_is_refused(caplog):
    module = Taught(waits=9)
    module.register_forward_pre_hook(lambda *_: setattr(module.student.bias, "data", module.student.bias.data / 2))
    model = site_model(module)
    after_a_round(model)
    assert "a forward pass writes student.bias, and the next step undoes that" in caplog.text
    module.base.bias.requires_grad_(True)
    with pytest.raises(UserError, match=r"base\.bias began to require gradients"):
        after_a_round(model)


@pytest.mark.parametrize(
    ("first", "change", "message"),
    [
        (torch.zeros(1), lambda old: torch.cat([old, old]), "odd has changed its shape"),
        (torch.eye(2).to_sparse(), lambda old: 2 * old, "odd changes in training, but"),
    ],
)
def test_a_buffer_that_no_vector_can_hold_is_refused(first, change, message):
    module = Plain()
    module.register_buffer("odd", first)
    module.register_forward_pre_hook(lambda *_: setattr(module, "odd", change(module.odd)))
    with pytest.raises(UserError, match=message):
        simulated(module)


def test_a_complex_buffer_is_carried_with_its_imaginary_part():
    module = Plain()
    module.register_buffer("phase", torch.zeros(1, dtype=torch.complex64))
    module.register_forward_pre_hook(lambda *_: setattr(module, "phase", module.phase + 1j * module.training))
    simulated(module, "federated.moving=[phase]")
    assert module.phase.real == 0
    assert module.phase.imag > 1


def test_a_pattern_that_names_no_untrained_tensor_is_refused():
    with pytest.raises(UserError, match=r"federated\.moving: no frozen parameter or buffer is called 'student\.\*'"):
        simulated(Taught(), "federated.moving=[student.*]", loss=taught)


# --- runs of earlier releases ------------------------------------------------------------------------------------------------


def test_the_config_of_an_earlier_run_keeps_its_vectors():
    config = RunConfig.model_validate_json('{"federated": {}}')
    earlier = dump(config).replace("  moving: []\n", "")
    Path("config.yaml").write_text(earlier.replace(f"format {CONFIG.version}", "format 11"))
    Path("study.yaml").write_text("federated: {}")
    assert continued(load_config("study.yaml"), Path("config.yaml")).federated.moving is None
    assert terms.at_a_site(earlier, []).federated.moving is None
    assert terms.at_a_site(terms.for_sites(config), []).federated.moving == ()
    saved = CHECKPOINT.upgraded({"format": 14, "shared": {"config": {"federated": {}}}}, "a checkpoint")
    assert saved["shared"]["config"]["federated"]["moving"] is None


def test_a_run_of_0_5_keeps_its_merged_buffers_and_its_quorum():
    earlier = dump(RunConfig.model_validate_json('{"federated": {"buffers": "average"}}')).replace("  min_sites: 3\n", "")
    Path("config.yaml").write_text(earlier.replace(f"format {CONFIG.version}", "format 13"))
    Path("study.yaml").write_text("federated: {}")
    for config in (continued(load_config("study.yaml"), Path("config.yaml")), terms.at_a_site(earlier, [])):
        assert (config.federated.buffers, config.federated.min_sites) == ("all", 1)
    assert not site_model(Queueing(), buffers="all").layout.personal


def test_a_run_that_has_merged_only_running_statistics_goes_on_so_and_names_the_rest(caplog, monkeypatch):
    def without_the_setting(shared, own):
        del shared["config"]["federated"]["moving"]
        return Snapshot(shared, own)

    of_0_3 = "federated.moving=null", "federated.buffers=all"
    with monkeypatch.context() as earlier:
        earlier.setattr("disttrain.training.federated.simulated.run.Snapshot", without_the_setting)
        earlier.setattr("disttrain.training.checkpoint.store.CHECKPOINT", Format("checkpoint", 14))
        simulated(Everything(), *of_0_3, "run.directory=run", "training.stop_after=1", loss=taught)
    simulated(Everything(), "run.directory=run", "training.resume=auto", loss=taught)
    trained = {name for name, each in Everything().named_parameters() if each.requires_grad}
    assert load_file("run/model.safetensors").keys() - trained == {"norm.running_mean", "norm.running_var"}
    assert "each round resets passes, order" in caplog.text
    assert "training changes teacher.weight, teacher.bias, which this run neither merges nor saves" in caplog.text


# --- real sites --------------------------------------------------------------------------------------------------------------


def test_real_sites_end_with_the_whole_state_of_their_simulation(sites):
    code = {"net": Everything, "loss": taught}
    finish(sites.own(NAMED, *COMPRESSED), *(sites.site(name, **code) for name in NAMES))
    sites.simulate(**code)
    sites.assert_one_model(*NAMES)
    result = sites.weights("owner")
    assert result.keys() == Everything().state_dict().keys() - {"base.weight", "base.bias"}
    assert (int(result["passes"]), int(result["norm.num_batches_tracked"]), bool(result["is_warm"])) == (2**40 + 8, 8, True)
    for name in NAMES:
        returned = sites.weights(name, "returned")
        torch.testing.assert_close({key: returned[key] for key in result}, result, atol=0, rtol=0)


def test_a_queue_of_rows_stays_at_its_site(sites):
    finish(sites.own(), *(sites.site(name, net=Queueing) for name in NAMES))
    assert not sites.weights("owner").keys() & {"labels", "features"}
    for name in NAMES:
        assert torch.isin(sites.weights(name, "returned")["features"], images_of(name).tensors[0]).all()


def counting_and_taught(model, batch):
    """Moves the teacher outside of forward, where FSDP's parameters are sharded."""
    if model.training:
        model.passes += 1
        model.teacher.weight.data.lerp_(model.student.weight.data, 0.1)
    return entropy(model, batch)


def with_a_counter():
    model = Taught(waits=10**6)
    model.register_buffer("passes", torch.tensor(2**40))
    return model


@pytest.mark.slow
@pytest.mark.parametrize("sharding", ["none", "fsdp"])
def test_a_site_of_two_processes_carries_it_too(sites, sharding):
    code = {"net": with_a_counter, "loss": counting_and_taught}
    owner = sites.own("federated.moving=[passes]")
    both = sites.processes("east", partial(train, sites.line_of("east"), "east", [f"training.sharding={sharding}"], **code))
    finish(*both, owner, *(sites.site(name, **code) for name in NAMES[1:]))
    sites.simulate(**code)
    result = sites.weights("simulation")
    assert {"passes", "teacher.weight"} <= result.keys()
    for rank in range(2):
        returned = sites.weights("east", f"returned{rank}")
        torch.testing.assert_close({key: returned[key] for key in result}, result)
