"""One site of an elastic run, whole or sharded, on recorded gradients."""

import os
import tempfile

import torch

import disttrain
from disttrain.core.dtensors import gathered, is_sharded
from disttrain.elastic_runs.worlds.elastic_world import hub_of
from disttrain.hub.store.joining import new_line
from disttrain.optim import COSMOS, Muon, build_param_groups
from tests.optim.sharded_modules import Odd, give_gradients, mesh_of

STEPS = 18
OPTIMIZERS = {
    "adamw": lambda model: torch.optim.AdamW(model.parameters(), lr=0.01),
    "sgd": lambda model: torch.optim.SGD(model.parameters(), lr=2**-6),  # whose product is exact, in vector units or not
    "muon": lambda model: Muon(build_param_groups(model), ns_dtype="float32", split={"qkv.weight": (9, 7, 7)}, experts=True),
    "cosmos": lambda model: COSMOS(build_param_groups(model), ns_dtype="float32", rank=1),
}
ISOTROPIC = {"strategy": "thin_link", "period": 4, "fragments": 4, "isotropic": True, "outer_momentum": 0.5}
AUTO = {"strategy": "auto", "link": "100mbit", "step_time": "30s"}


def model_in(world, dtype=torch.float32, **options):
    from torch.distributed.fsdp import fully_shard

    torch.manual_seed(0)
    model = Odd().to(dtype)
    model.layers[4].requires_grad_(False)
    return model if world is None else fully_shard(model, **({"mesh": mesh_of(world.size)} | options))


def a_line(folder):
    return new_line(tempfile.mkdtemp(dir=folder)).text()


class LoneSite:
    """The only site of a run, on recorded gradients. It is whole without a ``world``."""

    def __init__(self, world, folder, optimizer, settings, **options):
        os.chdir(folder)
        self.model = model_in(world, **options)
        assert is_sharded(self.model.qkv.weight) == (world is not None)
        self.optimizer, self.sent = OPTIMIZERS[optimizer](self.model), []
        self.scheduler = torch.optim.lr_scheduler.StepLR(self.optimizer, 12, 0.5)
        self.exchange = disttrain.attach(
            self.model, self.optimizer, steps=STEPS, join=a_line(folder), scheduler=self.scheduler, **settings
        )
        if log := getattr(hub_of(self.exchange.attached.strategy.world), "log", None):
            send = log.send

            def noting(step, payload, progress, *rest, **more):
                self.sent += [(bytes(payload), progress.anchor)] * (progress.fragment is not None)
                return send(step, payload, progress, *rest, **more)

            log.send = noting

    def train_to(self, step):
        while self.exchange.step < step:
            give_gradients(self.model, self.exchange.step)
            self.model.layers[4].zero_grad()
            self.optimizer.step()
            self.scheduler.step()
        return self.weights

    @property
    def weights(self):
        return torch.cat([gathered(each.detach()).flatten() for each in self.model.parameters()])
