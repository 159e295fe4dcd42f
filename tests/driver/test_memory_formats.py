"""Weights in channels_last, or transposed, keep their strides, and train as contiguous ones do."""

import copy
import os

import pytest
import torch
import torch.distributed as dist
from safetensors.torch import load_file, save
from torch import nn
from torch.nn.parallel import DistributedDataParallel

import disttrain
from disttrain.core.parameters import ParameterVector
from disttrain.optim import MuonConfig
from tests.driver.formats import CONVERTED, PLAIN, Quadratic, converted, exact_sgd, strides_of
from tests.driver.loops import all_equal, attached, flat, logged, results_of, slow_after, started, train

of_two, of_three, of_four = results_of(2), results_of(3), results_of(4)
STEPS = 12
CASES = {
    "ddp": ("ddp", {}),
    "ddp_cast": ("ddp_cast", {}),
    "econtrol": ("econtrol", {}),
    "delay": ("econtrol", {"delay": 1}),
    "co2": ("co2", {"period": 2}),
    "gossip": ("gossip", {"period": 2}),
    "econtrol in groups": ("econtrol", {"group_size": 2}),
    "co2 in groups": ("co2", {"period": 2, "group_size": 2}),
    "gossip in groups": ("gossip", {"period": 2, "group_size": 2}),
}


def loss(model, step):
    return model(10 * step + dist.get_rank())


def trained(case, when, optimizer=exact_sgd, **ddp_options):
    """Converts the model at the moment ``when``. Returns its weights, its strides in each pass and at the end, and warnings."""
    module, (name, settings), seen = Quadratic(), CASES[case], []

    def reach(moment):
        if moment == when or (moment, when, dist.get_rank()) == ("after DDP", "on worker 1", 1):
            converted(module)

    reach("first")
    model = DistributedDataParallel(module, **ddp_options)
    reach("after DDP")
    optimizer = optimizer(model.parameters())
    with logged() as said:
        exchange = disttrain.attach(model, optimizer, name, steps=STEPS, pace="equal", **settings)
        reach("after attach")
        module.register_forward_hook(lambda *_: seen.append(strides_of(module)))
        train(model, optimizer, range(STEPS), loss)
        exchange.finish()
    return flat(module), [*seen, strides_of(module)], [each for each in said if "memory format" in each]


def assert_as_if_contiguous(results, contiguous, strides):
    for (weights, seen, _), (expected, *_) in zip(results, contiguous, strict=True):
        assert not torch.equal(weights, flat(Quadratic()))
        assert torch.equal(weights, expected)
        assert seen[1:] == [strides] * STEPS


@pytest.mark.parametrize("case", CASES)
def test_a_run_equals_that_of_the_contiguous_model(request, case):
    results = request.getfixturevalue("of_four" if "groups" in case else "of_two")
    assert_as_if_contiguous(results(trained, case, "first"), results(trained, case, "never"), CONVERTED)


def with_options(case, when, options):
    return trained(case, when, **dict.fromkeys(options.split(), True))


OPTIONS = ["find_unused_parameters", "find_unused_parameters gradient_as_bucket_view", "static_graph", ""]


@pytest.mark.parametrize("options", OPTIONS)
@pytest.mark.parametrize("case", ["ddp", "econtrol"])
def test_a_model_may_be_converted_between_ddp_and_attach(of_two, case, options):
    results = of_two(with_options, case, "after DDP", options)
    assert_as_if_contiguous(results, of_two(with_options, case, "never", options), CONVERTED)
    assert not any(said for *_, said in results)


@pytest.mark.parametrize(("case", "options"), [("ddp", OPTIONS[0]), ("econtrol", OPTIONS[1]), ("co2", "")])
def test_a_conversion_after_attach_is_undone_with_a_warning(of_two, case, options):
    results = of_two(with_options, case, "after attach", options)
    assert_as_if_contiguous(results, of_two(with_options, case, "never", options), PLAIN)
    assert all(len(said) == 1 and "convert the model before attach()" in said[0] for *_, said in results)


def test_workers_that_add_their_buckets_give_up_formats_in_which_they_differ(of_two):
    results = of_two(with_options, "ddp", "on worker 1", OPTIONS[0])
    for (weights, seen, _), (expected, *_) in zip(results, of_two(with_options, "ddp", "never", OPTIONS[0]), strict=True):
        assert torch.equal(weights, expected)
        assert seen[-1][0] == PLAIN[0]
    assert "convert the model alike on every worker" in results[0][2][0]


@pytest.mark.parametrize("case", ["co2", "gossip", "delay"])
def test_other_workers_may_differ_in_format(of_two, case):
    results, contiguous = of_two(trained, case, "on worker 1"), of_two(trained, case, "never")
    assert_as_if_contiguous(results[:1], contiguous[:1], PLAIN)
    assert_as_if_contiguous(results[1:], contiguous[1:], CONVERTED)


def convolutions(name, options):
    torch.manual_seed(0)
    module = nn.Sequential(nn.Conv2d(3, 8, 1), nn.Conv2d(8, 8, 3), nn.SiLU(), nn.Conv2d(8, 2, 3))
    model = DistributedDataParallel(module.to(memory_format=torch.channels_last), **dict.fromkeys(options.split(), True))
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)
    exchange = name and disttrain.attach(model, optimizer, name)
    torch.manual_seed(dist.get_rank())
    train(model, optimizer, range(4), lambda model, _: model(torch.randn(4, 3, 6, 6)).square().mean())
    if exchange:
        exchange.finish()
    return flat(module), strides_of(module)


@pytest.mark.parametrize("options", ["", "gradient_as_bucket_view", *OPTIONS[:2]])
def test_ddp_is_bitwise_torchs(of_three, options):
    """With three workers, a sum depends on its entry's place in the bucket."""
    ours, torchs = (of_three(convolutions, name, options) for name in ("ddp", None))
    assert all_equal([weights for weights, _ in (*ours, *torchs)])
    assert ours[0][1] == torchs[0][1]


def fused_adamw(parameters):
    return torch.optim.AdamW(parameters, lr=0.01, fused=True)


def test_a_fused_optimizer_gets_a_late_mean_in_the_parameters_strides(of_two):
    ours, contiguous = (of_two(trained, "delay", when, fused_adamw)[0][0] for when in ("first", "never"))
    torch.testing.assert_close(ours, contiguous, atol=2e-3, rtol=0)


def resumed(name, converts):
    """Saves a contiguous run half way, and goes on in a new model."""
    module = Quadratic()
    optimizer = fused_adamw(module.parameters())
    exchange = attached(module, optimizer, name)
    train(exchange.model, optimizer, range(6), loss)
    saved = copy.deepcopy([module.state_dict(), optimizer.state_dict(), exchange.state_dict()])
    exchange.finish()
    module = converted(Quadratic(seed=1)) if converts else Quadratic(seed=1)
    optimizer = fused_adamw(module.parameters())
    exchange = attached(module, optimizer, name)
    for each, state in zip((module, optimizer, exchange), saved, strict=True):
        each.load_state_dict(state)
    train(exchange.model, optimizer, range(6, STEPS), loss)
    return flat(exchange.finish()), strides_of(module)


@pytest.mark.parametrize("name", ["ddp", "local_sgd"])
def test_a_checkpoint_of_the_contiguous_model_resumes_with_a_fused_optimizer(of_two, name):
    (ours, strides), (contiguous, _) = (of_two(resumed, name, converts)[0] for converts in (True, False))
    torch.testing.assert_close(ours, contiguous)
    assert strides == CONVERTED


class ContiguousSGD(torch.optim.SGD):
    """Begins its step as the optimizers of bitsandbytes do."""

    def __init__(self, parameters):
        super().__init__(parameters, lr=0.125)

    def step(self):
        for parameter in self.param_groups[0]["params"]:
            parameter.data = parameter.data.contiguous()
            parameter.grad = parameter.grad.contiguous()
            parameter.data.sub_(parameter.grad, alpha=0.125)


def test_an_optimizer_may_make_the_parameters_contiguous_in_its_step(of_two):
    assert_as_if_contiguous(*(of_two(trained, "co2", when, ContiguousSGD) for when in ("first", "never")), CONVERTED)


def pulled_momentum(is_transposed):
    torch.manual_seed(0)
    module = nn.Sequential(*(nn.Linear(16, 16, bias=False) for _ in range(3)))
    if is_transposed:
        module[1].weight.data = module[1].weight.data.T.contiguous().T
    optimizer = MuonConfig(ns_dtype="float32").build(module)
    exchange = attached(module, optimizer, "thin_link", momentum_pull=0.5)
    targets = torch.randn(STEPS, 3 * 16 * 16, generator=torch.Generator().manual_seed(dist.get_rank()))
    for target in targets:
        (torch.cat([each.flatten() for each in module.parameters()]) @ target).backward()
        optimizer.step()
        optimizer.zero_grad()
    exchange.finish()
    return optimizer.state[module[1].weight]["momentum"]


def test_the_momentum_of_a_transposed_matrix_is_pulled_too(of_two):
    torch.testing.assert_close(of_two(pulled_momentum, True), of_two(pulled_momentum, False), atol=1e-3, rtol=0)


def put_back_and_saved():
    module = converted(Quadratic())
    optimizer = exact_sgd(module.parameters())
    exchange = attached(module, optimizer, "local")
    first = exchange.weights.copy()
    train(exchange.model, optimizer, range(2), loss)
    exchange.weights.put_back(first, exchange.overwrite_weights)
    with exchange.weights.saving():
        assert save(module.state_dict()) == save(Quadratic().state_dict())
    return strides_of(exchange.detach())


def test_weights_that_the_driver_puts_back_reach_the_model_and_can_be_saved(of_two):
    assert of_two(put_back_and_saved) == [CONVERTED] * 2


def in_a_run(directory, case, converts):
    name, settings = CASES[case]
    strategy = [f"strategy.{key}={value}" for key, value in ({"name": name} | settings).items()]
    run = started(directory, f"run.directory={directory / 'run'}", "training.pace=equal", *strategy)
    module = converted(Quadratic()) if converts else Quadratic()
    model, optimizer = run.prepare(module, exact_sgd(module.parameters()))
    for step, _ in enumerate(run.shard(list(range(40)))):
        (model(10 * step + int(os.environ["RANK"])) / 1024).backward()  # so small that nothing is clipped
        optimizer.step()
        optimizer.zero_grad()
        run.record(loss=0.0)
    run.finish()
    return flat(module), strides_of(module)


@pytest.mark.parametrize("name", slow_after(2, ["econtrol", "co2", "ddp", "gossip"]))
def test_a_run_keeps_the_format_and_exports_the_weights(launched, tmp_path, name):
    results = {}
    for converts in (False, True):
        (tmp_path / str(converts)).mkdir()
        results[converts] = launched(2, in_a_run, tmp_path / str(converts), name, converts)
    assert [strides for _, strides in results[True]] == [CONVERTED] * 2
    torch.testing.assert_close(results[True][0][0], results[False][0][0])
    torch.testing.assert_close(*(load_file(tmp_path / str(each) / "run" / "model.safetensors") for each in results))


def test_the_vector_is_in_logical_order_and_follows_both_ways():
    module = converted(Quadratic())
    vector, plain = (ParameterVector(dict(each.named_parameters())) for each in (module, Quadratic()))
    assert torch.equal(vector.x, plain.x)
    module.conv.data.mul_(2)
    with vector.live():
        vector.x.neg_()
    assert torch.equal(module.conv, -2 * Quadratic().conv)
    vector.release()
    assert strides_of(module) == CONVERTED
