"""``auto`` in real processes: through our loop, ``attach``, and a hub."""

import json
import time
from itertools import dropwhile

import pytest
import torch
from torch import nn

import disttrain
from disttrain.config import load_config
from disttrain.core.hashes import sha256_of
from disttrain.strategies import AutoConfig
from disttrain.strategies.auto.strategy import FIRST_STEPS
from tests.swaps import swap_to
from tests.training.own_script import run_script
from tests.training.small_run import interrupted, train, write_config

pytestmark = pytest.mark.slow
AUTO = ("strategy.name=auto", "training.validate_every=0")
THIN, FAST = (("strategy.step_time=100ms", f"strategy.link={link}") for link in ("20kbit", "100gbit"))


def strategy_of(folder):
    return load_config(folder / "config.yaml").config.strategy


def periods(folder):
    return [json.loads(line).get("period") for line in (folder / "metrics.jsonl").read_text().splitlines()]


def test_simulated_equals_real(parity):
    parity(*(AutoConfig(link=link, step_time=0.1).build for link in (10_000, 10**11)), sizes=(2,))


@pytest.mark.parametrize("given", [THIN, FAST], ids=["rounds", "gradients"])
def test_resumed_equals_uninterrupted(launched, tmp_path, given):
    options = (*AUTO, *given, *swap_to("adamw"), "training.steps=40")
    straight, resumed = interrupted(launched, 2, write_config(tmp_path), tmp_path, *options, stop=13)
    assert len({own for own, _ in (*straight, *resumed)}) == 1
    assert (periods(tmp_path / "halves")[-1] > 8) == (given == THIN)
    assert strategy_of(tmp_path / "halves").name == "auto"
    console = (tmp_path / "halves" / "logs" / "console.log").read_text()
    assert f"step {FIRST_STEPS}: auto has chosen" in console
    assert "step 14: auto goes on with" in console


def test_a_long_run_goes_on_refining_its_steps_after_a_resume(launched, tmp_path):
    options = (*AUTO, *THIN, *swap_to("adamw"), "training.steps=256")
    straight, resumed = interrupted(launched, 2, write_config(tmp_path), tmp_path, *options, stop=13)
    assert len({own for own, _ in (*straight, *resumed)}) == 1
    assert (tmp_path / "halves" / "logs" / "console.log").read_text().count("refines_steps=true") == 2


@pytest.mark.timed
def test_a_fast_link_is_measured_and_gets_gradients(launched, tmp_path):
    launched(2, train, write_config(tmp_path), tmp_path / "run", *AUTO, "launch.emulated_step_time=400ms", "training.steps=10")
    assert periods(tmp_path / "run") == [1, 1]


def test_one_worker_has_nothing_to_choose(launched, tmp_path):
    launched(1, train, write_config(tmp_path), tmp_path / "run", *AUTO, "training.steps=2")
    assert strategy_of(tmp_path / "run").name == "ddp"


def test_a_folder_in_which_an_earlier_release_has_written_its_choice_resumes_with_it(launched, tmp_path):
    chosen = ("strategy.name=thin_link", "strategy.delay=3", "training.validate_every=0")
    config = write_config(tmp_path)
    straight = launched(2, train, config, tmp_path / "straight", *chosen)
    launched(2, train, config, tmp_path / "run", *chosen, "training.stop_after=10")
    resumed = launched(2, train, config, tmp_path / "run", *AUTO, "training.resume=auto")
    assert resumed[0][0] == straight[0][0]
    assert strategy_of(tmp_path / "run") == strategy_of(tmp_path / "straight")


def test_a_script_with_run_refines_its_steps_and_resumes_bitwise(launched, tmp_path):
    def overrides(name, *more):
        return (f"run.directory={tmp_path / name}", "strategy.name=auto", *THIN, "recording.report=false", *more)

    launched(2, run_script, *overrides("straight"))
    launched(2, run_script, *overrides("halves", "training.stop_after=130"))
    launched(2, run_script, *overrides("halves", "training.resume=auto"))
    straight, halves = (json.loads((tmp_path / name / "summary.json").read_text()) for name in ("straight", "halves"))
    assert straight["weights_sha256"] == halves["weights_sha256"]
    assert min(periods(tmp_path / "halves")) >= 8
    assert "every 4 steps of a round isotropic" in (tmp_path / "halves" / "logs" / "console.log").read_text()


def own_loop(world, wrapped, steps):
    torch.manual_seed(0)
    module = nn.Sequential(nn.Linear(8, 32), nn.ReLU(), nn.Linear(32, 1))
    model = module if wrapped is None else nn.parallel.DistributedDataParallel(module, **wrapped)
    optimizer = torch.optim.AdamW(module.parameters(), lr=0.01)
    exchange = disttrain.attach(model, optimizer, "auto", link="100gbit", step_time="1s")
    torch.manual_seed(world.rank)
    for _ in range(steps[world.rank]):
        x = torch.randn(32, 8)
        (model(x) - x.sum(1, keepdim=True)).square().mean().backward()
        optimizer.step()
        optimizer.zero_grad()
    period, before = exchange.attached.strategy.metrics.get("period"), sha256_of(module.state_dict())
    exchange.finish()
    return period, before, sha256_of(module.state_dict())


def test_attach_averages_gradients_in_ddp(workers):
    one, other = workers(2, own_loop, {}, (20, 20))
    assert one == other
    assert one[0] == 1


@pytest.mark.parametrize(("wrapped", "steps"), [(None, (30, 2)), ({"static_graph": True}, (20, 20))])
def test_attach_keeps_to_rounds_where_ddp_cannot_help_and_workers_may_end_apart(workers, wrapped, steps):
    one, other = workers(2, own_loop, wrapped, steps)
    assert one[0] == 8
    assert one[2] == other[2]


def slowly(config, folder, *overrides):
    def sleep_in_steps(session):
        after_step = session.strategy.after_step
        session.strategy.after_step = lambda: (after_step(), time.sleep(0.1 * (len(session.world.members) < 3)))

    return train(config, folder, *overrides, before_fit=sleep_in_steps)


def test_an_elastic_run_chooses_and_a_newcomer_takes_its_choice_over(elastic, tmp_path):
    (tmp_path / "run").mkdir()
    run = elastic(2, slowly, write_config(tmp_path), tmp_path / "run", *AUTO, "training.steps=200")
    run.wait_until(lambda: run.run_state.newest.step > 20)
    run.wait_for(run.join())
    results = run.results()
    assert sorted(results) == [0, 1, 2], run.accounts()
    assert len({own for own, _ in results.values()}) == 1
    chosen = dropwhile(lambda period: period is None, periods(tmp_path / "run"))  # the first round may be late
    assert min(chosen) >= 8
