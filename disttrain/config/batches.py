"""Divides a config's batch among real or simulated workers, within the limits that the module sets, as by BatchNorm."""

from functools import partial

import torch
from torch import Tensor, nn
from torch.nn.modules.batchnorm import _BatchNorm

from disttrain.config import RunConfig
from disttrain.config.schema import TrainingConfig
from disttrain.core.errors import UserError
from disttrain.driver.balance.settings import BatchRules
from disttrain.strategies.base import Strategy
from disttrain.tasks.data import Order
from disttrain.worlds.process.differences import refuse_differences


def batch_rules(config: RunConfig, module: nn.Module, strategy: Strategy, num_processes: int = 1) -> BatchRules:
    """Returns the limits within which the balancer may divide a step's samples among the workers. All workers must call it.

    BatchNorm may need 2 samples in a pass, unless equal shares have fewer. A sharded worker needs 2 in each of its
    ``num_processes``.
    """
    slot = config.training.batch_size // strategy.world.size
    has_norm = any(isinstance(layer, _BatchNorm) for layer in module.modules())
    passes = {"training.gradient_accumulation": config.training.gradient_accumulation}
    if any(isinstance(layer, nn.SyncBatchNorm) for layer in module.modules()):
        refuse_differences(strategy.world, "passes", passes, "Under SyncBatchNorm, give every host the same")
    own = passes | {"processes": num_processes}
    everybody = strategy.world.exchange_metadata(own)[: strategy.world.size] if has_norm else [own]
    needed = 2 * max(each["processes"] for each in everybody) if has_norm else 1
    least = min(needed, slot // max(each["training.gradient_accumulation"] for each in everybody))
    return BatchRules(config.training.shares, slot, least, _why_equal(config, module))


def _why_equal(config: RunConfig, module: nn.Module) -> str:
    """Returns the reason why all workers must have equal shares; empty if there is none."""
    if config.training.own_data:
        return "training.own_data=true leaves each host its own samples"
    if config.partition.name != "none":
        return f"partition.name={config.partition.name} gives each worker samples of its own"
    if any(isinstance(layer, nn.SyncBatchNorm) for layer in module.modules()):
        return "SyncBatchNorm needs all workers in every pass"
    return ""


def expect_samples(module: nn.Module, training: TrainingConfig, num_workers: int) -> None:
    """Makes BatchNorm refuse the first batch if a worker has one sample with one value per channel, which has no variance.

    Only the layer's inputs show whether that is so: an image has many values per channel.
    """
    if training.batch_size == num_workers * training.gradient_accumulation:
        refuse_single_samples(module, "a worker")


def refuse_single_samples(module: nn.Module, who: str) -> None:
    """Makes BatchNorm raise a UserError for one value per channel, in place of torch's error, which names no fix."""
    for layer in local_batch_norms(module):
        layer.register_forward_pre_hook(partial(_refuse_single_values, who))


def local_batch_norms(module: nn.Module) -> list[nn.Module]:
    """Returns the BatchNorm layers that see only the samples of their own process."""
    return [each for each in module.modules() if isinstance(each, _BatchNorm) and not isinstance(each, nn.SyncBatchNorm)]


def _refuse_single_values(who: str, layer: nn.Module, inputs: tuple[Tensor, ...]) -> None:
    if layer.training and inputs[0].numel() == inputs[0].shape[1]:
        raise UserError(f"{type(layer).__name__} needs several values per channel, and {who} has one sample in a pass: "
                        "raise training.batch_size, or lower training.gradient_accumulation")  # fmt: skip


def slot_among(
    order: Order, training: TrainingConfig, founders: int, lacks_founders: bool, steps_made: int, worker: int
) -> Tensor:
    """Returns the sample indices of a worker's equal share of a step. The ``founders`` are the workers that started the run.

    A newcomer to an elastic run reads a founder's part of the data, from where that founder would be after the run's last step.
    Once a founder is lost, workers rotate through the parts step by step, so that its part of the data is still trained on.
    """
    later, place = divmod(worker, founders)
    if lacks_founders:
        place = (place + steps_made) % founders
    return order.batch(steps_made + later * training.steps, training.batch_size, torch.tensor([place], device="cpu"))[0]
