"""``federate`` without a line, against plain loops in torch, and its refusals."""

import copy
import json
import random
import signal
from pathlib import Path

import pytest
import torch
import torch.nn.functional as F
from safetensors.torch import load_file
from torch import nn
from torch.utils.data import DataLoader, IterableDataset, Subset, TensorDataset, WeightedRandomSampler

from disttrain.core import random as keyed
from disttrain.core.errors import UserError
from disttrain.federated import federated_algorithms
from disttrain.optim import optimizers
from tests.fake_cuda import FakeCuda
from tests.fake_machine import machine
from tests.training.federated.consortium.algorithms import BUILT_IN
from tests.training.federated.federating.sites import Net, everybodys, images_of, in_a_folder as in_a_folder, per_token, simulated

pytestmark = pytest.mark.usefixtures("in_a_folder")


def by_hand(model, make_optimizer, personal=()):
    """FedAvg as people write it: every site trains a copy, and the copies' states are averaged by rows."""
    sites = list(everybodys().values())
    states, total = [copy.deepcopy(model.state_dict()) for _ in sites], sum(map(len, sites))
    for round in range(2):
        for client, data in enumerate(sites):
            model.load_state_dict(states[client])
            optimizer = make_optimizer(model)
            for draws in keyed.bits(torch.tensor(keyed.key(0, keyed.Stream.BATCHES, round, client)), 24).split(8):
                inputs, targets = data[draws % len(data)]
                torch.manual_seed(int(draws[0]))
                optimizer.zero_grad()
                F.cross_entropy(model(inputs), targets).backward()
                optimizer.step()
            states[client] = copy.deepcopy(model.state_dict())
        shared = [name for name in states[0] if not name.startswith(personal) and "num_batches" not in name]  # counts are equal
        mean = {name: sum(len(data) / total * state[name] for data, state in zip(sites, states, strict=True)) for name in shared}
        states = [state | mean for state in states]
    return states


@pytest.mark.parametrize(
    ("optimizer", "settings", "personal"),
    [
        ("sgd", (), ()),
        ("adamw", (), ()),
        ("muon", (), ()),
        ("cosmos", (), ()),
        ("adamw", ("federated.personal=[head.*]",), ("head",)),
        ("sgd", ("federated.personal=[blocks.0.1.*]",), ("blocks.0.1",)),
        ("sgd", ("federated.buffers=local",), ("blocks.0.1.running", "blocks.0.1.num")),
    ],
)
def test_it_is_fedavg_as_people_write_it(optimizer, settings, personal):
    exact = {"ns_dtype": "float32"} if optimizer in ("muon", "cosmos") else {}
    config = optimizers[optimizer](lr=0.01, **exact, **({"rank": 2} if optimizer == "cosmos" else {}))
    expected = by_hand(Net(), config.build, personal)
    model = simulated(Net(), f"federated.optimizer={config.model_dump_json()}", *settings)
    torch.testing.assert_close({name: model.state_dict()[name] for name in expected[0]}, expected[0], atol=2e-5, rtol=1e-4)
    for number, state in enumerate(expected if personal else ()):
        torch.testing.assert_close(load_file(f"runs/study/model_of_site_{number}.safetensors"), state, atol=2e-5, rtol=1e-4)
    assert not [name for name in load_file("runs/study/model.safetensors") if personal and name.startswith(personal)]


@pytest.mark.parametrize("name", BUILT_IN)
def test_every_algorithm_learns_with_an_optimizer_at_the_sites_or_at_the_server(name):
    place = "server_optimizer" if federated_algorithms[name]().plain_steps else "optimizer"
    settings = f"federated.algorithm.name={name}", f"federated.{place}={{name: adamw, lr: 0.01}}", "federated.rounds=12"
    simulated(Net(), *settings, validation=everybodys(True))
    assert json.loads(Path("runs/study/summary.json").read_text())["validation_loss"] < 0.85  # of 1.1 at first


@pytest.mark.parametrize("optimizer", ["adamw", "cosmos"])
def test_a_resumed_simulation_has_the_state_of_its_servers_optimizer(optimizer):
    settings = "federated.algorithm.name=fedamd", f"federated.server_optimizer.name={optimizer}", "federated.rounds=4"
    whole = simulated(Net(), *settings, "federated.personal=[head.bias]")
    simulated(Net(), *settings, "federated.personal=[head.bias]", "run.directory=run", "training.stop_after=2")
    resumed = simulated(Net(), *settings, "federated.personal=[head.bias]", "run.directory=run", "training.resume=auto")
    torch.testing.assert_close(resumed.state_dict(), whole.state_dict(), atol=0, rtol=0)


WEIGHTED = nn.CrossEntropyLoss(torch.tensor([1.0, 10.0, 0.5]))


@pytest.mark.parametrize("loss", [F.cross_entropy, per_token, nn.CrossEntropyLoss(ignore_index=2), WEIGHTED])
def test_accumulation_gives_the_whole_batchs_gradient(loss):
    whole = simulated(Net(has_norm=False, dropout=0.0), loss=loss)
    sizes = []
    model = Net(has_norm=False, dropout=0.0)
    model.register_forward_pre_hook(lambda _, inputs: sizes.append(len(inputs[0])))
    simulated(model, loss=loss, data={name: DataLoader(each, 2, shuffle=True) for name, each in everybodys().items()})
    torch.testing.assert_close(model.state_dict(), whole.state_dict())
    assert max(sizes) == 2


@pytest.mark.parametrize("precision", ["bf16", "fp16"])
def test_16_bits_are_near_32_even_if_the_scaled_loss_overflows(precision):
    dtypes, model = set(), Net(has_norm=False)
    model.head.register_forward_hook(lambda _, inputs, output: dtypes.add(output.dtype))

    def large(model, batch):
        return 100 * F.cross_entropy(model(batch[0]).float(), batch[1])

    simulated(model, f"training.precision={precision}", "federated.lr=0.001", loss=large)
    exact = simulated(Net(has_norm=False), "federated.lr=0.001", loss=large)
    assert dtypes == {torch.bfloat16 if precision == "bf16" else torch.float16}
    torch.testing.assert_close(model.state_dict(), exact.state_dict(), atol=5e-3, rtol=0)


def test_weights_in_16_bits_add_up_steps_that_they_could_not_hold():
    data = [[(torch.ones(1, dtype=torch.bfloat16), torch.zeros(1, dtype=torch.bfloat16))]]
    model = nn.Linear(1, 1, bias=False, dtype=torch.bfloat16)
    nn.init.ones_(model.weight)
    simulated(model, "federated.lr=0.0005", "federated.local_steps=25", loss=nn.L1Loss(), data=data)
    assert float(model.weight.detach()) == pytest.approx(0.975, abs=0.004)


@pytest.mark.parametrize("name", ["fedavg", "fedamd"])
def test_on_a_gpu_it_computes_the_same(name):
    settings = f"federated.algorithm.name={name}", "federated.personal=[head.bias]", "training.precision=fp32"
    expected = simulated(Net(dropout=0.0), *settings)
    with machine(FakeCuda()):
        model = simulated(Net(dropout=0.0), *settings)
        assert model.head.weight.is_cuda
        got = {name: each.cpu() for name, each in model.state_dict().items()}
    torch.testing.assert_close(got, dict(expected.state_dict()), atol=1e-3, rtol=1e-3)


def test_the_script_keeps_its_generators_its_handlers_and_its_modes():
    model = Net().eval()
    before = torch.get_rng_state(), random.getstate(), signal.getsignal(signal.SIGINT)
    simulated(model)
    assert torch.equal(before[0], torch.get_rng_state())
    assert before[1:] == (random.getstate(), signal.getsignal(signal.SIGINT))
    assert not any(each.training for each in model.modules())
    assert model.blocks[0][1].running_var.ne(1).all()


class Stream(IterableDataset):
    def __iter__(self):
        yield from images_of("east")


ONE = images_of("east")


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ({"data": [ONE, Subset(ONE, [])]}, r"data\[1\] has no samples"),
        ({"data": [ONE], "validation": [[]]}, r"validation\[0\] has no samples"),
        ({"data": [Stream()]}, "Dataset with a length"),
        ({"data": [DataLoader(Stream())]}, "Dataset with a length"),
        ({"data": ["rows.csv"]}, "Dataset with a length"),
        ({"data": [DataLoader(ONE, sampler=WeightedRandomSampler([1.0] * 40, 5))]}, "sampler"),
        ({"data": ONE}, "a list with the data of each site"),
        ({"validation": [ONE]}, "an entry for each of the 3 sites"),
        ({"data": [TensorDataset(ONE.tensors[0])]}, "two parts"),
        ({"loss": lambda model, batch: model(batch[0])}, r"one number.*got float32 \[8, 3\]"),
        ({"loss": lambda model, batch: model(batch[0]).mean().item()}, "got float"),
        ({"loss": lambda model, batch: model(batch[0]).mean().detach()}, "does not depend"),
        ({"loss": nn.CrossEntropyLoss(reduction="sum")}, "must be a mean"),
        ({"loss": "cross_entropy"}, "must be a function"),
        ({"alone": True}, "for a real site"),
        ({"study": {"federated": {}}}, "must name a YAML file"),
        ({"study": "study.yaml", "join": "@line"}, "from its owner"),
    ],
)
def test_bad_arguments_are_refused_before_a_folder_is_made(arguments, message):
    with pytest.raises(UserError, match=message):
        simulated(Net(), **arguments)
    assert not Path("runs").exists()


@pytest.mark.parametrize(
    ("settings", "message"),
    [
        (["federated.personal=[haed.*]"], "no parameter or buffer is called"),
        (['federated.personal=["*"]'], "share nothing"),
        (["federated.optimizer={name: adamw, roles: {haed: head}}"], "no trainable parameter is called"),
        (["federated.clients=4"], "data has 3 sites"),
        (["model.width=32"], "section model would be ignored"),
        (["partition.name=iid"], "partition would be ignored"),
        (["optimizer.name=muon"], "set federated.optimizer"),
        (["training.sharding=fsdp"], "real site under torchrun"),
        (["federated.engine=batched"], "need a partition"),
        (["federated.optimizer.name=adamw", "federated.lr=0.01"], "such as optimizer.lr"),
        (["federated.optimizer.name=adamw", "federated.algorithm.name=mifa"], "set server_optimizer in place"),
        (["federated.server_optimizer.name=adamw", "federated.algorithm.name=rerce"], "set optimizer in place"),
    ],
)
def test_settings_that_cannot_hold_are_refused(settings, message):
    with pytest.raises(UserError, match=message):
        simulated(Net(), *settings)
