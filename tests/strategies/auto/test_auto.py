"""``auto`` on stacked workers, whose clock advances by what they compute and by what they send."""

import copy
import logging

import pytest
import torch
from torch import nn

from disttrain.core.versions import ATTACH_STATE
from disttrain.driver.attachment import attach
from disttrain.optim import MuonConfig
from disttrain.simulation.engine import Engine
from disttrain.simulation.replicas import Replicas
from disttrain.strategies import AutoConfig, DDPConfig, Strategy, ThinLinkConfig, roles
from disttrain.strategies.auto import measuring
from disttrain.strategies.auto.gradients import SAME_RECIPE
from disttrain.strategies.auto.strategy import FIRST_STEPS, Auto, ExchangeMode
from disttrain.strategies.roles import idle_zeros, round_engine_of
from disttrain.strategies.thin_link.strategy import ThinLink
from disttrain.worlds import StackedWorld
from tests.fake_cuda import FakeCuda
from tests.strategies.auto.pairs import PARAMETERS, STEP_SECONDS, WIDTH, Pair, adamw
from tests.strategies.gpu_steps import drive


@pytest.fixture
def pair():
    return Pair


def test_it_inherits_from_no_other_strategy():
    bases = [base for base in Auto.__mro__[1:] if base.__module__.startswith("disttrain.")]
    assert [base for base in bases if base.__module__ != roles.__name__] == [Strategy]
    assert not hasattr(Auto, "__getattr__")


def test_the_thin_link_that_it_holds_gets_the_runs_context_and_the_workers_work(pair):
    strategy = pair(1).strategy
    strategy.work = torch.tensor([3.0, 1.0], dtype=torch.float64)
    rounds = round_engine_of(strategy)
    assert type(rounds) is ThinLink
    assert rounds.context is strategy.context
    assert rounds.work.tolist() == [3.0, 1.0]


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16], ids=str)
def test_with_gradients_the_logged_norm_follows_the_weights(dtype):
    replicas = Replicas(nn.Linear(8, 8, dtype=dtype), 2)
    strategy = AutoConfig(link="100gbit", step_time="1s").build()
    engine = Engine(replicas, strategy, StackedWorld(2), lambda module: torch.optim.SGD(module.parameters(), lr=1.0))
    for _ in range(FIRST_STEPS + 3):
        engine.step(torch.ones_like(replicas.x))
    assert strategy.gradients_due
    assert strategy.metrics["anchor_norm"] == pytest.approx(float(replicas.x[0].float().norm()), rel=0.01)


@pytest.mark.parametrize("budget", [0.005, 0.015, 0.03, 0.13, 1, 2])
def test_rounds_fit_any_budget_and_choosing_takes_about_a_second(pair, budget):
    run = pair(budget).train(FIRST_STEPS)
    period, delay = run.rounds
    sent_bits = 8 * run.strategy.rounds._round_bytes / PARAMETERS
    assert sent_bits <= budget * period
    assert period == 8 or budget * period < 1.15 * sent_bits
    assert delay <= period // 7 + 2
    assert f"auto has chosen thin_link period={period} fragments=8 delay={delay} refines_steps=true (" in run.told[0]
    assert f"{budget:g} bits for each parameter and step" in run.told[0]
    assert budget < 0.1 or run.seconds < 2, "thinner links carry less than 8 kbit/s here"
    assert run.world.traffic.wire_bytes < PARAMETERS * min(8, 10 * max(budget, 0.03))


@pytest.mark.parametrize(("steps", "refines"), [(255, False), (256, True), (None, True)])
def test_a_short_run_does_not_refine_its_steps(pair, steps, refines):
    run = pair(1, steps=steps).train(FIRST_STEPS)
    assert ("refines_steps=true" in run.told[0]) == ("isotropic" in run.strategy.description) == refines
    assert ("refined" in run.strategy.local) == refines


def test_it_says_whether_the_pair_beats_one_machine(pair, caplog):
    assert "this should beat one machine alone: 2 workers learn about" in pair(0.13).train(FIRST_STEPS).told[1]
    with caplog.at_level(logging.WARNING, "disttrain"):
        assert len(pair(0.005, steps=500).train(FIRST_STEPS).told) == 1
    assert "will probably not beat one machine alone" in caplog.text
    assert "not measured" in caplog.text


def test_it_says_once_which_learning_rate_suits_its_rounds(pair):
    def advice(run):
        return [each for each in run.train(60).told if "learning rate" in each]

    rule = "the best learning rate for 2 workers is about 2 times that of one machine in fine-tuning, and 0.5 times from scratch"
    assert advice(pair(0.13)) == [rule]
    assert advice(pair(0.13, optimizer=lambda module: torch.optim.SGD(module.parameters(), lr=0.01))) == []
    assert advice(pair(1e6)) == [SAME_RECIPE]


@pytest.mark.parametrize(("workers", "lines"), [(4, 0), (24, 1)])
def test_it_says_once_that_a_further_worker_is_not_worth_having(pair, workers, lines):
    told = pair(1, workers=workers).train(FIRST_STEPS + 9).told
    assert f"{workers} workers learn about" in told[1]
    assert sum("not worth having for speed" in each for each in told) == lines


@pytest.mark.parametrize("optimizer", [adamw, MuonConfig(lr=0.01).build], ids=["adamw", "muon"])
def test_on_a_fast_link_workers_become_replicas_that_step_as_under_ddp(pair, optimizer):
    run = pair(1_000, optimizer=optimizer).train(FIRST_STEPS + 1)
    assert "gradients in every step" in run.told[0]
    ddp = pair(1_000, DDPConfig(), optimizer).train(FIRST_STEPS + 1)
    ddp.replicas.x.copy_(run.replicas.x)
    for theirs, ours in zip(ddp.engine.optimizer.instances, run.engine.optimizer.instances, strict=True):
        theirs.load_state_dict(copy.deepcopy(ours.state_dict()))
    run.train(12)
    assert torch.equal(run.replicas.x[0], run.replicas.x[1])
    assert torch.equal(run.strategy.finish(), ddp.train(12).strategy.finish())


def test_replicas_that_have_drifted_apart_are_made_equal(pair):
    run = pair(1_000).train(FIRST_STEPS + 1)
    run.replicas.x[1, 7] += 1e-6
    run.train(8)
    assert torch.equal(run.replicas.x[0], run.replicas.x[1])


def test_a_lasting_change_is_followed_and_a_short_one_is_not(pair):
    run = pair(0.1).train(30)
    first = run.rounds
    run.budget = 0.02
    run.train(first[0])
    run.budget = 0.1
    assert run.train(4 * first[0]).rounds == first
    run.budget = 0.05
    assert run.train(4 * first[0]).rounds[0] == pytest.approx(2 * first[0], abs=2)
    run.step_seconds *= 2
    assert run.train(10 * first[0]).rounds[0] == first[0]
    assert sum("auto changes to thin_link" in line for line in run.told) == 2


def test_rounds_follow_a_faster_link_but_not_one_that_only_passes_short_messages_sooner(pair):
    run = pair(0.08).train(FIRST_STEPS)
    first, run.burst_bytes = run.rounds, 700
    assert run.train(5 * first[0]).rounds == first
    run.budget = 0.3
    assert run.train(5 * first[0]).rounds[0] == 8


def test_it_gives_up_gradients_when_the_link_becomes_slow_and_takes_them_again(pair):
    run = pair(1_000).train(20)
    run.budget = 1
    assert run.train(24).rounds == (8, 1)
    assert not torch.equal(run.replicas.x[0], run.replicas.x[1])
    run.budget = 1_000
    assert run.train(90).strategy.choice.mode == ExchangeMode.GRADIENTS
    assert torch.equal(run.replicas.x[0], run.replicas.x[1])
    assert float(run.strategy.finish().mean()) == pytest.approx(0.5, abs=0.1), "the middle of the bowls"


def test_rounds_that_begin_again_need_none_of_the_state_that_was_idle(pair):
    whole, resumed = pair(1).train(20), pair(1).train(20)
    assert not idle_zeros(whole.strategy)
    for run in (whole, resumed):
        run.budget = 1_000
        run.train(90)
    zeros = idle_zeros(resumed.strategy)
    assert {"sent", "refined", "error.0"} <= zeros.keys()
    for name, each in zeros.items():
        resumed.strategy.local[name].copy_(each)
    for run in (whole, resumed):
        run.budget = 1
        assert run.train(50).rounds == (8, 1)
    assert torch.equal(whole.strategy.finish(), resumed.strategy.finish())


def bytes_of_a_state_without_what_is_equal(world):
    module = nn.Linear(WIDTH, WIDTH)
    attached, optimizer = attach(module, AutoConfig(link="100gbit", step_time="1s").build(), world), adamw(module)
    attached.register_optimizer(optimizer)
    for _ in range(FIRST_STEPS + 1):
        attached.model(torch.ones(WIDTH)).sum().backward()
        optimizer.step()
    attached.load_state_dict(attached.state_dict())
    return sum(each.untyped_storage().nbytes() for each in attached.state_dict(without_equal=True)["strategy"].values())


def test_the_state_of_attach_has_no_bytes_for_idle_rounds(workers):
    assert max(workers(2, bytes_of_a_state_without_what_is_equal)) < WIDTH


def test_a_choice_can_be_kept(pair):
    run = pair(0.13, AutoConfig(adapts=False)).train(FIRST_STEPS)
    first, run.budget = run.rounds, 0.02
    assert run.train(50).rounds == first


def test_a_link_that_is_set_may_turn_out_slower_but_not_faster(pair):
    config = AutoConfig(link=90_000)
    assert pair(1_000, config).train(40).rounds[0] == 9
    assert pair(0.05, config).train(40).rounds[0] > 20


def test_with_a_link_and_a_step_time_no_clock_matters(pair):
    config = AutoConfig(link=20_000, step_time=STEP_SECONDS)
    one, other = (pair(budget, config).train(50) for budget in (0.005, 1_000))
    assert one.rounds == other.rounds == (37, 6)
    assert torch.equal(one.strategy.finish(), other.strategy.finish())


@pytest.mark.parametrize("adapts", [True, False])
def test_the_delay_makes_room_for_a_slow_workers_step(pair, adapts):
    run = pair(10, AutoConfig(adapts=adapts)).train(FIRST_STEPS)
    for longest_step, delay in ((6, 4), (1, 1)):
        run.strategy.allow_for_skips([1, longest_step])
        assert run.train(13).rounds == (8, delay)


def test_a_driver_can_rule_gradients_out(pair):
    assert pair(1_000, gradients=False).train(50).rounds == (8, 1)


def test_workers_that_skip_steps_keep_to_rounds():
    run = Pair(1_000)
    run.strategy.allow_for_skips([1, 30])
    assert run.train(50).rounds == (8, 1)


@pytest.mark.parametrize(("budget", "stop"), [(0.05, 1), (0.05, 4), (0.05, 7), (0.05, 33), (1_000, 4), (1_000, 12)])
def test_a_resumed_run_keeps_its_choice_and_ends_bitwise_equal(pair, budget, stop):
    """At these steps it is undecided, has just chosen, or has a report or a fragment in flight."""
    whole, resumed = pair(budget).train(stop), pair(budget).train(1)
    for run in (whole, resumed):
        run.strategy.settle()
    saved = whole.strategy.shared | whole.strategy.local
    for name, tensor in (resumed.strategy.shared | resumed.strategy.local).items():
        tensor.copy_(saved[name])
    resumed.replicas.x.copy_(whole.replicas.x)
    resumed.engine.steps = stop
    resumed.engine.optimizer.instances[0].load_state_dict(copy.deepcopy(whole.engine.optimizer.instances[0].state_dict()))
    assert whole.train(30).rounds == resumed.train(30).rounds
    assert torch.equal(whole.strategy.finish(), resumed.strategy.finish())
    assert f"step {max(stop + 1, FIRST_STEPS)}: auto" in resumed.told[0]


@pytest.mark.parametrize("steps", [0, 2, FIRST_STEPS])
def test_a_run_may_end_before_any_round(pair, steps):
    run = pair(0.13).train(steps)
    mean = run.replicas.x.mean(0)
    assert (run.strategy.finish()[0] - mean).abs().mean() <= 0.002 * steps


@pytest.mark.parametrize("link", [None, pytest.param(10_000, marks=pytest.mark.slow)])
def test_on_a_gpu_it_mixes_no_devices(link):
    with FakeCuda() as gpu:
        result, _ = drive(gpu, AutoConfig(link=link, step_time=0.1).build(), steps=14, workers=2)
        assert result.is_cuda
        assert result.isfinite().all()


def test_a_state_of_the_time_when_auto_between_sites_was_plain_thin_link_goes_on():
    def attached(config):
        torch.manual_seed(0)
        module = nn.Linear(64, 64)
        attachment = attach(module, config.build(), StackedWorld(1))
        attachment.register_optimizer(adamw(module))
        return attachment

    old, new = attached(ThinLinkConfig()), attached(AutoConfig())
    for _ in range(9):
        old.module(torch.ones(64)).sum().backward()
        old.optimizer.step()
    new.load_state_dict(old.state_dict() | dict.fromkeys(ATTACH_STATE.stamp, 2))
    assert new.strategy.steps == 9
    assert torch.equal(new.strategy.x, old.strategy.x)
    assert torch.equal(new.strategy.rounds.anchor, old.strategy.anchor)


def test_the_speeds_of_uneven_workers_are_summed():
    reports = [measuring.Report(step=100, waiting=200, work=8), measuring.Report(step=300, waiting=5, work=8)]
    found = measuring.summarize_reports(torch.tensor(reports))
    assert (found.step, found.fastest_step, found.waiting, found.speed) == (300, 100, 5, 1333)


def test_a_latency_that_would_be_ignored_is_refused():
    with pytest.raises(ValueError, match="set link too"):
        AutoConfig(latency=0.1)


def resumed_among(workers, run):
    """Returns a run of so many workers that has the choice and the measures of ``run``, as after a resume."""
    other = Pair(run.budget, workers=workers).train(1)
    run.strategy.settle()
    for name in ("choice", "measures", "link"):
        other.strategy.shared[name].copy_(run.strategy.shared[name])
    return other


def test_a_run_that_is_resumed_by_one_worker_says_nothing_of_two(pair):
    assert resumed_among(1, pair(0.13).train(FIRST_STEPS)).train(60).told == []


def test_other_workers_get_their_own_verdict_and_the_same_choice_is_not_repeated(pair):
    told = resumed_among(3, pair(1).train(FIRST_STEPS)).train(60).told
    assert len(told) == 3, told
    assert "auto goes on with thin_link period=8" in told[0]
    assert "3 workers learn about" in told[1]
    assert "learning rate for 3 workers" in told[2]


def test_an_elastic_run_claims_no_speed_of_its_link_and_no_gain_before_its_first_exchanges(pair, monkeypatch):
    monkeypatch.setattr(StackedWorld, "elastic", True)
    (said,) = pair(1).train(FIRST_STEPS).told
    assert "period=8 fragments=8 delay=1" in said
    assert said.endswith("the first exchanges will show whether the link needs longer rounds)")
