"""Training by losses alone: a byte for each step and worker, equal workers, and no vector beside the parameters."""

import copy
from functools import partial

import pytest
import torch
from hypothesis import given, strategies as st
from torch import nn
from torch.utils._python_dispatch import TorchDispatchMode

import disttrain
from disttrain.config import ConfigError, RunConfig
from disttrain.core.errors import UserError
from disttrain.core.parameters import lay_out
from disttrain.driver.attachment import attach
from disttrain.strategies import OneByteConfig, one_byte
from disttrain.tasks.data.base import TokenTask
from disttrain.tasks.models import HuggingFaceConfig
from disttrain.tasks.objectives import NextToken
from disttrain.training.checkpoint.state import TrainingState
from disttrain.worlds import StackedWorld
from tests.sockets import bytes_sent

STEPS = 1000


class Worker:
    """A worker that learns a linear map, through a frozen layer, on batches of its own."""

    def __init__(self, world, lr=1e-2, seed=0, schedule=None):
        torch.manual_seed(0)
        self.module = nn.Sequential(nn.Linear(6, 9), nn.Dropout(0.5), nn.Linear(9, 2))
        self.module[0].requires_grad_(False)
        self.strategy, self.rank = OneByteConfig().build(), world.rank
        self.attached = attach(self.module, self.strategy, world, seed)
        self.optimizer = torch.optim.SGD([p for p in self.module.parameters() if p.requires_grad], lr)
        self.attached.register_optimizer(self.optimizer, schedule)

    def loss(self, step):
        inputs = torch.randn(16, 6, generator=torch.Generator().manual_seed(1000 * step + self.rank))
        return (self.attached.model(inputs) - inputs[:, :2]).square().mean()

    def train(self, first, last):
        return [float(self.optimizer.step(partial(self.loss, step))) for step in range(first, last)]


def parameters_bytes_and_losses(world):
    worker = Worker(world)
    frozen, before = worker.module[0].weight.clone(), world.traffic.payload_bytes
    losses = worker.train(0, STEPS)
    assert torch.equal(worker.module[0].weight, frozen)
    assert all(p.grad is None for p in worker.module.parameters())
    return worker.strategy.x, world.traffic.payload_bytes - before, sum(losses[:50]) / 50, sum(losses[-50:]) / 50


@pytest.mark.slow
def test_four_workers_send_a_byte_in_each_step_and_stay_equal(workers):
    everybody = workers(4, parameters_bytes_and_losses)
    for x, sent, first, last in everybody:
        assert torch.equal(x, everybody[0][0])
        assert sent == STEPS
        assert last < 0.7 * first


def sent_by_the_kernels_count(world):
    """Bytes of 500 steps, and of 500 messages of 101 bytes, which have the same headers."""
    worker, counts = Worker(world), []
    for send in (lambda: worker.train(0, 1), lambda: world.gather(torch.zeros(1, 101, dtype=torch.uint8))):
        send()
        before = bytes_sent()
        for _ in range(500):
            send()
        counts.append(bytes_sent() - before)
    send()  # a worker that ended would take its peer's connection along
    return counts


@pytest.mark.slow
def test_the_kernel_counts_one_byte_for_a_step_besides_headers(workers):
    for steps, messages in workers(2, sent_by_the_kernels_count):
        assert round((messages - steps) / 500) == 100


@pytest.mark.parametrize("schedule", [None, lambda update: 1 / (1 + update)], ids=["constant", "falling"])
def test_a_resumed_worker_goes_on_bitwise(schedule):
    whole, saved, resumed = (Worker(StackedWorld(1), schedule=schedule) for _ in range(3))
    whole.train(0, 30)
    saved.train(0, 17)
    snapshot = copy.deepcopy(TrainingState(saved.attached, 0).capture({}, {}))
    TrainingState(resumed.attached, 0).restore(snapshot)
    resumed.train(17, 30)
    assert torch.equal(resumed.strategy.x, whole.strategy.x)


# --- the estimate ------------------------------------------------------------------------------------------------------


def begun(sizes, workers=1, **settings):
    layout = lay_out([(str(size), torch.empty(size)) for size in sizes], alignment=16)
    strategy = OneByteConfig(**settings).build()
    strategy.begin(torch.zeros(workers, layout.d), layout, StackedWorld(workers))
    return strategy


@pytest.mark.slow
def test_steps_follow_the_gradient_on_average():
    strategy, slope = begun([3, 5]), torch.arange(1.0, 17).repeat(2)
    strategy.register_optimizer(torch.optim.SGD([torch.zeros(1)], lr=1e-4))
    for _ in range(4000):
        strategy.probe(lambda: strategy.x @ slope)
        assert strategy.before_step()
        strategy.after_step()
    for param in strategy.layout.params:
        torch.testing.assert_close(-param.flat(strategy.x[0]) / (4000 * 1e-4), param.flat(slope), rtol=0, atol=0.6)
    assert strategy.x.count_nonzero() == 8, "what lies between parameters stays zero"


def test_a_direction_does_not_depend_on_the_pieces_in_which_it_is_drawn(monkeypatch):
    whole, pieces = begun([1000], distance=1.0), begun([1000], distance=1.0)
    whole._move(1.0)
    monkeypatch.setattr(one_byte, "SIGNS_AT_A_TIME", 64)
    pieces._move(1.0)
    assert torch.equal(whole.x, pieces.x)
    signs = whole.x[0, :1000]
    assert (signs.abs() == 1).all()
    assert abs(signs.mean()) < 0.1


@given(st.floats(2**-14, 5e4), st.sampled_from([-1, 1]))
def test_a_byte_tells_a_slope_within_an_eighth(slope, sign):
    strategy = begun([1], distance=0.5)
    losses = iter([torch.tensor([sign * slope]), torch.tensor([0.0])])
    strategy.probe(lambda: next(losses))
    assert strategy.before_step()
    assert strategy.slope == pytest.approx(sign * slope, rel=1 / 8 + 1e-6)


@pytest.mark.parametrize("odd", [float("nan"), float("inf")])
def test_all_skip_a_step_in_which_one_loss_is_not_finite(odd):
    strategy = begun([4], workers=3)
    strategy.probe(lambda: torch.tensor([1.0, odd, 2.0]))
    assert not strategy.before_step()


class Largest(TorchDispatchMode):
    """Notes the size of the largest new tensor."""

    bytes = 0

    def __torch_dispatch__(self, function, types, args=(), kwargs=None):
        result = function(*args, **kwargs or {})
        memory = {each.untyped_storage().data_ptr() for each in args if isinstance(each, torch.Tensor)}
        if isinstance(result, torch.Tensor) and result.untyped_storage().data_ptr() not in memory:
            self.bytes = max(self.bytes, result.untyped_storage().nbytes())
        return result


def test_a_step_needs_no_vector_of_the_parameters_size():
    strategy = begun([8 * one_byte.SIGNS_AT_A_TIME])
    with Largest() as largest:
        strategy.probe(lambda: torch.tensor([1.0]))
        assert strategy.before_step()
        strategy.after_step()
    assert 0 < largest.bytes <= strategy.x.nbytes / 8


# --- what does not fit --------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("training", [{"gradient_accumulation": 2, "clip_norm": None}, {}])
def test_settings_for_gradients_are_refused(training):
    with pytest.raises((ConfigError, ValueError), match="no gradients: set gradient_accumulation=1 and clip_norm=null"):
        RunConfig.model_validate({"strategy": {"name": "one_byte"}, "training": training})


def test_optimizers_that_need_gradients_are_refused():
    strategy, parameters = begun([4]), [nn.Parameter(torch.zeros(4))]
    for optimizer in (torch.optim.AdamW(parameters), torch.optim.SGD(parameters, 0.1, momentum=0.9)):
        with pytest.raises(ValueError, match=r"set optimizer\.name=sgd, with momentum=0"):
            strategy.register_optimizer(optimizer)
    with pytest.raises(ValueError, match="the same learning rate"):
        strategy.register_optimizer(torch.optim.SGD([{"params": parameters}, {"params": [torch.zeros(1)], "lr": 1.0}], 0.1))


def test_a_single_process_learns_through_attach():
    module = nn.Linear(3, 1)
    optimizer, inputs = torch.optim.SGD(module.parameters(), 0.05), torch.eye(3)
    disttrain.attach(module, optimizer, "one_byte")
    losses = [float(optimizer.step(lambda: (module(inputs) - 1).square().mean())) for _ in range(100)]
    assert losses[-1] < losses[0] / 2


def test_finish_returns_the_module():
    worker = Worker(StackedWorld(1))
    worker.train(0, 2)
    assert worker.attached.finish() is worker.module


def test_a_loop_with_backward_is_told_what_to_write():
    worker = Worker(StackedWorld(1))
    with pytest.raises(UserError, match=r"instead of loss.backward\(\), call loss = optimizer.step\(closure\)"):
        worker.optimizer.step()


def test_adapters_of_a_frozen_language_model_learn():
    torch.manual_seed(0)
    from peft import LoraConfig, get_peft_model  # takes seconds, in every worker that imports this file

    llama = {"model_type": "llama", "hidden_size": 32, "intermediate_size": 64, "num_hidden_layers": 1, "num_attention_heads": 2}
    base = HuggingFaceConfig(config=llama).build(TokenTask(32, 16))
    frozen = {name: p.clone() for name, p in base.named_parameters()}
    model, strategy = get_peft_model(base, LoraConfig(r=4, target_modules=["v_proj", "down_proj"])), OneByteConfig().build()
    attached = attach(model, strategy, StackedWorld(1))
    optimizer = torch.optim.SGD([p for p in model.parameters() if p.requires_grad], 0.1)
    attached.register_optimizer(optimizer)
    text = torch.arange(17).repeat(8, 1) % 5 + torch.arange(8)[:, None]
    losses = [float(optimizer.step(lambda: NextToken()(model, text[:, :-1], text[:, 1:]))) for _ in range(100)]
    assert sum(losses[-10:]) < sum(losses[:10]) - 0.5
    assert all(
        torch.equal(p, frozen[name.replace(".base_layer", "")]) for name, p in base.named_parameters() if "lora" not in name
    )
