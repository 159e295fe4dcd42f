"""Sites of one elastic run as threads of this process, which meet in its memory."""

import threading
import time
from concurrent.futures import ThreadPoolExecutor

import pytest
import torch
from torch import nn

import disttrain
from disttrain.core.hashes import sha256_of
from disttrain.hub.protocol.messages import Record
from disttrain.hub.store import joining
from disttrain.strategies.auto.strategy import Auto
from disttrain.strategies.roles import round_engine_of
from tests.hub.store.memory import MemoryObjects, MemoryStore

STEPS = 64


@pytest.fixture
def line(tmp_path, monkeypatch):
    return line_in_memory(tmp_path, monkeypatch)


def line_in_memory(folder, monkeypatch):
    monkeypatch.chdir(folder)
    text, shared = joining.new_line(str(folder / "store")).text(), MemoryObjects()
    monkeypatch.setattr(joining, "open_store", lambda _: MemoryStore(shared))
    monkeypatch.setattr(Auto, "fewest_steps_to_refine", 0)  # these short runs stand for long ones
    return text


def network(norm=False, width=64):
    with torch.random.fork_rng(devices=[]):
        torch.manual_seed(0)
        middle = [nn.BatchNorm1d(width)] if norm else []
        return nn.Sequential(nn.Linear(16, width), *middle, nn.ReLU(), nn.Linear(width, 32), nn.ReLU(), nn.Linear(32, 1))


def loss_of(model, x):
    return (model(x) - x[:, :4].sum(1, keepdim=True)).square().mean()


def adamw(rate=1e-2):
    return lambda model: torch.optim.AdamW(model.parameters(), lr=rate)


class Site:
    """Attaches at once. ``harm(site, batch)`` runs before each step, and ``error`` is what has ended the loop."""

    def __init__(self, line, name, strategy="thin_link", optimizer=None, harm=None, norm=False, steps=STEPS, **settings):
        self.model, self._harm, self.error = network(norm, settings.pop("width", 64)), harm or (lambda site, batch: None), None
        self.optimizer = (optimizer or adamw())(self.model)
        self._generator = torch.Generator().manual_seed(sum(name.encode()))
        options = {"steps": steps, "join": line, "site_name": name, "pace": "equal"} | settings
        self.exchange = disttrain.attach(self.model, self.optimizer, strategy, **options)
        self.world = self.exchange.attached.strategy.world

    @property
    def step(self):
        return self.exchange.step

    def note_shares(self):
        """Returns a list that gets the contributors' shares in each mean that arrives from now on."""
        strategy, shares = round_engine_of(self.exchange.attached.strategy), []
        strategy.note_arrival = lambda _, attendance: shares.append(attendance.weights.shares)
        return shares

    def make_step(self):
        batch = torch.randn(32, 16, generator=self._generator)
        with torch.no_grad():
            self._harm(self, batch)
        loss_of(self.model, batch).backward()
        self.optimizer.step()
        self.optimizer.zero_grad()

    def train(self, before_step=lambda site: None):
        try:
            while not self.exchange.should_stop:
                before_step(self)
                self.make_step()
            self.exchange.finish()
        except RuntimeError as error:
            self.error = error
        return self

    @property
    def loss(self):
        with torch.no_grad():
            return float(loss_of(self.model.eval(), torch.randn(512, 16, generator=torch.Generator().manual_seed(1))))

    @property
    def digest(self):
        return sha256_of(self.model.state_dict())


def together(line, *sites):
    """Trains sites, each given by the arguments of :class:`Site`. The first is slow until all take part."""
    first = Site(line, "site0", **sites[0])
    first.exchange.training.membership.site.start()
    entered = [threading.Event() for _ in sites]
    entered[0].set()

    def wait_for_all(site):
        if site.step < 24 and len(site.world.log.last.members) < len(sites) and not site.world.lost:
            time.sleep(0.03)

    def run(number):
        if not number:
            entered[-1].wait(1.0)  # the others may need a round to get in
            return first.train(wait_for_all)
        entered[number - 1].wait(1.0)
        try:
            site = Site(line, f"site{number}", **sites[number])
        finally:
            entered[number].set()
        return site.train()

    with ThreadPoolExecutor(len(sites)) as threads:
        return list(threads.map(run, range(len(sites))))


WIDE = {"width": 1024, "optimizer": adamw(3e-3)}  # a small payload stands in the record, and gets no mean


def records(line, folder=""):
    store = joining.open_store(line)
    return sorted((Record.decode(store.get(name)) for name in store.list(f"{folder}record/")), key=lambda each: each.number)
