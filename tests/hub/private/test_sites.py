"""Scripts in a private run. Sites, coordinator and hub are threads."""

import math
import os

import pytest
import torch
from safetensors.torch import load_file

import disttrain
from disttrain.core.errors import UserError
from disttrain.core.hashes import sha256_of
from disttrain.hub.private.owner import invite, revoke
from disttrain.hub.private.store import PrivateStore
from disttrain.hub.protocol import private_metrics, snapshots
from disttrain.hub.protocol.connection import Connection
from disttrain.hub.protocol.messages import Contribution, Record
from disttrain.hub.protocol.stopping import stop
from disttrain.hub.store.base import Refused
from disttrain.launch import coordinator as coordinating
from disttrain.recording.status import page
from disttrain.recording.status.text import status
from disttrain.recording.status.watch import fetch_view
from disttrain.worlds.packing import unpack
from tests.hub.private.sites import FEDAVG, NAMES, coordinator as coordinator, enter, enter_all, started, three, train
from tests.integrations.broken_sites import LEARNED, STRATEGIES, noise
from tests.integrations.sites import STEPS, Site, adamw, loss_of, network
from tests.sockets import listening_ports
from tests.waiting import wait_until


def records(store):
    connection = Connection(store)
    return [Record.decode(store.get(f"record/{number}")) for number in range(1, connection.first_free("record/", 1))]


def assert_one_good_model(sites):
    assert [(each.error, each.step) for each in sites] == [(None, STEPS)] * len(sites)
    assert len({sha256_of(dict(each.model.named_parameters())) for each in sites}) == 1
    assert sites[0].loss < LEARNED


def ports():
    return listening_ports([os.getpid()])


def test_status_lists_who_is_invited_before_and_after_the_first_site_has_come(study, coordinator):
    study.lines = {name: invite(study.line, name) for name in NAMES}
    revoke(study.line, "west")
    assert status(study.open(study.line)).endswith("yet. Invited, and not yet there: north, south.")
    train([enter(study, "north", **FEDAVG)])
    coordinator.result(30)
    assert "Invited, and never there: south." in status(study.open(study.line))


@three
def test_sites_share_a_model_and_only_the_owner_sees_their_figures(study, coordinator, monkeypatch, caplog):
    written, create, open_before = {}, PrivateStore.create, ports()
    monkeypatch.setattr(
        PrivateStore, "create", lambda store, name, data: written.update({name: data}) or create(store, name, data)
    )
    sizes = dict(zip(NAMES, (1234567, 2469134, 3703701), strict=True))
    sites = enter_all(study, FEDAVG | {"norm": True}, **{name: {"samples": size} for name, size in sizes.items()})
    for number, site in enumerate(sites):
        site.exchange.validated(number + 0.987654321, 7654321)
    assert ports() <= open_before
    assert_one_good_model(train(sites))
    coordinator.result(30)
    assert not torch.equal(*(each.model[1].running_mean for each in sites[:2]))
    assert caplog.text.count("are not averaged in a private run") == 3
    assert sha256_of(load_file("runs/private/model.safetensors")) == sha256_of(dict(sites[0].model.named_parameters()))
    for name, data in written.items():
        if not (name.startswith("round/") and "/from/" in name):
            assert not [word for word in (b"7654321", b"1234567", b'"loss"', b'"work"', b'"usual"') if word in data], name
    last = next(each for each in reversed(records(study.owner)) if each.mean)
    work = private_metrics.restored(Connection(study.owner), last).mean.work
    assert [each / work[0] for each in work] == pytest.approx([1, 2, 3])
    assert last.mean.effective == 2.6
    owners, souths = fetch_view(study.open(study.line)), fetch_view(study.open(study.lines["south"]))
    assert (owners.state, souths.state) == ("finished", "finished")
    assert [each.validation_loss for each in owners.sites] == pytest.approx([0.987654321, 1.987654321, 2.987654321])
    assert [each.validation_samples for each in souths.sites] == [None, 7654321, None]
    assert all(each.counted >= 15 for each in owners.sites)
    assert "2.9877" in str(page.news(owners))
    assert "2.9877" not in str(page.news(souths))
    assert "site south alone" in str(page.news(souths))


@pytest.mark.slow
@pytest.mark.parametrize("name", ["auto", "co2", "streaming", "top_k"])
def test_strategies_get_by_with_means_although_a_site_goes_wrong(study, coordinator, name):
    """If workers of co2 drop their progress, the loss of so short a run depends on the rounds in which the sites enter."""
    changes = {"auto": {"adapts": True, "pace": "auto"}, "co2": {"keeps_progress": True, "fits_link": False}}
    settings = STRATEGIES[name] | changes.get(name, {})
    sites = train(enter_all(study, settings, west={"harm": noise(math.nan, [34])}))
    assert_one_good_model(sites)
    assert [each.exchange.summary()["recoveries"] for each in sites] == [0, 0, 1]
    coordinator.result(30)
    for record in records(study.owner):
        assert record.author is None
        assert all(record.mean and not each.inline for each in record.contributions if each.progress.fragment is not None)


@three
def test_sites_that_average_gradients_step_with_one_sites_settings_and_see_no_others(study, coordinator, monkeypatch, caplog):
    def make_step(site):
        site.optimizer.param_groups[0]["lr"] = 1e-2 / (1 + site.world.rank)
        loss_of(site.model, torch.randn(32, 16)).backward()
        torch.nn.utils.clip_grad_norm_(site.model.parameters(), 0.5 * (1 + site.world.rank))
        site.optimizer.step()
        site.optimizer.zero_grad()

    monkeypatch.setattr(Site, "make_step", make_step)
    assert_one_good_model(train(enter_all(study, {"strategy": "compressed"})))
    coordinator.result(30)
    assert "replaced by it" not in caplog.text
    shown = [[each.progress for each in record.contributions] for record in records(study.owner) if record.mean]
    assert {tuple((each.rates is not None, each.clip_norm) for each in parts) for parts in shown} == {
        ((True, 0.5), (False, None), (False, None))
    }


def test_a_revoked_site_is_out_and_a_newcomer_gets_only_the_common_state(study, coordinator, monkeypatch):
    states, write, late = [], snapshots.write, []
    monkeypatch.setattr(snapshots, "write", lambda log, state: states.append(unpack(state)) or write(log, state))
    sites = enter_all(study, settings := FEDAVG | {"norm": True})

    def steer(site):
        run_state = site.world.log.run_state
        if site is sites[0] and site.step == 24:
            revoke(study.line, "west")
            late.append(started(lambda: enter(study, "east", **settings).train()))
            wait_until(lambda: [*run_state.notices][-1].kind == "load")
        if site is sites[0] and site.step == 34:
            wait_until(lambda: any((each.kind, each.worker) == ("ready", 3) for each in run_state.notices))

    *staying, west = train(sites, steer)
    assert "revoked site west" in str(west.error)
    assert_one_good_model([*staying, late[0].result(30)])
    assert not any(2 in each.contributors for each in records(study.owner) if each.step > 24)
    assert states[0]["state"].keys() == sites[0].exchange.attached.strategy.shared.keys()


@three
@pytest.mark.parametrize("settings", [pytest.param(FEDAVG, marks=pytest.mark.slow), {}])
def test_no_mean_has_fewer_updates_than_the_least(study, coordinator, settings):
    assert_one_good_model(train(enter_all(study, settings, west={"harm": noise(math.nan, [34])})))
    small = [each for each in records(study.owner) if each.mean and len(each.contributors) < 3]
    assert small
    assert all(each.is_withheld and not study.owner.list(f"round/{each.number}/mean/") for each in small)


LIES = {
    "wish": lambda head: {"progress": head.progress.model_copy(update={"wish": "finish"})},
    "step": lambda head: {"step": head.step + 1000, "late": head.late + 1000},
    "tick": lambda head: {"step": head.step + 1000},
    "size": lambda head: {"size": 10**15},
    "scale": lambda head: {"order": head.order.model_copy(update={"scale": 1e-30, "steps": 1})},
    "recipe": lambda head: {"order": head.order.model_copy(update={"recipe": "0" * 32})},
}


@pytest.mark.slow
@pytest.mark.parametrize("lie", LIES)
def test_the_first_sites_heads_cannot_end_the_run(study, coordinator, monkeypatch, lie):
    head = Contribution.head

    def lying(part, piece):
        return head(part.model_copy(update=LIES[lie](part)) if part.worker == 0 and part.step > 16 else part, piece)

    monkeypatch.setattr(Contribution, "head", lying)
    assert_one_good_model(train(enter_all(study, FEDAVG))[1:])
    coordinator.result(30)
    assert all({1, 2} <= {*each.contributors} for each in records(study.owner) if each.step > 16)


@pytest.mark.slow
@three
def test_sites_wait_for_a_new_coordinator_and_cannot_find_the_dead_ones_mean(study, coordinator, monkeypatch):
    create, lost = PrivateStore.create, []

    def dying(store, name, data):
        if name == "record/12" and not lost:
            lost.append(Record.decode(data).mean)
            raise Refused("killed")
        return create(store, name, data)

    monkeypatch.setattr(PrivateStore, "create", dying)
    training = started(train, enter_all(study, FEDAVG))
    assert "killed" in str(coordinator.exception(30))
    study.restart_the_hub()
    coordinating.coordinate(study.line)
    assert_one_good_model(training.result(30))
    south = study.open(study.lines["south"])
    assert all(len(each.contributors) == 3 for each in records(south)[2:])
    assert south.get(f"round/12/mean/{lost[0].by}-{lost[0].tag}/0") is not None
    assert lost[0].tag not in {each.mean.tag for each in records(south) if each.mean}


@pytest.mark.slow
def test_the_owner_stops_a_run_that_has_begun_again(study, coordinator):
    for name in ("dpsgd", "power_sgd"):
        with pytest.raises(UserError, match="see only means"):
            enter(study, "north", **STRATEGIES[name])
    sites = enter_all(study, {"steps": 100_000})
    training = started(train, sites)
    wait_until(lambda: len(sites[0].world.members) == 3)
    assert "3 sites have ended there" in stop(study.open(study.line)).text
    assert [each.error for each in training.result(30)] == [None] * 3
    coordinator.result(30)


@pytest.mark.slow
def test_clamped_weights_are_merged_by_a_mean(study, coordinator):
    sites = train(enter_all(study, {"harm": lambda site, _: site.model[0].weight.clamp_(-0.2, 0.2)}))
    assert_one_good_model(sites)


def test_attach_says_what_to_write(study):
    model = network()
    with pytest.raises(UserError, match='"local_sgd", period='):
        disttrain.attach(model, adamw()(model), "fedavg")
    with pytest.raises(UserError, match="disttrain invite OWNER"):
        Site(study.line.text(), "north")
    with pytest.raises(UserError, match="invitation of site north, not of south"):
        Site(invite(study.line, "north").text(), "south")
    first = enter(study, "west", samples=100)
    with pytest.raises(UserError, match="on every site, or on none"):
        enter(study, "east")
    first.exchange.training.membership.site.close()


@pytest.mark.slow
def test_a_trainer_takes_its_own_best_checkpoint(study, coordinator, caplog):
    from transformers import GPT2Config, GPT2LMHeadModel, Trainer, TrainingArguments

    model = GPT2LMHeadModel(GPT2Config(vocab_size=8, n_positions=4, n_embd=8, n_layer=1, n_head=1))
    rows = [{"input_ids": [1, 2, 3, 4], "labels": [1, 2, 3, 4]}] * 16
    choosing = {"eval_strategy": "steps", "eval_steps": 4, "save_steps": 4, "load_best_model_at_end": True}
    arguments = TrainingArguments("out", max_steps=12, use_cpu=True, report_to="none", **choosing)
    trainer = Trainer(model, arguments, train_dataset=rows, eval_dataset=rows[:5])
    disttrain.attach(trainer, join=invite(study.line, "north").text(), **FEDAVG)
    trainer.train()
    coordinator.result(30)
    assert "uses its own best checkpoint" in caplog.text
    assert fetch_view(study.open(study.line)).sites[0].validation_samples == 5
