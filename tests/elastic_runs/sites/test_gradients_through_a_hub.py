"""Under ``compressed``, every step of an elastic run is a round, and all sites make the same steps with their optimizers."""

import math
from copy import deepcopy

import pytest
import torch
from torch.nn.utils import clip_grad_norm_, parameters_to_vector

from disttrain.core.dtensors import gathered
from disttrain.core.errors import UserError
from disttrain.driver.optimizers.learning_rates import WARM_UP_STEPS
from disttrain.elastic_runs.driver.optimizer_state import load_whole_state, whole_state
from tests.integrations.broken_sites import nan_in_data
from tests.integrations.sharded_site import OPTIMIZERS, model_in
from tests.integrations.sites import Site, line as line, together
from tests.optim.sharded_modules import give_gradients

slow = pytest.mark.slow
STRAYED = "replaced by it"


def compressed(rule="ef14", **settings):
    return {"strategy": "compressed", "feedback": {"name": rule}} | settings


def assert_one_sound_model(sites, caplog):
    assert [site.error for site in sites] == [None] * len(sites)
    assert len({site.digest for site in sites}) == 1
    assert sites[0].loss < 0.5
    assert STRAYED not in caplog.text


@pytest.mark.parametrize("rule", ["econtrol", pytest.param("ef21", marks=slow), pytest.param("ef14", marks=slow)])
def test_a_newcomer_gets_the_optimizers_state_and_goes_on_bit_for_bit(line, caplog, monkeypatch, rule):
    monkeypatch.setattr(
        "disttrain.elastic_runs.driver.weights.ElasticWeights.sha256_of_the_vector", lambda attached: str(id(attached))
    )
    sites = together(line, compressed(rule), compressed(rule))
    assert "site1" in caplog.text.partition("has loaded the state")[0].rpartition("\n")[2]
    assert_one_sound_model(sites, caplog)
    first, second = (site.optimizer.state_dict()["state"] for site in sites)
    assert all(torch.equal(first[number][key], second[number][key]) for number in first for key in first[number])


def test_all_step_at_the_first_sites_rates_and_a_newcomer_replays_with_them(line, caplog):
    def with_own_rates(site, batch):
        site.optimizer.param_groups[0]["lr"] = 1e-2 / (1 + site.step / 32)

    sites = together(line, compressed(harm=with_own_rates), compressed())
    assert_one_sound_model(sites, caplog)
    assert sites[1].optimizer.param_groups[0]["lr"] == 1e-2


def test_a_loops_clipping_reaches_the_mean_also_at_a_site_that_replays_steps(line, caplog, monkeypatch):
    """Each site's gradient has the same norm, 2, in a direction of its own. A mean of clipped ones would be shorter than 1."""
    lengths = []

    def make_step(site):
        before = parameters_to_vector(site.model.parameters()).detach()
        for parameter in site.model.parameters():
            parameter.grad = torch.zeros_like(parameter)
        site.model[0].bias.grad[site.world.rank] = 2.0
        clip_grad_norm_(site.model.parameters(), 1.0)
        step = site.step
        site.optimizer.step()
        if site.step == step + 1 > 2 * WARM_UP_STEPS:
            moved = before - parameters_to_vector(site.model.parameters()).detach()
            lengths.append((int(moved.count_nonzero()), float(moved.norm())))

    monkeypatch.setattr(Site, "make_step", make_step)
    settings = compressed(optimizer=lambda model: torch.optim.SGD(model.parameters(), 1.0), compressor={"name": "identity"})
    sites = together(line, settings, settings)
    assert ([site.error for site in sites], sites[0].digest) == ([None, None], sites[1].digest)
    assert STRAYED not in caplog.text
    of_both = [length for senders, length in lengths if senders == 2]
    assert of_both == pytest.approx([1.0] * max(1, len(of_both)), rel=1e-3)


def huge_data(site, batch):
    if site.step == 30:
        batch.mul_(1e4)


@pytest.mark.parametrize(
    ("harm", "words"), [(huge_data, "and is left out"), pytest.param(nan_in_data([30, 31]), "are not finite", marks=slow)]
)
def test_a_broken_site_is_left_out_and_keeps_its_optimizer(line, caplog, harm, words):
    sites = together(line, compressed("ef21"), compressed("ef21"), compressed("ef21", harm=harm))
    assert words in caplog.text
    assert "fresh optimizer" not in caplog.text
    assert_one_sound_model(sites, caplog)


def test_the_shared_estimate_forgets_a_site_that_has_left(line):
    def leaves(site, batch):
        if site.step >= 30:
            site.exchange.finish()
            raise RuntimeError("it has left")

    first, second = together(line, compressed("ef21"), compressed("ef21", harm=leaves))
    assert (first.error, str(second.error)) == (None, "it has left")
    strategy = first.exchange.attached.strategy
    assert strategy.local["estimate"].any()
    torch.testing.assert_close(strategy.shared["mean_estimate"], strategy.local["estimate"])


@slow
def test_a_site_whose_gradients_are_never_finite_ends(line):
    [site] = together(line, compressed(harm=lambda site, batch: batch.fill_(math.nan)))
    assert "the gradients have not been finite for 20 steps" in str(site.error)


def test_a_missing_gradient_is_refused_unless_the_strategy_expects_that(line, caplog):
    site = Site(line, "alone", **compressed())
    assert "what the loop does before sees this worker's own gradient" in caplog.text
    site.model[0](torch.ones(1, 16)).sum().backward()
    with pytest.raises(UserError, match=r"2\.weight has no gradient in this step: freeze it, or set the strategy's find_unused"):
        site.optimizer.step()
    site.exchange.finish()


def test_a_parameter_that_nobody_has_used_does_not_move(line):
    site = Site(line, "alone", **compressed(find_unused_parameters=True))
    used, unused = (layer.weight.clone() for layer in (site.model[0], site.model[2]))
    site.model[0](torch.ones(1, 16)).sum().backward()
    site.optimizer.step()
    assert (torch.equal(site.model[0].weight, used), torch.equal(site.model[2].weight, unused)) == (False, True)
    site.exchange.finish()


def trained_on(world, kind, state=None):
    """Makes three steps, or takes their ``state``. Returns that state, and the change in three more."""
    model = model_in(world)
    optimizer = OPTIMIZERS[kind](model)

    def train(steps):
        for step in steps:
            give_gradients(model, step)
            model.layers[4].zero_grad()
            optimizer.step()
        return torch.cat([gathered(each.detach()).flatten() for each in model.parameters()])

    if state is not None:
        load_whole_state(optimizer, state.__getitem__)
    before = train(range(3 * (state is None)))
    state = deepcopy(whole_state(optimizer, keeps=True))
    return state, before - train(range(3, 6))


@pytest.mark.parametrize("kind", ["cosmos", pytest.param("adamw", marks=slow), pytest.param("muon", marks=slow)])
def test_whole_and_sharded_optimizers_take_each_others_states(workers, kind):
    state, change = trained_on(None, kind)
    [(shards_state, _), _] = workers(2, trained_on, kind)
    assert [own.keys() for own in shards_state] == [own.keys() for own in state]
    for taken in (trained_on(None, kind, shards_state), workers(2, trained_on, kind, state)[0]):
        torch.testing.assert_close(taken[1], change, atol=1e-3, rtol=0)  # weight decay sees other weights
