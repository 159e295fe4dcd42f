"""Stacked workers, whose clock advances by what they compute and by what they send."""

import torch
from torch import nn

from disttrain.simulation.engine import Engine
from disttrain.simulation.replicas import Replicas
from disttrain.strategies import AutoConfig
from disttrain.worlds import StackedWorld
from disttrain.worlds.timer import StepTimer
from disttrain.worlds.traffic import Traffic

STEP_SECONDS = 0.1
WIDTH = 128
PARAMETERS = 4 * WIDTH**2


def adamw(module):
    return torch.optim.AdamW(module.parameters(), lr=0.01)


class Pair:
    """Two workers whose link has a ``budget`` in bits for each parameter and step of the usual length."""

    burst_bytes = 0
    """So much of each message passes at once, as through a shaper that has been idle."""

    def __init__(self, budget, config=None, optimizer=adamw, steps=2_000, gradients=True, workers=2):
        self.budget, self.step_seconds, self.seconds, self.told = budget, STEP_SECONDS, 0.0, []
        self.world = StackedWorld(workers)
        self.world.traffic.add = self._send
        self.world.traffic.has_waited = lambda *_: None  # the real time of jobs must not mix with this clock's
        self.world.traffic.compression.within = lambda *_: 0.0
        torch.manual_seed(0)
        self.replicas = Replicas(nn.Sequential(*(nn.Linear(WIDTH, WIDTH, bias=False) for _ in range(4))), workers)
        self.strategy = (config or AutoConfig()).build()
        self.strategy.context.total_steps, self.strategy.context.notify = steps, self.told.append
        self.strategy.context.step_timer = StepTimer(self.world.traffic, lambda: self.seconds)
        self.strategy.context.may_average_gradients = gradients
        self.engine = Engine(self.replicas, self.strategy, self.world, optimizer)

    def _send(self, payload_bytes, wire_bytes, host_bytes=None):
        Traffic.add(self.world.traffic, payload_bytes, wire_bytes, host_bytes)
        seconds = 8 * max(wire_bytes - self.burst_bytes, wire_bytes / 10) / (self.budget * PARAMETERS / STEP_SECONDS)
        self.seconds += seconds
        self.world.traffic.expose(seconds)

    def train(self, steps):
        """Each worker's loss is a bowl around a point that changes in every step."""
        for _ in range(steps):
            self.seconds += self.step_seconds
            noise = torch.rand(self.replicas.x.shape, generator=torch.Generator().manual_seed(self.engine.steps))
            self.engine.step(self.replicas.x - noise)
        return self

    @property
    def rounds(self):
        return self.strategy.metrics["period"], self.strategy.metrics["delay"]
