"""Sites that are not twins: their names and parts, their data, their schedulers, and what their models compute."""

import subprocess
import sys
from types import SimpleNamespace

import pytest
import torch
from torch.optim.lr_scheduler import LambdaLR, OneCycleLR, StepLR
from torch.utils.data import ChainDataset, DataLoader, DistributedSampler

import disttrain
from disttrain.cli import main
from disttrain.core.errors import UserError
from disttrain.driver.model_function import model_metadata, tokenizer_metadata
from disttrain.elastic_runs.driver.member import TooLate
from disttrain.elastic_runs.driver.schedulers import SchedulerCatchUp, advance
from disttrain.elastic_runs.sites.site import CutOff
from disttrain.hub.store.joining import new_line
from disttrain.programs.trainers.best_checkpoint import BestCheckpoint, ValidationHistory, best_of
from disttrain.programs.trainers.site_seeds import vary_sample_order
from tests.integrations.sites import STEPS, Site, line as line, together


def test_sites_know_their_names_and_parts(line):
    first, second = together(line, {}, {})
    assert [(each.exchange.site_name, each.exchange.part) for each in (first, second)] == [("site0", (0, 2)), ("site1", (1, 2))]
    assert first.exchange.summary()["sites"] == {0: "site0", 1: "site1"}


def test_a_line_with_min_workers_has_so_many_parts_from_the_start(tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    with pytest.raises(SystemExit):
        main(["new-run", str(tmp_path / "store"), "--min-workers", "3"])
    site = Site(capsys.readouterr().out.strip(), "north")
    assert (site.exchange.part, site.world.log.run_state.spec.least) == ((0, 3), 3)
    site.exchange.training.membership.site.close()


def test_a_second_attach_ends_the_first_and_may_take_its_model_and_optimizer(line):
    site = Site(line, "notebook")
    for _ in range(10):
        site.make_step()
    earlier = site.exchange
    site.exchange = disttrain.attach(site.model, site.optimizer, "thin_link", steps=STEPS, join=line, site_name="notebook")
    assert (site.train().error, site.step) == (None, STEPS)
    with pytest.raises(CutOff, match=r"attach\(\) was called again"):
        earlier.finish()


def test_a_site_that_comes_too_late_is_not_said_to_have_joined(line, caplog):
    Site(line, "first", steps=16).train()
    with pytest.raises(TooLate, match="the run has ended before"):
        Site(line, "late", steps=16)
    assert "joined" not in caplog.text


LATE = """
import sys, torch, disttrain
model = torch.nn.Linear(2, 1)
disttrain.attach(model, torch.optim.SGD(model.parameters()), "thin_link", steps=16, join=sys.argv[1])
"""


@pytest.mark.slow
def test_its_script_ends_with_one_line_and_exit_code_2(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    line = new_line(str(tmp_path / "store")).text()
    Site(line, "first", steps=16).train()
    done = subprocess.run([sys.executable, "-c", LATE, line], capture_output=True, text=True)
    assert (done.returncode, done.stderr.count("\n")) == (2, 1), done.stderr
    assert done.stderr.startswith("disttrain: the run has ended before")


# --- data --------------------------------------------------------------------------------------------------------------------


def test_sites_count_by_their_samples_and_not_by_their_batches_and_one_that_repeats_them_is_told(line, caplog):
    def note(site, batch):
        if not noted:
            noted.append(site.note_shares())

    noted, settings = [], {"strategy": "local_sgd", "period": 4}
    together(line, settings | {"samples": 1992, "batch_size": 32, "harm": note}, settings | {"samples": 8, "batch_size": 64})
    assert noted[0][-1] == pytest.approx([0.996, 0.004])
    assert caplog.text.count("goes through its data") == 1
    assert "this site (site1) goes through its data 512 times in this run, and another one 1.03 times" in caplog.text


@pytest.mark.parametrize(("sizes", "without"), [((None, 8), "site site0"), ((8, None), "this site (site1)")])
def test_a_site_is_told_if_only_some_have_given_their_samples(line, caplog, sizes, without):
    together(line, *({"samples": each, "steps": 16} for each in sizes))
    assert caplog.text.count(f"{without} has not given the size of its data") == 1


LOADERS = {
    "a generator": lambda data: DataLoader(data, 4, shuffle=True, generator=torch.Generator().manual_seed(3)),
    "a distributed sampler": lambda data: DataLoader(data, 4, sampler=DistributedSampler(data, 1, 0)),
    "no shuffling": lambda data: DataLoader(data, 4),
}


@pytest.mark.parametrize("kind", LOADERS)
def test_sites_with_the_same_loader_begin_with_other_samples_and_leave_none_out(kind):
    orders = []
    for worker in range(4):
        loader = LOADERS[kind](range(200))
        vary_sample_order(loader, worker, has_a_part=False)
        orders.append(torch.cat(list(loader)).tolist())
    assert orders[0] == torch.cat(list(LOADERS[kind](range(200)))).tolist()
    assert len({tuple(order[:4]) for order in orders}) == 4
    assert all(sorted(order) == list(range(200)) for order in orders)


@pytest.mark.parametrize("has_a_part", [False, True])
def test_a_stream_is_named_unless_the_script_divides_it(caplog, has_a_part):
    vary_sample_order(DataLoader(ChainDataset([])), 1, has_a_part)
    assert ("divide the data by exchange.part" in caplog.text) != has_a_part


def test_plain_loops_with_the_same_seeds_shuffle_differently_and_other_orders_stay(line):
    def loaders():
        samplers = [DistributedSampler(range(200), 1, 0), DistributedSampler(range(200), 2, 0), None]
        own_generator = DataLoader(range(200), 4, shuffle=True, generator=torch.Generator().manual_seed(0))
        return [own_generator, *(DataLoader(range(200), 4, sampler=each) for each in samplers)]

    existing = loaders()
    together(line, {}, {})
    orders = [[torch.cat(list(each)).tolist() for each in group] for group in (existing, loaders())]
    assert [one == other for one, other in zip(*orders, strict=True)] == [False, False, True, True]
    assert sorted(orders[0][0]) == sorted(orders[0][1]) == list(range(200))


# --- schedulers --------------------------------------------------------------------------------------------------------------


def sgd():
    return torch.optim.SGD([torch.zeros(1, requires_grad=True)], lr=1.0)


def scheduled(model):
    return StepLR(torch.optim.SGD(model.parameters(), lr=0.01), 1).optimizer


def test_a_scheduler_that_would_fall_behind_is_refused_before_the_line_is_used(line):
    with pytest.raises(UserError, match="pass it as scheduler="):
        Site(line, "north", optimizer=scheduled)
    site = Site(line, "north", optimizer=scheduled, steps=8, scheduler=[]).train()
    assert (site.error, site.exchange.site, site.step) == (None, 0, 8)


def test_a_scheduler_that_is_built_after_attach_is_refused_in_the_first_step(line):
    site = Site(line, "north")
    StepLR(site.optimizer, 1)
    with pytest.raises(UserError, match=r"build it before attach\(\)"):
        site.make_step()


@pytest.mark.filterwarnings("ignore:.*lr_scheduler.step")
@pytest.mark.parametrize("options", [{}, {"split_batches": True}, {"step_with_optimizer": False}])
@pytest.mark.parametrize("make", [lambda: LambdaLR(sgd(), lambda step: 1 / (1 + step)), lambda: OneCycleLR(sgd(), 1.0, 20)])
def test_a_wrapped_scheduler_of_several_processes_moves_as_its_own_steps_would(monkeypatch, make, options):
    from accelerate import scheduler, state

    for module in (scheduler, state):
        monkeypatch.setattr(module, "AcceleratorState", lambda: SimpleNamespace(num_processes=3))
    stepped, moved = (scheduler.AcceleratedScheduler(make(), [], **options) for _ in range(2))
    for _ in range(7):
        stepped.step()
    advance(moved, 7)
    assert moved.scheduler.last_epoch == stepped.scheduler.last_epoch >= 7
    assert moved.get_last_lr() == stepped.get_last_lr()


@pytest.mark.filterwarnings("ignore:.*lr_scheduler.step")
def test_a_scripts_kept_scheduler_makes_up_for_missed_steps_if_it_steps_in_every_step():
    by_step, by_epoch = StepLR(sgd(), 1), StepLR(sgd(), 1)
    kept = SchedulerCatchUp([by_step, by_epoch, "something else"])
    for step in range(1, 41):
        if step < 12 or step in (30, 31):
            kept.miss_step()
            continue
        by_step.step()
        if step % 10 == 5:
            by_epoch.step()
        kept.catch_up()
    assert (by_step.last_epoch, by_epoch.last_epoch) == (40, 3)


# --- what a model computes ---------------------------------------------------------------------------------------------------


def test_what_decides_a_models_function_shows_in_its_facts_and_nothing_else_does():
    from peft import LoraConfig, get_peft_model

    from tests.integrations.hosts import llama, tokenizer

    def facts(alpha=16, template=None, words=(), **config):
        model, words_of = llama(width=8), tokenizer()
        model.config.update(config)
        words_of.chat_template = template
        words_of.add_tokens(list(words))
        return model_metadata(get_peft_model(model, LoraConfig(r=2, lora_alpha=alpha))) | tokenizer_metadata(words_of)

    def differing(one, other):
        return [key for key in one if one[key] != other[key]]

    usual = facts(words="äö")
    of_the_host = {"dtype": torch.bfloat16, "_name_or_path": "elsewhere", "use_cache": False, "problem_type": "regression"}
    assert differing(usual, facts(alpha=16.0, words="äö", **of_the_host)) == []
    assert differing(usual, facts(alpha=64, words="äö")) == ["the adapter's lora_alpha"]
    assert differing(usual, facts(words="äö", rms_norm_eps=0.1)) == ["the model's rms_norm_eps"]
    assert differing(usual, facts(words="äö", template="{{ messages }}")) == ["the chat template"]
    assert differing(facts(words=["one", "two"]), facts(words=["two", "one"])) == ["the tokenizer's vocabulary"]


# --- the best checkpoint -----------------------------------------------------------------------------------------------------


def findings(samples, scores, saved):
    return ValidationHistory(0, {"samples": samples}, list(scores.items()), saved)


def test_the_best_checkpoint_may_be_no_sites_own_best_and_must_exist_somewhere():
    curves = {10: 1.0, 20: 1.2, 30: 3.0}, {10: 3.0, 20: 1.2, 30: 1.0}
    assert best_of([findings(50, curves[0], [10, 20]), findings(50, curves[1], [30])]) == BestCheckpoint(20, 1.2)
    assert best_of([findings(10, curves[0], [10]), findings(30, curves[1], [30])]) == BestCheckpoint(30, 1.5)
    assert best_of([findings(10, curves[0], []), findings(30, {}, [])]) is None


@pytest.mark.parametrize(("late_samples", "expected"), [(1, BestCheckpoint(10, 0.5)), (3, BestCheckpoint(15, 1.0))])
def test_a_late_site_rules_out_earlier_checkpoints_only_if_it_has_most_samples(late_samples, expected):
    early = findings(1, {10: 0.0, 20: 2.0, 30: 2.0}, [10, 20, 30])
    assert best_of([early, findings(late_samples, {15: 1.0, 35: 5.0}, [15, 35])]) == expected


def test_plain_loops_see_each_others_figures_and_stop_together_by_them(line, caplog):
    def validates(samples, enough_from):
        return lambda site, _: site.exchange.validated(1 / samples, samples, is_enough=site.step >= enough_from)

    first, second = together(line, {"harm": validates(10, 30)}, {"harm": validates(40, 41)})
    assert (first.step, first.digest) == (second.step, second.digest)
    assert first.step == 50  # the round of step 48, and its delay
    assert caplog.text.count("validation at    site1: loss 0.0250 on 40 samples") == 2


def test_a_plain_loops_tokenizer_is_compared(line):
    def with_words(*words):
        return SimpleNamespace(get_vocab=lambda: {word: number for number, word in enumerate(words)})

    first = Site(line, "first", tokenizer=with_words("a", "b"))
    with pytest.raises(UserError, match="differ in the tokenizer's vocabulary"):
        Site(line, "second", tokenizer=with_words("b", "a"))
    first.exchange.training.membership.site.close()
