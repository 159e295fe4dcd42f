"""Sites whose rounds are late go on making steps, agree on every anchor, and end with one model."""

import logging
import random
import threading
import time
from concurrent.futures import ThreadPoolExecutor

import pytest
import torch
from torch import nn

import disttrain
from disttrain.elastic_runs.driver import ticks
from disttrain.hub.protocol import rules
from disttrain.hub.protocol.connection import Timeouts
from disttrain.hub.protocol.messages import Record, RunTerms
from disttrain.hub.store import joining
from disttrain.recording.summary import summary_lines
from disttrain.strategies import AutoConfig, ThinLinkConfig
from disttrain.strategies.roles import round_engine_of
from disttrain.worlds.timer import Effort
from tests.hub.protocol.simulated_clock import SettableClock
from tests.hub.store.memory import Faults, FaultyStore, MemoryObjects, MemoryStore
from tests.waiting import wait_until

STEPS, MOST_SITES, STEP_SECONDS = 120, 3, 0.012
EXACT = ThinLinkConfig(period=4, fragments=2, delay=2, compressor={"name": "identity"}, waits=False, guard=False)


class Run:
    """Sites as threads, each with a link of its own to a store in memory."""

    def __init__(self, folder, monkeypatch):
        monkeypatch.chdir(folder)
        self.line, self.shared = joining.new_line(str(folder / "store")).text(), MemoryObjects()
        self.timeouts = Timeouts(silence=1.0, stuck=60, unreachable=60)
        self.clock = SettableClock()
        self.sites, self._threads, self._training = [], ThreadPoolExecutor(MOST_SITES), []
        monkeypatch.setattr(joining, "open_store", lambda _: FaultyStore(MemoryStore(self.shared), seed=len(self.sites)))
        monkeypatch.setattr(Timeouts, "from_timeout", lambda _: self.timeouts)
        monkeypatch.setattr("disttrain.hub.protocol.connection.Clock", lambda: self.clock)

    def add(self, strategy=EXACT, **settings):
        self.sites.append(Site(self.line, len(self.sites), strategy, **settings))
        return self.sites[-1]

    def start(self, *sites):
        self._training += [self._threads.submit(site.train) for site in sites]

    def together(self, number=2, strategy=EXACT, **settings):
        """Returns sites that have all been in a round, and stand still until :meth:`start`."""
        self.add(strategy, **settings).exchange.training.membership.site.start()
        for _ in range(1, number):
            self.add(strategy, **settings)
        while any(len(site.log.last.contributors) < number for site in self.sites):
            for site in self.sites:
                site.make_step()
            time.sleep(0.03)
        return self.sites

    def end(self):
        for each in self._training:
            each.result(120)
        first, *others = self.sites
        for site in others:
            assert torch.equal(site.model.weight, first.model.weight)
            assert all(torch.equal(first.anchors.get(tick, anchor), anchor) for tick, anchor in site.anchors.items())

    @property
    def records(self):
        found = (Record.decode(data) for name, data in list(self.shared.objects.items()) if name.startswith("record/"))
        return sorted(found, key=lambda each: each.number)


class Site:
    """Each of its steps raises one weight from 0 to 1, which no other step of any site touches."""

    def __init__(self, line, number, strategy, **settings):
        self.number, self.model = number, nn.Embedding(STEPS, MOST_SITES, _weight=torch.zeros(STEPS, MOST_SITES))
        self.optimizer = torch.optim.SGD(self.model.parameters(), lr=1.0)
        self.scheduler = torch.optim.lr_scheduler.LambdaLR(self.optimizer, lambda _: 1.0)
        settings |= {"steps": STEPS, "join": line, "site_name": f"site{number}", "scheduler": self.scheduler}
        self.exchange = disttrain.attach(self.model, self.optimizer, strategy, **settings)
        self.strategy = self.exchange.attached.strategy
        self.engine = round_engine_of(self.strategy)
        self.log, self.link = self.strategy.world.log, self.strategy.world.log.connection.store
        self.trained, self.anchors, self.before_step = [], {}, lambda: None
        tick = self.strategy.after_step

        def noting_tick():
            tick()
            self.anchors[self.strategy.steps] = self.engine.anchor.clone()

        self.strategy.after_step = noting_tick

    def make_step(self):
        self.before_step()
        assert self.scheduler.last_epoch == self.exchange.step
        self.trained.append(self.exchange.step)
        (-self.model.weight[self.exchange.step, self.number]).backward()
        time.sleep(STEP_SECONDS)
        self.optimizer.step()
        self.optimizer.zero_grad()
        self.scheduler.step()

    def make_steps(self, number):
        for _ in range(number):
            self.make_step()

    def train(self):
        while not self.exchange.should_stop:
            self.make_step()
        self.exchange.finish()

    @property
    def counted(self):
        """By how much each of its steps is in its model."""
        return self.model.weight.detach()[self.trained, self.number]


@pytest.fixture
def run(tmp_path, monkeypatch):
    run = Run(tmp_path, monkeypatch)
    yield run
    for site in run.sites:
        site.log.connection.give_up("the test is over")


@pytest.mark.parametrize("seed", [pytest.param(seed, marks=[pytest.mark.slow] * (seed >= 2)) for seed in range(12)])
def test_whenever_rounds_land_anchors_are_equal_and_no_step_counts_twice(run, seed, monkeypatch):
    monkeypatch.setattr(rules, "FEWEST_KEPT", rules.MOST_KEPT)
    draw = random.Random(seed)
    run.timeouts = Timeouts(draw.choice([0.08, 0.3]), 60, 60)
    strategy = EXACT.model_copy(update={"fragments": draw.choice([1, 2, 4]), "delay": draw.randint(1, 4)})
    sites = run.together(draw.randint(2, MOST_SITES), strategy)
    for site in sites:
        site.link.faults = Faults(*(draw.choice([0, 0.05]) for _ in range(4)), sleep_seconds=draw.choice([0.002, 0.06]))
        pauses = [draw.uniform(0, 0.4) * (draw.random() < 0.02) for _ in range(STEPS)]
        site.before_step = lambda pauses=pauses: time.sleep(pauses.pop())
    run.start(*sites)
    for _ in range(3):
        cut_off = draw.sample(sites, draw.randint(1, len(sites)))
        for is_down in (True, False):
            for site in cut_off:
                site.link.down = is_down
            time.sleep(draw.uniform(0.1, 0.4))
    run.end()
    history = torch.cat([*sites[0].anchors.values(), sites[0].engine.anchor])
    at_first = history.gather(0, (history > 1e-5).int().argmax(0, keepdim=True))
    assert (history <= at_first + 1e-5).all(), "a step has raised the anchor in two rounds"
    assert history.max() <= 1 + 1e-5
    parts = [part for record in run.records for part in record.contributions]
    assert any(part.late for part in parts)
    for site in sites:
        assert site.exchange.step == STEPS
        assert sum(part.progress.steps for part in parts if part.worker == site.number) <= len(site.trained)


@pytest.mark.parametrize("strategy", [EXACT, "auto"], ids=["thin_link", "auto"])
def test_sites_that_lose_the_store_make_all_steps_and_finish_with_one_model_once_it_is_back(run, strategy):
    sites = run.together(strategy=strategy)
    for site in sites:
        site.link.down = True
    run.start(*sites)
    wait_until(lambda: all(site.trained[-1] == STEPS - 1 for site in sites))
    for site in sites:
        site.link.down = False
    run.end()
    for site in sites:
        assert site.counted[-50:].mean() == pytest.approx(0.5, abs=0.15)
        summary = site.exchange.summary()
        assert (summary["status"], summary["steps"]) == ("finished", STEPS)
        assert summary["late_steps"] > 50
        assert "for the last exchanges" in "".join(summary_lines(summary, None))


@pytest.mark.parametrize("kept", [rules.MOST_KEPT, 2], ids=["replay", "snapshot"])
def test_a_site_that_has_trained_alone_is_averaged_with_the_run_and_not_added_to_it(run, kept, monkeypatch, caplog):
    caplog.set_level(logging.INFO, "disttrain")
    monkeypatch.setattr(rules, "kept_rounds", lambda *_: kept)
    first, second = run.together()
    second.link.down = True
    second.make_steps(36)
    first.make_steps(6)
    wait_until(lambda: first.log.last.lost)
    first.before_step = lambda: time.sleep(0.03)
    first.make_steps(30)
    own, others = second.trained[-30:-6], first.trained[-30:-12]
    second.link.down, second.before_step = False, first.before_step
    run.start(first, second)
    run.end()
    assert ("has loaded the state" in caplog.text) == (kept == 2)
    weights = first.model.weight.detach()
    assert 0.2 < weights[own, 1].median() < 0.8
    assert weights[own, 1].median() + weights[others, 0].median() == pytest.approx(1, abs=0.15)
    counted = sum(part.progress.steps for record in run.records for part in record.contributions if part.worker == 1)
    assert len(second.trained) - 8 <= counted <= len(second.trained)


def test_a_site_that_evaluates_is_not_waited_for_nor_lost_and_gets_the_result(run):
    first, second, third = run.together(3)
    first.before_step = second.before_step = lambda: time.sleep(0.1 * (2 in first.log.last.members and first.exchange.step < 90))
    with third.exchange.exported():
        run.start(first, second)
        wait_until(lambda: first.exchange.step == STEPS)
    run.start(third)
    run.end()
    assert sum(record.contributors == [0, 1] and 2 in record.paused for record in run.records) > 3
    assert not any(record.lost for record in run.records)
    assert run.records[-1].contributors == [0, 1, 2]


def test_beyond_the_limit_a_site_says_so_and_waits(run, monkeypatch, caplog):
    assert ticks.MOST_STEPS_ALONE >= 1000
    monkeypatch.setattr(ticks, "MOST_STEPS_ALONE", 20)
    (site,) = run.together(1)
    site.link.down, before = True, site.exchange.step
    run.start(site)
    wait_until(lambda: "it waits until rounds close again" in caplog.text)
    time.sleep(0.3)
    assert 16 <= site.exchange.step - before <= 20 + 3 * EXACT.period
    site.link.down = False
    run.end()
    assert site.exchange.summary()["waits"]["too_long_alone"] > 0.25
    assert site.counted.tolist() == pytest.approx([1.0] * STEPS)


def test_a_round_is_late_only_after_the_time_of_the_steps_that_it_was_to_overlap(run):
    run.timeouts = Timeouts(silence=1.0, stuck=1e9, unreachable=1e9)
    (site,) = run.together(1, AutoConfig(step_time="10min", link="1mbit", waits=False))
    site.make_steps(20)
    site.link.down, before = True, site.exchange.step
    run.start(site)
    time.sleep(0.5)
    run.clock.ahead += 9 * 60
    time.sleep(0.5)
    assert site.exchange.step <= before + 2 * site.strategy.period < STEPS - 1
    run.clock.ahead += 10 * 60 * (site.engine.delay + 1)
    wait_until(lambda: site.trained[-1] == STEPS - 1)
    site.link.down = False
    run.end()


@pytest.mark.parametrize("waits", [False, True])
def test_training_waits_for_the_least_number_of_sites_and_the_summary_says_so(run, waits):
    MemoryStore(run.shared).create("terms", RunTerms(least=2).encode())
    first = run.add(AutoConfig(waits=waits))
    run.start(first)
    wait_until(lambda: first.exchange.step == 4)
    time.sleep(0.3)
    assert first.exchange.step == 4
    run.start(run.add(AutoConfig(waits=waits)))
    run.end()
    assert first.exchange.summary()["waits"]["too_few_sites"] > 0.25
    assert "for --min-workers" in "".join(summary_lines(first.exchange.summary(), None))


def test_a_state_that_is_saved_in_an_outage_resumes_with_every_step_once(run):
    (site,) = run.together(1)
    site.link.down = True
    site.make_steps(30)
    state, step = site.exchange.state_dict(), site.exchange.step
    site.log.connection.give_up("it was killed")
    run.shared, run.sites = MemoryObjects(), []
    again = run.add()
    again.exchange.load_state_dict(state)
    again.scheduler.load_state_dict(site.scheduler.state_dict())
    assert again.exchange.step == step
    again.train()
    assert again.model.weight[:, 0].tolist() == pytest.approx([1.0] * STEPS)


def test_sites_that_vote_for_an_end_while_rounds_are_late_end_at_one_step(run):
    first, second = run.together()
    first.link.down = second.link.down = True
    for site, steps in ((first, 25), (second, 10)):
        site.make_steps(steps)
        site.exchange.validated(1.0, 10, is_enough=True)
        site.before_step = lambda: time.sleep(0.05)
    first.link.down = second.link.down = False
    run.start(first, second)
    run.end()
    assert 25 < first.exchange.step == second.exchange.step < STEPS


def test_with_an_equal_pace_a_slow_site_misses_no_step(run):
    run.timeouts = Timeouts(10, 60, 60)
    first = run.add(pace="equal")
    first.exchange.training.membership.site.start()
    second = run.add(pace="equal")
    is_in = threading.Event()
    first.before_step = lambda: is_in.set() if len(first.log.last.members) == 2 else is_in.wait(0.05)
    second.before_step = lambda: time.sleep(STEP_SECONDS)
    run.start(first, second)
    run.end()
    assert second.trained[-80:] == list(range(STEPS - 80, STEPS))


@pytest.mark.parametrize("has_outage", [False, True], ids=["on time", "outage"])
def test_a_site_that_skips_nearly_all_steps_does_not_outrun_the_one_that_makes_them(run, has_outage):
    run.timeouts = Timeouts(10, 60, 60)
    fast, slow = run.together()
    for site in (fast, slow):
        balancer = site.exchange.attached.balancer
        balancer.measures = False  # so the verdict below stays, however busy the machine is
        balancer.receive_efforts({0: Effort(busy=8 * 250_000, steps=8, work=8, may_skip=1)})
        balancer.table.change_pace(balancer.step + 1, [1000, 3])
        site.link.down = has_outage
    fast.before_step = lambda: time.sleep(0.01)
    run.start(fast, slow)
    wait_until(lambda: fast.exchange.step > STEPS // 3)
    fast.link.down = slow.link.down = False
    run.end()
    assert len(slow.trained) < STEPS // 4
    assert len(fast.trained) > 0.9 * STEPS


def test_sites_that_meet_in_every_step_find_together_again_after_an_outage(run):
    run.timeouts = Timeouts(0.4, 600, 600)
    sites, received = run.together(), []
    for site in sites:
        site.link.down = True
        site.before_step = lambda site=site: received.append(site.strategy.world.gather(torch.zeros(1, 1)).shape[1])
    for site, steps in zip(sites, (10, 25), strict=True):
        site.make_steps(steps)
    assert set(received) == {1}
    for site in sites:
        site.link.down = False
    wait_until(lambda: all(site.log.connection.is_in_touch for site in sites))
    run.start(*sites)
    run.end()
    assert received.count(2) > 20


def test_a_site_whose_empty_steps_are_slow_still_trains(run):
    first, second = run.together()
    first.before_step = lambda: time.sleep(0.02)
    second.exchange.attached.balancer.measures = False  # on a busy machine, it would be found too slow to train
    while first.exchange.step < STEPS - 10:
        first.make_steps(3)  # while the second one's loader fetches a batch
        if second.exchange.trains():
            second.make_step()
        else:
            second.optimizer.step()
            second.scheduler.step()
    assert second.trained[-1] > STEPS // 3
    run.start(first, second)
    run.end()


def test_auto_fits_its_rounds_to_its_first_exchanges_and_waits_for_none(run):
    site = run.add("auto")
    create = site.link.inner.create

    def slowly(name, data):
        time.sleep(0.2 * (name.endswith("/head") and b'"fragment"' in data))
        return create(name, data)

    site.link.inner.create, site.before_step = slowly, lambda: time.sleep(0.02)
    site.make_steps(STEPS - 10)
    assert site.strategy.period > 16
    assert site.exchange.traffic.exposed_seconds < 0.2
