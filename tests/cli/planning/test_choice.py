"""The choice for a link: ddp where it is fast, longer rounds where it is thin, and one machine alone where that is best."""

import re

import pytest
import torch

from disttrain.cli.planning.advice import daily_use
from disttrain.cli.planning.choice import (
    ForecastInputs,
    Worker,
    forecast,
    forecast_of_auto,
    forecast_to_take,
    forecasts,
    not_worth_adding,
    rehearsal_of,
)
from disttrain.cli.planning.command import advice, better_row, learning_rate
from disttrain.cli.planning.prediction import Link, rehearse
from disttrain.compression import PowerSGD
from disttrain.core.parameters import Layout, ParameterSlice
from disttrain.strategies import CompressedConfig, DDPConfig, RareGossipConfig, ThinLinkConfig
from disttrain.strategies.auto.gradients import CONFIGS
from disttrain.strategies.auto.step_time import TIE

STEP = 0.1


def matrices(number, width):
    return Layout(
        tuple(ParameterSlice(f"{each}.weight", (width, width), each * width**2) for each in range(number)), number * width**2
    )


SMALL, HUGE = matrices(8, 64), matrices(480, 4096)


def situation(budget, speeds=(1, 1), layout=SMALL, steps=2_000):
    """``budget`` is in bits for each parameter and step of the fastest worker; one for all, or one for each."""
    budgets = budget if isinstance(budget, tuple) else [budget] * len(speeds)
    links = [Link(each * layout.numel / STEP) for each in budgets]
    workers = (Worker(STEP * max(speeds) / speed, link) for speed, link in zip(speeds, links, strict=True))
    return ForecastInputs(layout, tuple(workers), "muon", steps)


@pytest.mark.parametrize("sites", [4, 16])
def test_through_a_bucket_a_gossiping_site_downloads_one_model_in_16_bits_in_a_round(sites):
    rounds_in_a_day = 24 * 3600 / (RareGossipConfig().period * STEP)
    use = daily_use(RareGossipConfig(), situation(5_000, speeds=(1,) * sites))
    assert use.downloaded_bytes / sites == pytest.approx(rounds_in_a_day * 2 * SMALL.numel, rel=0.05)


def test_the_slower_the_link_the_less_is_sent_until_one_machine_is_better():
    situations = [situation(budget)._replace(has_gpus=True) for budget in (5_000, 500, 100, 29, 4, 0.13, 0.03, 0.002)]
    taken = [advice(each)["use"].replace("strategy.", "").removeprefix("name=").split(" period")[0] for each in situations]
    coded = ["quantized", "quantized bits=2", "quantized bits=2 delay=1"]
    assert taken == ["ddp", "ddp_cast", *coded, "auto", "auto", "one machine alone"]
    assert ["recipe stays as it is" in learning_rate(each) for each in situations] == [True] * 5 + [False] * 3
    sent = [forecast_of_auto(each).wire_bytes for each in situations]
    assert sent == sorted(sent, reverse=True)


@pytest.mark.parametrize("budget", [0.005, 0.03, 32])
def test_rounds_hide_the_link_at_any_budget(budget):
    alone, ddp, *_, rounds = forecasts(situation(budget))
    assert (alone.step_seconds, alone.speedup) == (2 * STEP, 1)
    assert ddp.step_seconds == pytest.approx(STEP * (1 + 32 / budget))
    assert rounds.waiting < 0.02
    assert rounds.strategy.period == 8 or rounds.strategy.period * budget < 1.35


def test_billions_of_parameters_need_no_memory():
    """Their vector would take 32 GB."""
    _, ddp, cast, _, coded, late, rounds = forecasts(situation(0.13, layout=HUGE))
    assert all(2 < 8 * each.wire_bytes / HUGE.numel < 2.15 for each in (coded, late))
    assert (ddp.wire_bytes, cast.wire_bytes) == pytest.approx((4 * HUGE.numel, 2 * HUGE.numel), rel=1e-3)
    assert rounds.wire_bytes * rounds.strategy.period == pytest.approx(HUGE.numel / 8 * (1 + 32 / 1024), rel=0.01)


@pytest.mark.parametrize("config", [DDPConfig(), ThinLinkConfig(period=2), CompressedConfig(compressor=PowerSGD())], ids=str)
def test_a_stand_in_predicts_what_the_model_itself_would(config):
    layout = matrices(5, 512)
    where = situation(0.1, layout=layout)
    whole = rehearse(config.build(), torch.zeros(1, layout.d), layout, 2)
    assert forecast(config, where).step_seconds == pytest.approx(whole.step_seconds(STEP, where.link), rel=0.02)


def test_what_hardly_beats_one_machine_is_not_advised():
    """The second worker adds 4 % and 9 %."""
    hardly, enough = (advice(situation(1e6, speeds=(100, slower))) for slower in (4, 9))
    assert (hardly["use"], enough["use"]) == ("one machine alone", "strategy.name=ddp")
    assert hardly["auto"] == enough["auto"] == "would use gradients in every step, as ddp does with less memory"


def test_a_row_that_beats_autos_rounds_is_advised_and_rounds_that_beat_gradients_are_named():
    short, thin, alone = situation(2.2, steps=8), situation(0.1), situation(100, speeds=(1,))
    assert "thin_link" in advice(short)["auto"]
    assert advice(short)["use"] == "strategy.name=quantized strategy.bits=2 strategy.delay=1"
    costly = situation(4)._replace(has_gpus=True)
    assert re.fullmatch("thin_link .* needs a recipe of its own", better_row(costly, forecasts(costly)))
    assert better_row(thin, forecasts(thin)) == better_row(alone, forecasts(alone)) == ""


def test_a_run_that_is_shorter_than_a_round_is_left_to_one_machine():
    short, long = (advice(situation(0.03, steps=steps)) for steps in (9, 2_000))
    assert short["use"] == "one machine alone"
    assert "a longer run" in short["because"]
    assert (long["use"], long["by hand"].split()[0]) == ("strategy.name=auto", "strategy.name=thin_link")
    assert short["auto"] == long["auto"], "auto does not shorten its rounds for a short run"


def test_the_choice_can_be_written_on_the_command_line():
    rounds = forecasts(situation(0.03))[-1]
    assert (
        str(rounds) == f"thin_link period={rounds.strategy.period} fragments=8 delay={rounds.strategy.delay} refines_steps=true"
    )


@pytest.mark.parametrize(("steps", "refines"), [(255, False), (256, True), (None, True)])
def test_steps_are_refined_in_the_runs_in_which_auto_refines_them(steps, refines):
    rounds = forecasts(situation(1, steps=steps))[-1]
    assert ("refines_steps=true" in str(rounds)) == refines
    assert rounds.worth is not None


def test_uneven_workers_step_at_the_sum_of_their_speeds():
    alone, ddp, *_ = forecasts(situation(1e6, speeds=(3, 1)))
    assert alone.step_seconds / ddp.step_seconds == pytest.approx(4 / 3, rel=1e-3) == ddp.speedup


def test_a_machine_is_not_worth_adding_if_it_is_too_slow_or_its_link_is():
    assert not_worth_adding(situation(1, speeds=(3, 1))) == {}
    assert not_worth_adding(situation(1e6, speeds=(1, 40))) == {0: pytest.approx(1.025, abs=1e-3)}
    ((worker, gain),) = not_worth_adding(situation((10, 0.01, 10), speeds=(1, 1, 1))).items()
    assert worker == 1
    assert gain < 1


@pytest.mark.parametrize("has_gpus", [False, True])
def test_no_row_of_gradients_beats_the_advised_one(has_gpus):
    for budget in (1, 2, 4, 8, 13, 20, 50, 200, 1_000):
        where = situation(budget)._replace(has_gpus=has_gpus)
        assert TIE * forecast_to_take(where).speedup >= max(forecast(each, where).speedup for each in CONFIGS.values())


@pytest.mark.parametrize(("hosts", "devices"), [(2, 1), (3, 1), (5, 1), (2, 2), (4, 2)])
@pytest.mark.parametrize("link", [Link(1e6), Link(1e9, 0.2)], ids=["thin", "far"])
def test_the_model_of_a_step_has_the_messages_that_the_strategies_send(hosts, devices, link):
    where = ForecastInputs(matrices(4, 256), (Worker(STEP, link),) * hosts, devices=devices)
    for way, config in CONFIGS.items():
        dry_run = rehearsal_of(config, where.layout, hosts, host=where.host)
        assert where.model.time(way, link, STEP, 0.0).total == pytest.approx(dry_run.step_seconds(STEP, link), rel=0.02), way
