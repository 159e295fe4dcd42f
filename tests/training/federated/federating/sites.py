"""A small CNN with BatchNorm, and sites that train it by ``federate``, each in a process and a folder of its own."""

import os
import socket
import sys
from contextlib import chdir
from functools import partial

import pytest
import torch
import torch.nn.functional as F
from safetensors.torch import load_file, save_file
from torch import nn
from torch.utils.data import TensorDataset

import disttrain
from disttrain.hub.private.owner import invite
from tests.hosts import ENVIRONMENT
from tests.launch.programs import Program
from tests.training.federated.consortium.study import NAMES, Study, ended

STUDY = """
federated: {clients: 3, rounds: 4, local_steps: 2, batch_size: 8}
training: {validate_every: 2}
recording: {report: false}
"""
SHORT = ("federated.rounds=2", "federated.local_steps=3", "federated.batch_size=8")
SIZES = dict(zip([*NAMES, "west"], (40, 13, 25, 20), strict=True))


class Net(nn.Module):
    def __init__(self, width=4, has_norm=True, dropout=0.1, seed=0):
        super().__init__()
        torch.manual_seed(seed)
        norm = nn.BatchNorm2d(width) if has_norm else nn.Identity()
        self.blocks = nn.ModuleList([nn.Sequential(nn.Conv2d(1, width, 3, bias=False), norm, nn.Tanh())])
        self.dropout, self.head = nn.Dropout(dropout), nn.Linear(4 * width, 3)

    def forward(self, images):
        return self.head(self.dropout(self.blocks[0](images).flatten(1)))


def images_of(name, is_held_out=False):
    """Each site's images are brighter by its number."""
    number = list(SIZES).index(name)
    generator = torch.Generator().manual_seed(2 * number + is_held_out)
    labels = torch.randint(3, (9 if is_held_out else SIZES[name],), generator=generator)
    images = torch.randn(len(labels), 1, 4, 4, generator=generator) + number
    images[torch.arange(len(labels)), 0, labels] += 3
    return TensorDataset(images, labels)


def everybodys(is_held_out=False):
    return {name: images_of(name, is_held_out) for name in NAMES}


def loss_with_a_metric(model, batch):
    logits = model(batch[0])
    return {"loss": F.cross_entropy(logits, batch[1]), "margin": logits.std()}


def per_token(model, batch):
    """Only the first two classes count, so batches differ in their count. Without any, the gradient is NaN."""
    losses, is_scored = F.cross_entropy(model(batch[0]), batch[1], reduction="none"), batch[1] < 2
    return {"loss": (losses * is_scored).sum() / is_scored.sum(), "count": is_scored.sum()}


def train(line, name, overrides=(), net=Net, loss=F.cross_entropy, **arguments):
    """A site's script. It leaves the model that it has got in `returned.safetensors`."""
    model, overrides = net(), ["recording.report=false", *overrides]
    data = {"validation": images_of(name, True), "data": images_of(name)} | arguments
    assert disttrain.federate(model, loss, join=line, overrides=overrides, **data) is model
    state = {key: each.full_tensor() if hasattr(each, "full_tensor") else each for key, each in model.state_dict().items()}
    save_file(state, f"returned{os.environ.get('RANK', '')}.safetensors")


def simulate(overrides, net=Net, loss=F.cross_entropy, **arguments):
    data = {"data": everybodys(), "validation": everybodys(True)}
    disttrain.federate(net(), loss, study="study.yaml", overrides=overrides, **data, **arguments)


def simulated(model, *overrides, loss=F.cross_entropy, data=None, **arguments):
    """Simulates two short rounds in this process."""
    given = {each.partition("=")[0] for each in overrides}
    overrides = [*overrides, *(each for each in SHORT if each.partition("=")[0] not in given), "recording.report=false"]
    return disttrain.federate(model, loss, everybodys() if data is None else data, overrides=overrides, **arguments)


@pytest.fixture
def in_a_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("sys.excepthook", sys.excepthook)


def _in(folder, program, faults):
    os.chdir(folder)
    torch.backends.cudnn.allow_tf32 = False  # a GPU would round convolutions otherwise for each size of batch
    for fault in faults:
        fault()
    program()


class Sites(Study):
    def __init__(self, server, folder):
        super().__init__(server, folder)
        for name in ("owner", "simulation"):
            (folder / name / "study.yaml").write_text(STUDY)

    def line_of(self, name):
        if name not in self.lines:
            with chdir(self.folder / "owner"):
                self.lines[name] = invite(self.owner, name).text()
        return self.lines[name]

    def run(self, place, program, variables=None, faults=()):
        environment = ENVIRONMENT | {"XDG_CACHE_HOME": str(self.folder / place / "cache")} | (variables or {})
        self.programs.append(Program(self.server, partial(_in, self.folder / place, program, faults), environment))
        return self.programs[-1]

    def site(self, name, *overrides, faults=(), **arguments):
        return self.run(name, partial(train, self.line_of(name), name, overrides, **arguments), faults=faults)

    def processes(self, name, program, count=2):
        """Starts a site's processes with the variables that torchrun sets."""
        with socket.create_server(("127.0.0.1", 0)) as free:
            common = {"MASTER_ADDR": "127.0.0.1", "MASTER_PORT": str(free.getsockname()[1])}
        common |= {"WORLD_SIZE": str(count), "LOCAL_WORLD_SIZE": str(count)}
        return [self.run(name, program, common | {"RANK": str(rank), "LOCAL_RANK": str(rank)}) for rank in range(count)]

    def simulate(self, *more, **arguments):
        return ended(self.run("simulation", partial(simulate, [*self.settings, *more], **arguments)))

    def weights(self, place, name="model"):
        (path,) = (self.folder / place).glob(f"**/{name}.safetensors")
        return load_file(path)


@pytest.fixture
def sites(server, tmp_path):
    made = Sites(server, tmp_path)
    yield made
    for program in made.programs:
        program.kill()
        print("-----", *program.communicate(10), sep="\n")
    made.hub.close()
