"""One small network, in the simulator's engine and in a script's loop."""

import torch
from torch.nn.parallel import DistributedDataParallel

import disttrain
from disttrain.simulation.engine import Engine
from disttrain.simulation.replicas import Replicas
from disttrain.worlds import StackedWorld
from tests.integrations.sites import loss_of, network


def engine_of(config, workers, build=lambda model: torch.optim.SGD(model.parameters(), lr=1.0), clip_norm=None):
    return Engine(Replicas(network(), workers), config.build(), StackedWorld(workers), build, clip_norm=clip_norm)


def gradients_for(engine, step):
    vectors = torch.zeros_like(engine.replicas.x)
    for _, each in engine.replicas.layout.named(vectors):
        each.normal_(generator=torch.Generator().manual_seed(step + each.numel()))
    return vectors


class Loop:
    """A script's loop, whose batch depends on the worker and the step alone."""

    def __init__(self, world, strategy, scaler=None, in_ddp=True, is_known=True, **settings):
        self.module, self.rank, self.scaler = network(), world.rank, scaler or torch.amp.GradScaler("cpu", enabled=False)
        self.model = DistributedDataParallel(self.module) if in_ddp else self.module
        self.optimizer = torch.optim.AdamW(self.module.parameters(), lr=0.01)
        self.exchange = disttrain.attach(self.model, self.optimizer, strategy, scaler=scaler, **{"pace": "equal"} | settings)
        self.exchange.attached.strategy.context.knows_the_loop |= is_known  # as in a Trainer, so that auto may take the delay

    def batch(self, step):
        return torch.randn(8, 16, generator=torch.Generator().manual_seed(100 * step + self.rank))

    def train(self, steps, factor=1.0, passes=1):
        for step in steps:
            for part in self.batch(step).chunk(passes):
                self.scaler.scale(factor * loss_of(self.model, part) / passes).backward()
            self.scaler.step(self.optimizer)
            self.scaler.update()
            self.optimizer.zero_grad()
        return self.weights

    @property
    def weights(self):
        return torch.cat([each.detach().flatten() for each in self.module.parameters()])

    @property
    def errors(self):
        self.exchange.attached.strategy.settle()
        states = self.exchange.attached.strategy.local | self.exchange.attached.strategy.shared
        return {name: each.clone() for name, each in states.items() if name not in ("trial", "landed")}
