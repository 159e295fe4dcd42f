"""One site cannot spoil a run: the others end with one sound model, and all are told."""

import math

import pytest
import torch
from torch.nn.parallel import DistributedDataParallel

import disttrain
from disttrain.driver.optimizers.learning_rates import WARM_UP_STEPS
from disttrain.elastic_runs.driver.member import SiteDiverged
from disttrain.hub.protocol.messages import RunTerms
from disttrain.hub.store import joining
from disttrain.optim import MuonConfig, optimizers
from disttrain.worlds.same_start import make_equal
from tests.integrations.broken_sites import LEARNED, STRATEGIES, nan_in_data, noise
from tests.integrations.sites import STEPS, Site, adamw, line as line, loss_of, network, together

QUICK = ("thin_link", "auto", "dpsgd")


@pytest.mark.parametrize("size", [math.nan, 3.0])
@pytest.mark.parametrize("name", [pytest.param(name, marks=[] if name in QUICK else [pytest.mark.slow]) for name in STRATEGIES])
def test_a_first_site_that_goes_wrong_once_is_left_out_and_recovers(line, caplog, name, size):
    settings = STRATEGIES[name]
    broken, healthy = together(line, settings | {"harm": noise(size, [34])}, settings)
    assert (broken.error, healthy.error) == (None, None)
    assert broken.digest == healthy.digest
    assert healthy.loss < LEARNED
    assert (broken.exchange.summary()["recoveries"], healthy.exchange.summary()["recoveries"]) == (1, 0)
    assert "the update of site site0 is" in caplog.text
    assert "goes back to the run's model" in caplog.text
    assert ("refined" in broken.exchange.attached.strategy.local) == (name == "auto")
    assert all(each.isfinite().all() for each in broken.exchange.attached.strategy.local.values())


class Lookahead(torch.optim.SGD):
    """Makes its slow weights in its constructor, and goes back half way to them in every step."""

    def __init__(self, model):
        super().__init__(model.parameters(), lr=0.05)
        self.state.update({each: {"slow": each.detach().clone()} for each in model.parameters()})

    @torch.no_grad()
    def step(self):
        for each in self.param_groups[0]["params"]:
            if each.grad is not None:
                each.copy_(self.state[each]["slow"].lerp_(each - self.param_groups[0]["lr"] * each.grad, 0.5))


OPTIMIZERS = {
    **{name: optimizers[name](lr=0.01, adamw_lr=0.01).build for name in ("muon", "cosmos", "soap")},
    "adagrad": lambda model: torch.optim.Adagrad(model.parameters(), lr=0.03),
    "rprop": lambda model: torch.optim.Rprop(model.parameters(), lr=0.003),  # with a state of zeros, it would hardly move
    "lookahead": Lookahead,
}


@pytest.mark.filterwarnings("ignore:rank=")
@pytest.mark.parametrize("name", OPTIMIZERS)
def test_after_a_recovery_every_optimizer_steps_as_a_new_one_would(line, name):
    site = Site(line, "alone", "local_sgd", OPTIMIZERS[name], noise(math.nan, [6]), period=4)
    for _ in range(8):
        site.make_step()
    assert site.exchange.summary()["recoveries"] == 1
    site.exchange.attached.fresh_steps = WARM_UP_STEPS
    twin, batch = network(), torch.randn(32, 16, generator=torch.Generator().manual_seed(0))
    twin.load_state_dict(site.model.state_dict())
    for model, optimizer in (site.model, site.optimizer), (twin, OPTIMIZERS[name](twin)):
        for _ in range(3):
            loss_of(model, batch).backward()
            optimizer.step()
            optimizer.zero_grad()
    torch.testing.assert_close(site.model.state_dict(), twin.state_dict())
    site.exchange.finish()


@pytest.mark.parametrize("size", [math.nan, 1e20])
def test_a_site_with_spoiled_weights_lasts_until_a_long_round_brings_it_back(line, size):
    site = Site(line, "alone", "local_sgd", harm=noise(size, [34]), period=32, steps=128).train()
    summary = site.exchange.summary()
    assert (site.error, summary["recoveries"], summary["non_finite_steps"]) == (None, 1, 30)
    assert site.loss < LEARNED


@pytest.mark.parametrize("bad", [0, 1])
@pytest.mark.parametrize(
    "optimizer", [adamw(10.0), lambda model: torch.optim.SGD(model.parameters(), 30.0)], ids=["AdamW", "SGD"]
)
def test_a_site_with_a_far_too_large_rate_ends_with_an_error_and_the_other_finishes(line, caplog, bad, optimizer):
    sites = together(line, *({"optimizer": optimizer if number == bad else None} for number in (0, 1)))
    broken, healthy = sites[bad], sites[1 - bad]
    assert isinstance(broken.error, SiteDiverged)
    assert "a learning rate that is too high" in str(broken.error)
    assert broken.loss < 5, "it holds the last common model"
    assert (healthy.error, healthy.step) == (None, STEPS)
    assert healthy.loss < 1.5 * LEARNED
    assert "its updates were not sound" in healthy.exchange.summary()["lost_workers"][bad]
    assert "learning rate of" in caplog.text


@pytest.mark.parametrize("name", ["thin_link", "gossip"])
def test_the_last_exchanges_are_guarded_and_so_are_the_buffers(line, name):
    def harm(site, batch):
        if site.step == STEPS - 1:
            site.model[0].weight.mul_(300)

    settings = STRATEGIES[name] | {"norm": True}
    broken, healthy = together(line, settings | {"harm": harm}, settings)
    assert broken.digest == healthy.digest
    assert healthy.loss < LEARNED


def test_steps_that_are_not_finite_are_told_counted_and_leave_the_statistics_alone(line, caplog):
    broken, healthy = together(line, {"harm": nan_in_data([30, 31, 50]), "norm": True}, {"norm": True})
    assert broken.digest == healthy.digest
    assert healthy.loss < LEARNED
    assert broken.exchange.summary()["non_finite_steps"] == 3
    assert "site site0 has had gradients that are not finite" in caplog.text
    assert "the gradients of 3 steps here" in caplog.text


def test_steps_that_are_not_finite_weigh_nothing(line):
    def harm(site, batch):
        nan_in_data([*range(32, 40), *range(40, 46)])(site, batch)
        if not noted:
            noted.append(site.note_shares())
        weights[site.step] = noted[0][-1] if noted[0] else None

    weights, noted = {}, []
    together(line, {"harm": harm, "strategy": "local_sgd", "period": 8}, {"strategy": "local_sgd", "period": 8})
    assert [weights[step] for step in (32, 40, 48, 56)] == [[0.5, 0.5], [0.0, 1.0], [0.2, 0.8], [0.5, 0.5]]


def test_a_site_whose_every_batch_is_bad_ends_and_the_other_is_told_why(line):
    healthy, broken = together(line, {}, {"harm": nan_in_data(range(STEPS))})
    assert "the gradients have not been finite for 20 steps" in str(broken.error)
    assert "have not been finite" in healthy.exchange.summary()["lost_workers"][1]
    assert healthy.loss < LEARNED


def test_a_run_that_diverges_as_a_whole_says_so_keeps_its_sound_model_and_leaves_its_line_usable(line):
    site = Site(line, "alone", optimizer=adamw(1e3)).train()
    assert "the run has diverged" in str(site.error)
    assert "guard=false" in str(site.error)
    assert all(map(torch.equal, site.model.parameters(), network().parameters()))
    assert Site(line, "alone").train().loss < LEARNED


def test_the_last_sound_model_has_sound_running_statistics(line):
    def harm(site, batch):
        losses.append(site.loss)
        site.model.train()
        if site.step >= 40:
            site.model[0].weight.mul_(1e4)

    losses = []
    site = Site(line, "alone", harm=harm, norm=True, steps=128).train()
    assert isinstance(site.error, SiteDiverged)
    assert site.loss < 2 * max(losses[24:40]) < losses[0] / 2


def test_muon_joins_a_run_of_adamw_that_waits_for_it(line):
    with joining.open_store(line) as store:
        store.create("terms", RunTerms(least=2).encode())
    first, second = together(line, {"steps": 16}, {"steps": 16, "optimizer": MuonConfig(lr=0.02, adamw_lr=0.01).build})
    assert (first.error, first.digest) == (None, second.digest)


@pytest.mark.parametrize("name", QUICK)
def test_the_limits_can_be_switched_off(line, name):
    site = Site(line, "alone", optimizer=adamw(10.0), guard=False, **STRATEGIES[name]).train()
    assert (site.error, site.exchange.summary()["recoveries"]) == (None, 0)


@pytest.mark.parametrize("settings", [{}, pytest.param({"fragments": 2, "period": 2}, marks=pytest.mark.slow)])
@pytest.mark.parametrize("muon", [0, 1])
def test_adamw_beside_muon_makes_the_first_ones_outer_step(line, caplog, muon, settings):
    builders = [MuonConfig(lr=0.02, adamw_lr=0.01).build if number == muon else None for number in (0, 1)]
    first, second = together(line, *(settings | {"optimizer": each} for each in builders))
    assert first.digest == second.digest
    assert first.loss < 2 * LEARNED
    assert "drifted" not in caplog.text
    assert "left out" not in caplog.text.replace("left out of a round", "")


# --- under torchrun ----------------------------------------------------------------------------------------------------------


def merges_buffers(world, bad, average):
    statistics = {"mean": torch.full((3,), float(world.rank)), "count": torch.tensor(world.rank)}
    if world.rank == 0:
        statistics["mean"][1] = bad
    make_equal(statistics, world, average)
    return statistics["mean"].tolist(), int(statistics["count"])


@pytest.mark.parametrize("bad", [math.nan, math.inf, 1e9])
@pytest.mark.parametrize(("average", "expected"), [(False, 1.0), (True, 1.5)])
def test_buffers_that_are_not_sound_count_for_nothing(workers, bad, average, expected):
    assert workers(3, merges_buffers, bad, average) == [([expected] * 3, 0)] * 3


def runs_away(world):
    model = DistributedDataParallel(network())
    optimizer = adamw(1e3 if world.rank else 1e-3)(model)
    disttrain.attach(model, optimizer, "local_sgd", period=2, steps=4)
    try:
        for _ in range(4):
            loss_of(model, torch.randn(8, 16)).backward()
            optimizer.step()
    except RuntimeError as error:
        return str(error)


@pytest.mark.new_processes
def test_a_fixed_run_ends_as_diverged_if_a_worker_runs_away(workers):
    assert all("diverged: after 2 steps the mean update is over 1,000 times" in each for each in workers(2, runs_away))
