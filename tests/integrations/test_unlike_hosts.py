"""Sites whose hosts differ: in precision, in the dtype of the base, and in their devices. All but one are threads."""

import logging
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, nullcontext
from functools import partial
from threading import Event

import pytest
import torch
from torch import nn

import disttrain
from disttrain.cli.selftest.problem import WIDTH, distance, held_out_loss, loss_of, network, samples, weights_of
from disttrain.core.errors import UserError
from disttrain.elastic_runs.worlds.entering import _entered
from disttrain.hub.protocol.messages import RunTerms
from disttrain.hub.store import joining
from disttrain.optim import MuonConfig, muon
from disttrain.strategies.thin_link.refined_steps import RefinedSteps
from disttrain.worlds.world import CPU
from tests.driver.formats import CONVERTED, Quadratic, converted, strides_of
from tests.driver.loops import flat
from tests.fake_cuda import CUDA, MPS, FakeCuda
from tests.fake_machine import machine
from tests.integrations.sites import line as line

AUTO = {"strategy": "auto", "link": "100mbit", "step_time": "50ms", "adapts": False}
UNREFINED = {"strategy": "thin_link", "fragments": 8, "waits": False}
OTHERS = [{"strategy": "diloco", "period": 4}, {"strategy": "dpsgd"}]


def site(line, number, has_attached, model, dtype=torch.float32, steps=48, loss=loss_of, **settings):
    device = next(model.parameters()).device.type
    optimizer = torch.optim.AdamW([each for each in model.parameters() if each.requires_grad], lr=3e-3)
    scaler = torch.amp.GradScaler("cpu", init_scale=2.0**26, growth_interval=10, enabled=dtype == torch.float16)
    options = {"steps": steps, "join": line, "site_name": f"site{number}", "pace": "equal", "scaler": scaler}
    try:
        exchange = disttrain.attach(model, optimizer, **(settings or AUTO), **options)
    finally:
        has_attached.set()
    with closing(exchange.training.membership.site):
        while not exchange.should_stop:
            with nullcontext() if dtype == torch.float32 else torch.autocast(device, dtype):
                value = loss(model, samples(3 * exchange.step + number))
            scaler.scale(value).backward()
            scaler.step(optimizer)
            scaler.update()
            optimizer.zero_grad()
        exchange.finish()
    return exchange.summary()


def together(line, first, *others, **common):
    """Trains sites, each given by the arguments of :func:`site`; returns their summaries. The first one has this thread."""
    joining.open_store(line).create("terms", RunTerms(least=1 + len(others)).encode())
    has_attached = Event()

    def later(number, arguments):
        has_attached.wait()
        return site(line, number, Event(), **arguments, **common)

    threads = ThreadPoolExecutor(len(others))  # which is not waited for if the first site fails
    futures = [threads.submit(later, number, each) for number, each in enumerate(others, 1)]
    threads.shutdown(wait=False)
    try:
        return [site(line, 0, has_attached, **first, **common), *(each.result() for each in futures)]
    finally:
        while not all(each.done() for each in futures) and _entered:
            _entered.popitem()[1]()


def test_sites_in_float16_bfloat16_and_float32_end_with_one_model(line, caplog):
    models, dtypes = [network(CPU) for _ in range(3)], [torch.float16, torch.bfloat16, torch.float32]
    summaries = together(line, *({"model": model, "dtype": dtype} for model, dtype in zip(models, dtypes, strict=True)))
    assert [bool(each.get("non_finite_steps")) for each in summaries] == [True, False, False]
    assert all(torch.equal(weights_of(each), weights_of(models[0])) for each in models)
    assert held_out_loss(models[0]) < 0.3 * held_out_loss(network(CPU))
    assert not [each.message for each in caplog.records if each.levelno >= logging.WARNING and "machine" not in each.message]


def test_a_site_whose_weights_have_16_bits_ends_with_the_others(line):
    models = [network(CPU), network(CPU).bfloat16()]
    summaries = together(line, {"model": models[0]}, {"model": models[1], "dtype": torch.bfloat16})
    assert [each["cut_off"] for each in summaries] == [None, None]
    assert torch.equal(weights_of(models[0]).bfloat16(), weights_of(models[1]))


@pytest.mark.parametrize("first", [torch.float32, torch.bfloat16])
def test_beside_weights_of_16_bits_a_site_refines_its_steps_only_if_it_is_the_first(line, monkeypatch, first):
    refined, refine = set(), RefinedSteps._refine

    def noted(each, *rest):
        refined.add(int(each._engine.world.ids[0]))
        refine(each, *rest)

    monkeypatch.setattr(RefinedSteps, "_refine", noted)
    dtypes = [first, torch.bfloat16 if first == torch.float32 else torch.float32]
    models = [network(CPU).to(each) for each in dtypes]
    together(line, *({"model": model, "dtype": dtype} for model, dtype in zip(models, dtypes, strict=True)))
    assert refined == ({0} if first == torch.float32 else set())
    assert torch.equal(*(weights_of(each).bfloat16() for each in models))
    assert held_out_loss(models[0].float()) < 0.3 * held_out_loss(network(CPU))


@pytest.mark.parametrize("strategy", ["econtrol", "diloco"])
def test_a_site_in_channels_last_gets_the_first_sites_weights_and_ends_with_it(line, strategy):
    def loss(model, inputs):
        return model(int(1000 * inputs.abs().sum()))

    models = [Quadratic(), converted(Quadratic(seed=1))]
    together(line, *({"model": each} for each in models), steps=12, loss=loss, strategy=strategy)
    torch.testing.assert_close(*map(flat, models))
    assert strides_of(models[1]) == CONVERTED


class OnABase(nn.Module):
    """A frozen layer and a saved buffer in the base's dtype, as transformers loads them."""

    def __init__(self, dtype, shift=0.0, seed=0):
        super().__init__()
        self.trained = network(CPU)
        self.trained[0].bias.data += seed  # so that it needs a snapshot
        self.base = nn.Parameter((samples(0, WIDTH) ** 3 / 100 + shift).to(dtype), requires_grad=False)
        self.register_buffer("scalar", torch.tensor([1.001], dtype=dtype))

    def forward(self, x):
        return self.trained(x) * self.scalar + x @ self.base.float()


@pytest.mark.parametrize("dtypes", [(torch.bfloat16, torch.float32), (torch.float16, torch.bfloat16)])
def test_sites_may_hold_the_base_and_its_buffers_in_other_dtypes(line, dtypes):
    models = [OnABase(dtype, seed=seed) for seed, dtype in enumerate(dtypes)]
    together(line, *({"model": each} for each in models), steps=24)
    assert torch.equal(*(weights_of(each.trained) for each in models))
    for model, dtype in zip(models, dtypes, strict=True):
        assert torch.equal(model.base, OnABase(dtype).base)
        assert (model.scalar.dtype, float(model.scalar)) == (dtype, pytest.approx(1.0, abs=2e-3))


def test_another_base_is_refused_whatever_its_dtype(line):
    model = OnABase(torch.bfloat16)
    first = disttrain.attach(
        model, torch.optim.AdamW(model.parameters()), steps=8, join=line, site_name="first", pace="equal", **AUTO
    )
    first.training.membership.site.start()
    with pytest.raises(UserError, match="differ in the frozen weights"):
        site(line, 1, Event(), OnABase(torch.float32, shift=1e-3), steps=8)
    first.training.membership.site.close()


class Adapters(nn.Module):
    def __init__(self, width=4096, rank=16):
        super().__init__()
        generator = torch.Generator().manual_seed(0)
        draw = partial(torch.randn, rank, width, generator=generator)
        self.lora_A = nn.ParameterList(draw() / width**0.5 for _ in range(4))
        self.lora_B = nn.ParameterList(torch.zeros(width, rank) for _ in range(4))


def loss_of_adapters(model, inputs):
    x = inputs[:4].repeat(1, 4096 // WIDTH).to(model.lora_A[0].device)
    return (sum(x @ a.T @ b.T for a, b in zip(model.lora_A, model.lora_B, strict=True)) - x.flip(1)).square().mean()


@pytest.mark.slow
@pytest.mark.parametrize("steps", [16, 400])
def test_with_tf32_on_one_site_nobody_drifts(line, caplog, monkeypatch, request, steps):
    """Adapters get the isotropic outer step only where workers do not refine their own."""
    # With this, a short run is isotropic too.
    monkeypatch.setattr("disttrain.strategies.thin_link.defaults.MIN_ROUNDS_FOR_LONG_STEPS", 1)
    torch.set_float32_matmul_precision("high")
    request.addfinalizer(lambda: torch.set_float32_matmul_precision("highest"))
    with machine(FakeCuda()) as gpu:
        models = [Adapters().to(CUDA), Adapters()]
        together(line, *({"model": each} for each in models), steps=steps, loss=loss_of_adapters, **UNREFINED)
    assert torch.float64 in gpu.dtypes, "no step was isotropic"
    assert "drifted" not in caplog.text
    assert distance(*map(weights_of, models)) < 1e-5


@pytest.mark.parametrize("settings", [AUTO, *(pytest.param(each, marks=pytest.mark.slow) for each in OTHERS)], ids=str)
def test_a_mac_exchanges_through_the_host(line, settings):
    with machine(FakeCuda(device=MPS)):
        models = [network(MPS), network(CPU)]
        together(line, *({"model": each} for each in models), steps=24, **settings)
        assert models[0][0].weight.device == MPS
        assert torch.equal(*map(weights_of, models))
        assert held_out_loss(models[0]) < 0.9 * held_out_loss(network(CPU))


def test_a_mac_has_its_own_weights_back_after_an_evaluation(line):
    with machine(FakeCuda(device=MPS)):
        model = network(MPS)
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
        exchange = disttrain.attach(model, optimizer, "thin_link", steps=16, join=line)
        loss_of(model, samples(0)).backward()
        optimizer.step()
        own = weights_of(model)
        with exchange.exported():
            assert torch.equal(weights_of(model), weights_of(network(CPU)))
        assert torch.equal(weights_of(model), own)
        exchange.training.membership.site.close()


@pytest.mark.slow
def test_the_gpu_may_be_the_default_device(line):
    with machine(FakeCuda()):
        models = [network(CUDA), network(CPU)]
        with torch.device(CUDA):
            together(line, *({"model": each} for each in models), steps=16)
    assert distance(*map(weights_of, models)) < 1e-5


def test_data_parallel_is_the_model_inside_it(line):
    models = [network(CPU), nn.DataParallel(network(CPU))]
    together(line, *({"model": each} for each in models), steps=16)
    assert torch.equal(*map(weights_of, models))


def test_a_model_that_is_spread_over_devices_is_told_of_torchrun():
    with FakeCuda():
        model = nn.Sequential(network(CUDA), network(CPU))
        with pytest.raises(UserError, match=r"share one device.*torchrun.*CUDA_VISIBLE_DEVICES=0"):
            disttrain.attach(model, torch.optim.SGD(model.parameters()), "auto")


def test_adapters_that_trl_has_cast_get_a_cure_that_fits(caplog):
    model = OnABase(torch.bfloat16).bfloat16()
    model.base.quant_state = object()  # as bitsandbytes marks its weights
    disttrain.attach(model, torch.optim.SGD(model.parameters()), "auto").finish()
    assert "TRL casts the adapters" in caplog.text
    assert "bf16=True" not in caplog.text


def test_muon_on_a_mac_pulls_its_momentum_as_on_a_cpu(line: str, monkeypatch: pytest.MonkeyPatch) -> None:
    pulled = []
    monkeypatch.setattr(muon, "pull_", lambda *arguments, pull=muon.pull_: pulled.append(pull(*arguments)))
    with machine(FakeCuda(device=MPS)):
        model = network(MPS)
        optimizer = MuonConfig().build(model)
        exchange = disttrain.attach(model, optimizer, "thin_link", period=4, steps=8, join=line)
        while not exchange.should_stop:
            loss_of(model, samples(exchange.step)).backward()
            optimizer.step()
            optimizer.zero_grad()
        exchange.finish()
    assert pulled
