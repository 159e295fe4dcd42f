"""Strategies that average gradients leave the weights where they are. Under all others, whatever shares their memory follows."""

import gc
import io
import os
import sys
import threading
from pathlib import Path

import pytest
import torch
from torch import nn
from torch.nn.parallel import DistributedDataParallel

import disttrain
from disttrain.core.errors import UserError
from disttrain.core.parameters import ParameterVector
from disttrain.core.shared_memory import held_elsewhere
from disttrain.driver.attachment import Attachment, attach
from disttrain.elastic_runs.driver.attachment import ElasticAttachment
from disttrain.routes.ddp.route import DDPRoute
from disttrain.strategies import QuantizedConfig
from disttrain.strategies.compressed import Compressed
from disttrain.worlds import TorchWorld
from disttrain.worlds.world import LaneThread
from tests.driver.loops import adamw, flat, logged, results_of, small_model, started, train
from tests.waiting import wait_until

results = results_of(2)
GRADIENTS = ("ddp", "ddp_cast", "quantized", "ef21", "econtrol", "compressed")
FAST_LINK = {"link": "1gbit", "step_time": "1s", "adapts": False}
MOVING = [("co2", {"period": 4}), ("gossip", {}), ("auto", FAST_LINK), ("quantized", {"delay": 1, "delay_after": 2})]


def addresses(module):
    return [parameter.data_ptr() for parameter in module.parameters()]


def joined(tensors):
    return torch.cat([tensor.flatten() for tensor in tensors])


def through_each_door(directory):
    for name in GRADIENTS:
        model = DistributedDataParallel(small_model())
        optimizer = adamw(model.parameters())
        before = addresses(model)
        kept = list(model.state_dict().values())
        exchange = disttrain.attach(model, optimizer, name)
        later = list(model.state_dict().values())
        train(model, optimizer, range(3))
        assert torch.equal(joined(kept), flat(model)), name
        assert torch.equal(joined(later), flat(model)), name
        assert type(exchange.attached.route) is DDPRoute
        assert addresses(exchange.finish()) == before, name
    assert type(disttrain.CommHookState(DistributedDataParallel(small_model())).route) is DDPRoute

    run = started(directory, f"run.directory={directory / 'run'}", "strategy.name=quantized")
    module = small_model()
    before = addresses(module)
    model, optimizer = run.prepare(module)
    train(model, optimizer, range(3))
    assert addresses(run.finish()) == before


def test_weights_stay_in_place_and_a_kept_state_dict_follows_them(results, tmp_path):
    results(through_each_door, tmp_path)


def test_a_single_process_leaves_them_in_place_too_and_loads_the_weights_that_the_last_release_saved():
    module = small_model()
    optimizer = adamw(module.parameters())
    before = addresses(module)
    exchange = disttrain.attach(module, optimizer, "quantized")
    state = exchange.state_dict()
    assert "parameters" not in state

    other = nn.Sequential(nn.Linear(8, 16), nn.Tanh(), nn.Linear(16, 4))
    vector = ParameterVector(dict(other.named_parameters())).x
    exchange.load_state_dict(state | {"format": 8, "parameters": vector, "optimizer": optimizer.state_dict()})
    assert torch.equal(flat(module), flat(other))
    assert addresses(exchange.finish()) == before


class Mixed(nn.Module):
    def __init__(self):
        super().__init__()
        self.convolution = nn.Conv2d(64, 128, 3).to(memory_format=torch.channels_last)
        self.norm = nn.LayerNorm(128)
        self.last = nn.Linear(128, 1024).bfloat16()

    def forward(self, x):
        return self.last(self.norm(self.convolution(x).flatten(1)).bfloat16()).float()


def live_bytes():
    gc.collect()
    storages = [each.untyped_storage() for each in gc.get_objects() if type(each) in (torch.Tensor, nn.Parameter)]
    return sum({storage.data_ptr(): storage.nbytes() for storage in storages}.values())


def bytes_of_mixed_weights():
    model = DistributedDataParallel(Mixed())
    optimizer = torch.optim.SGD(model.parameters(), 1e-3)
    before = live_bytes() + sum(each.nbytes for each in model.parameters())  # DDP's buckets become visible to Python
    exchange = disttrain.attach(model, optimizer, "quantized")
    train(model, optimizer, range(3), lambda model, step: model(torch.ones(2, 64, 3, 3)).square().mean())
    wait_until(lambda: not any(isinstance(each, LaneThread) for each in threading.enumerate()))  # it drops its last job late
    held = live_bytes() - before
    state = exchange.state_dict()
    torch.save(state, file := io.BytesIO())

    weights = flat(model)
    narrow = [parameter.detach() for parameter in model.module.last.parameters()]
    rounded = narrow + [torch.zeros(each.shape) for each in narrow]
    exchange.load_state_dict(state | {"format": 8, "driver": state["driver"] | {"rounded": rounded}})
    assert torch.equal(flat(exchange.finish()), weights)
    return held / len(weights), file.tell() / len(weights)


def test_four_bits_hold_and_save_no_copy_of_weights_in_any_dtype_or_format(results):
    for held, saved in results(bytes_of_mixed_weights):
        assert abs(held) < 0.1
        assert saved < 0.1


def with_bucket_views(name, settings):
    from torch.distributed.optim import ZeroRedundancyOptimizer

    model = DistributedDataParallel(small_model())
    optimizer = ZeroRedundancyOptimizer(model.parameters(), torch.optim.AdamW, parameters_as_bucket_view=True, lr=1e-2)
    if name:
        disttrain.attach(model, optimizer, name, **settings)
    train(model, optimizer, range(5))
    return flat(model)


def zero_beside_torch():
    assert torch.equal(with_bucket_views("ddp", {}), with_bucket_views(None, {}))
    with pytest.raises(UserError, match="parameters_as_bucket_view"):
        with_bucket_views("quantized", {"delay": 1})
    return with_bucket_views("quantized", {})


def test_an_optimizer_may_keep_the_weights_in_its_buckets_unless_the_strategy_needs_them_as_a_vector(results):
    assert torch.equal(*results(zero_beside_torch))


def followed(number):
    name, settings = MOVING[number]
    found = {}
    for when in ("never", "before", "after"):
        module = small_model()
        module[0].requires_grad_(False)
        model = DistributedDataParallel(module)
        optimizer = adamw(model.parameters())
        kept = list(model.state_dict().values()) if when == "before" else []
        with logged() as said:
            exchange = disttrain.attach(model, optimizer, name, pace="equal", **settings)
        if when == "after":
            kept = list(model.state_dict().values())
        train(model, optimizer, range(6))
        module[0].requires_grad_(True)  # the vector is laid out anew
        train(model, optimizer, range(6, 12))
        found[when] = flat(exchange.finish())
        train(module, optimizer, range(12, 14))
        assert not kept or torch.equal(joined(kept), flat(module)), when
        assert ("share the memory of 2.weight and 1 more" in str(said)) == (when == "before" and os.environ["RANK"] == "0")
    assert torch.equal(found["never"], found["before"])
    assert torch.equal(found["never"], found["after"])


@pytest.mark.parametrize("number", range(len(MOVING)), ids=["co2", "gossip", "auto", "delay"])
def test_tensors_that_share_the_weights_memory_follow_a_vector_and_change_no_result(results, number):
    results(followed, number)


def test_only_memory_that_something_else_uses_counts_as_held():
    flat_buffer = torch.zeros(8)
    parameters = {"free": nn.Parameter(torch.ones(4)), "viewed": nn.Parameter(torch.ones(4))}
    parameters |= {"left": nn.Parameter(flat_buffer[:4].data), "right": nn.Parameter(flat_buffer[4:].data)}
    view = parameters["viewed"].detach().numpy()
    assert held_elsewhere(parameters) == {"viewed", "left", "right"}
    del view, flat_buffer
    assert held_elsewhere(parameters) == set()


class Reading(Compressed):
    def after_step(self):
        self.seen = self.x.clone()


def in_a_subclass():
    model = DistributedDataParallel(small_model())
    optimizer = adamw(model.parameters())
    strategy = Reading(QuantizedConfig())
    exchange = attach(model, strategy, TorchWorld())
    exchange.register_optimizer(optimizer)
    train(model, optimizer, range(2))
    assert torch.equal(joined(view for _, view in strategy.layout.named(strategy.seen[0])), flat(exchange.finish()))


def test_a_users_subclass_of_such_a_strategy_gets_the_weights(results):
    results(in_a_subclass)


def files_of_a_step():
    package = str(Path(disttrain.__file__).parent)
    files = set()

    def note(frame, event, _):
        if event == "call" and frame.f_code.co_filename.startswith(package):
            files.add(frame.f_code.co_filename)

    def loss(model, step):
        return model(torch.randn(8, 128)).square().mean()

    alike = [nn.Linear(256, 256) for _ in range(2)]  # real models repeat their shapes
    model = DistributedDataParallel(nn.Sequential(nn.Linear(128, 256), nn.GELU(), *alike, nn.Linear(256, 128)))
    optimizer = adamw(model.parameters())
    threading.setprofile(note)
    exchange = disttrain.attach(model, optimizer, "quantized")
    train(model, optimizer, range(6), loss)
    files.clear()
    sys.setprofile(note)
    train(model, optimizer, [6], loss)
    sys.setprofile(None)
    threading.setprofile(None)
    found = sorted(files)
    exchange.finish()
    return found


def test_a_steady_step_runs_few_files_and_a_driver_has_few_classes(results):
    for files in results(files_of_a_step):
        assert any(file.endswith("strategies/compressed.py") for file in files), "the lane's thread is traced too"
        assert len(files) <= 45, " ".join(file.rpartition("disttrain/")[2] for file in files)
    for driver in (Attachment, *Attachment.__subclasses__(), *ElasticAttachment.__subclasses__()):
        assert len(driver.__mro__[:-1]) <= 3
