"""A model with complex weights trains as the same model does that stores them as pairs of reals."""

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.nn.parallel import DistributedDataParallel

import disttrain
from disttrain.core.complex_pairs import as_reals
from disttrain.core.parameters import ParameterVector
from disttrain.migrations.complex_vectors import as_pairs
from disttrain.optim import AdamWConfig, COSMOSConfig, MuonConfig
from disttrain.recording.weights import load_weights
from disttrain.simulation.engine import Engine
from disttrain.simulation.replicas import Replicas
from disttrain.strategies import strategies
from disttrain.worlds import StackedWorld
from tests.driver.formats import exact_sgd
from tests.driver.loops import results_of, slow_after, started

STEPS = 9
CASES = {
    "quantized": ("quantized", {}),
    "co2": ("co2", {"period": 2}),
    "delay": ("quantized", {"bits": 2, "delay": 1, "delay_after": 2}),
    "gossip": ("gossip", {}),
    "ddp": ("ddp", {}),
    "econtrol": ("econtrol", {}),
    "thin_link": ("thin_link", {"period": 4}),
    "ddp_cast": ("ddp_cast", {}),
    "local_sgd": ("local_sgd", {"period": 2}),
}


class Spectral(nn.Module):
    """Its forward returns the loss for a seed. Each gradient is the difference between its parameter and a random target."""

    def __init__(self, is_complex):
        super().__init__()
        generator = torch.Generator().manual_seed(0)
        self.odd = nn.Parameter(torch.randn(5, generator=generator))
        for name, shape in {"modes": (4, 6, 3), "matrix": (8, 16), "phase": ()}.items():
            pairs = torch.randn(*shape, 2, generator=generator)
            self.register_parameter(name, nn.Parameter(torch.view_as_complex(pairs) if is_complex else pairs))
        self.real = nn.Parameter(torch.randn(8, 8, generator=generator))

    def forward(self, seed):
        generator = torch.Generator().manual_seed(seed + 100)
        reals = map(as_reals, self.parameters())
        return sum((each - torch.randn(each.shape, generator=generator)).square().sum() for each in reals) / 2


def flat(module):
    return torch.cat([as_reals(each.detach()).flatten() for each in module.parameters()])


def train(model, optimizer, steps):
    for step in steps:
        model(10 * step + dist.get_rank()).backward()
        optimizer.step()
        optimizer.zero_grad()


def trained(case, is_complex, unfreezes=False):
    name, settings = CASES[case]
    module = Spectral(is_complex)
    module.modes.requires_grad_(not unfreezes)
    model = DistributedDataParallel(module)
    optimizer = exact_sgd(model.parameters())
    exchange = disttrain.attach(model, optimizer, name, steps=STEPS, **settings)
    train(model, optimizer, range(2))
    module.modes.requires_grad_(True)
    train(model, optimizer, range(2, STEPS))
    return flat(exchange.finish())


results = results_of(2)


@pytest.mark.parametrize("case", slow_after(4, CASES))
def test_a_run_equals_that_of_real_pairs(results, case):
    expected = results(trained, case, False)[0]
    assert all(torch.equal(each, expected) for each in results(trained, case, True))
    assert (expected != flat(Spectral(False))).all()


@pytest.mark.parametrize("case", ["ddp", "quantized"])
def test_a_complex_parameter_may_be_unfrozen_later(results, case):
    expected = results(trained, case, False, True)[0]
    assert all(torch.equal(each, expected) for each in results(trained, case, True, True))


@pytest.mark.parametrize("case", ["quantized", "co2", "delay"])
def test_simulated_equals_real(results, case):
    name, settings = CASES[case]
    replicas = Replicas(Spectral(True), 2)
    strategy = strategies[name](**settings).build()
    strategy.context.total_steps = STEPS
    engine = Engine(replicas, strategy, StackedWorld(2), lambda module: exact_sgd(module.parameters()))
    for step in range(STEPS):
        replicas.g.zero_()
        with engine.trying():
            for worker in range(2):
                replicas.module(worker)(10 * step + worker).backward()
        engine.step(replicas.g)
    with torch.no_grad():
        simulated = flat(replicas.load(strategy.finish()))
    torch.testing.assert_close(simulated, results(trained, case, True)[0], rtol=0, atol=1e-6)


@pytest.mark.parametrize("config", [COSMOSConfig(), MuonConfig()], ids=lambda config: config.name)
def test_a_matrix_optimizer_leaves_complex_matrices_to_adamw(config):
    module, reference = Spectral(True), Spectral(True)
    optimizer = config.build(module)
    adamw = torch.optim.AdamW([reference.matrix], config.adamw_lr, config.adamw_betas, weight_decay=config.adamw_weight_decay)
    for step in range(3):
        for model, each in ((module, optimizer), (reference, adamw)):
            model(step).backward()
            each.step()
            model.zero_grad()
        optimizer.load_state_dict(optimizer.state_dict())
    torch.testing.assert_close(module.matrix, reference.matrix)
    assert optimizer.param_groups[0]["param_names"] == ["real"]


def in_a_run(directory, *overrides):
    run = started(directory, "strategy.name=co2", "strategy.period=2", f"run.directory={directory / 'run'}", *overrides)
    model, optimizer = run.prepare(Spectral(True))
    while not run.should_stop and run.step < 24:
        train(model, optimizer, [run.step])
        run.record(loss=0.0)
    return flat(run.finish())


def test_a_run_resumes_bitwise_and_exports_complex_weights(launched, tmp_path):
    for name in ("whole", "parts"):
        (tmp_path / name).mkdir()
    whole = launched(2, in_a_run, tmp_path / "whole")[0]
    launched(2, in_a_run, tmp_path / "parts", "training.stop_after=11")
    assert torch.equal(launched(2, in_a_run, tmp_path / "parts", "training.resume=auto")[0], whole)
    exported = Spectral(True)
    load_weights(exported, next((tmp_path / "whole").rglob("*.safetensors")))
    assert torch.equal(flat(exported), whole)


def test_a_complex_vector_of_an_earlier_release_is_converted():
    module = Spectral(True)
    padded = [torch.cat([each.detach().flatten().cfloat(), torch.zeros(-each.numel() % 8)]) for each in module.parameters()]
    vector = ParameterVector(dict(module.named_parameters()))
    converted = as_pairs({"anchor": torch.cat(padded)[None], "steps": torch.tensor([[3]])}, vector.parameters, vector.layout)
    assert torch.equal(converted["anchor"], vector.x)
    assert converted["steps"].tolist() == [[3]]


def test_adamw_by_config_has_the_groups_that_earlier_checkpoints_have():
    assert [group["role"] for group in AdamWConfig().build(Spectral(True)).param_groups] == ["bias", "other", "matrix"]


def test_federate_trains_them_as_real_pairs(tmp_path):
    found = []
    for is_complex in (False, True):
        module, folder = Spectral(is_complex), tmp_path / str(is_complex)
        settings = ["federated.rounds=2", "federated.batch_size=2", f"run.directory={folder}"]
        disttrain.federate(module, lambda model, seeds: model(int(seeds[0])), [[0, 1], [2, 3]], overrides=settings)
        exported = Spectral(is_complex)
        load_weights(exported, folder / "model.safetensors")
        assert torch.equal(flat(exported), flat(module))
        found.append(flat(module))
    assert torch.equal(*found)
    assert (found[0] != flat(Spectral(False))).all()
