"""With ``steps=``, the last step merges the workers' models, so that a script may save right after it."""

import pytest
import torch
import torch.distributed as dist
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.nn.parallel import DistributedDataParallel
from torch.optim import swa_utils

import disttrain
from disttrain.core.dtensors import gathered
from tests.driver.loops import ROUNDS, adamw, all_equal, flat, results_of, slow_after, small_model, train

results = results_of(2)
results_of_four = results_of(4)
STEPS = 10


def trained(name, merges=True, steps=(STEPS, STEPS)):
    module = small_model()
    average = swa_utils.AveragedModel(module)
    model, optimizer = DistributedDataParallel(module), adamw(module.parameters())
    exchange = disttrain.attach(model, optimizer, name, steps=STEPS, **ROUNDS)
    if not merges:
        exchange.attached.merges_in_step = None
    for step in range(steps[dist.get_rank()]):
        train(model, optimizer, [step])
        average.update_parameters(module)
    saved, sent = flat(module, average), exchange.traffic.wire_bytes
    exchange.finish()
    return {"saved": saved, "end": flat(module, average), "weights": flat(module), "bytes": exchange.traffic.wire_bytes - sent}


@pytest.mark.parametrize("name", slow_after(2, ["co2", "gossip", "thin_link", "diloco", "noloco"]))
def test_the_model_after_the_last_step_is_the_result_and_is_not_sent_again(results, name):
    workers = results(trained, name)
    assert all_equal(worker[when] for worker in workers for when in ("saved", "end"))
    assert torch.equal(workers[0]["weights"], results(trained, name, False)[0]["weights"])
    assert workers[0]["bytes"] < workers[0]["weights"].nbytes / 2


@pytest.mark.parametrize("steps", slow_after(2, [((STEPS, 5),), ((23, 23),), ((7, 23),), ((STEPS, 13),)]))
def test_workers_may_end_before_that_step_or_train_on(results, steps):
    first, second = results(trained, "thin_link", True, steps)
    assert torch.equal(first["end"], second["end"])
    assert torch.equal(first["saved"].chunk(2)[0], first["weights"]) == (steps == (STEPS, 5))


def resumed():
    module = small_model()
    optimizer = adamw(module.parameters())
    exchange = disttrain.attach(module, optimizer, "co2", steps=STEPS, **ROUNDS)
    train(module, optimizer, range(6))
    state = exchange.state_dict()
    exchange.finish()
    exchange = disttrain.attach(module, optimizer, "co2", steps=STEPS, **ROUNDS)
    exchange.load_state_dict(state)
    train(module, optimizer, range(6, STEPS))
    saved = flat(module)
    exchange.finish()
    return saved


def test_a_resumed_run_counts_its_earlier_steps(results):
    assert all_equal([results(trained, "co2")[0]["weights"], *results(resumed)])


def sharded(name, merges):
    module = small_model()
    fully_shard(module, mesh=init_device_mesh("cpu", (2, 2), mesh_dim_names=("hosts", "inside"))["inside"])
    optimizer = adamw(module.parameters())
    exchange = disttrain.attach(module, optimizer, name, steps=STEPS, **ROUNDS)
    if not merges:
        exchange.attached.merges_in_step = None

    def weights():
        return torch.cat([gathered(each).flatten() for each in module.state_dict().values()])

    train(module, optimizer, range(STEPS))
    saved = weights()
    exchange.finish()
    return saved, weights()


@pytest.mark.parametrize("name", slow_after(1, ["co2", "gossip", "thin_link"]))
def test_the_last_step_of_sharded_workers_merges_too(results_of_four, name):
    _, expected = results_of_four(sharded, name, False)[0]
    assert all_equal([expected, *(weights for both in results_of_four(sharded, name, True) for weights in both)])
