"""Finds the module and the optimizers inside the wrappers of DDP, Accelerate and Fabric, and checks that they are usable."""

from dataclasses import replace
from typing import Any, NamedTuple

import torch
from torch import nn
from torch.nn.parallel import DistributedDataParallel
from torch.optim import Optimizer

from disttrain.core.admission import admit
from disttrain.core.dtensors import fsdp_modules_of
from disttrain.core.errors import UserError, users_mistakes
from disttrain.core.parameters import check_alike
from disttrain.driver.optimizers.successors import inner_optimizer
from disttrain.driver.stepping import attached_optimizers
from disttrain.integrations.divided_optimizer import check_the_setting
from disttrain.integrations.request import Request
from disttrain.optim.several import SeveralOptimizers, members_of
from disttrain.routes.ddp import check_ddp, ignored_by
from disttrain.routes.deepspeed import ENGINE
from disttrain.routes.fsdp2 import check_fsdp

SHARDS = {"FullyShardedDataParallel", "DTensor"}
"""Types of modules and parameters of which a worker holds only a part. Importing them takes a second, so these are names."""
SHARDED = (
    "a sharded model needs FSDP2 (torch's fully_shard), because no strategy can replace the exchanges of FSDP1. Set "
    "`fsdp_version: 2` in Accelerate's config, or fsdp_config={\"version\": 2} in a Trainer's arguments. For a loop, see "
    "docs/sharding.md#from-deepspeed-or-fsdp1"
)


class Unwrapped(NamedTuple):
    model: nn.Module
    """The model, in torch's DDP if the user has put it there."""
    module: nn.Module
    """The model without DDP."""
    optimizers: list[Optimizer]
    """The last one steps, and the others wrap it."""
    request: Request
    """The arguments of ``attach``, with the GradScaler of a wrapper."""


def unwrap(model: nn.Module, optimizer: Any, request: Request) -> Unwrapped:
    """Strips the wrappers from a model and its optimizers. Raises a UserError if no strategy could train them."""
    model = innermost(model)
    check_ddp(model)
    check_fsdp(model)
    module = model.module if isinstance(model, DistributedDataParallel) else model
    is_a_list = isinstance(optimizer, list | tuple) and len(optimizer) > 0  # an empty one is refused as no optimizer
    given = optimizer if is_a_list else [optimizer]
    chains = [_nested_optimizers(outermost) for outermost in given]  # each from its outermost wrapper to the one that steps
    request = replace(request, scaler=request.scaler or _scaler_of(chains[0][0]))
    optimizers = chains[0] if len(chains) == 1 else _as_one(chains, request)
    optimizer = optimizers[-1]
    has_fsdp2 = bool(fsdp_modules_of(module))
    type_names = {type(part).__name__ for part in (*model.modules(), *model.parameters())}
    if ENGINE in type_names:
        raise UserError("a part of this model is a DeepSpeed engine: give attach() that engine")
    if not has_fsdp2 and not SHARDS.isdisjoint(type_names):
        raise UserError(SHARDED)
    admit(module, ignored_by(model), keeps_its_memory=not has_fsdp2)
    with users_mistakes():
        check_alike([(name, p) for name, p in module.named_parameters() if p.requires_grad], dtypes=False)
    _refuse_a_second_strategy(module, optimizer)
    check_the_setting(optimizer, request, has_fsdp2)
    return Unwrapped(model, module, optimizers, request)


def _as_one(chains: list[list[Optimizer]], request: Request) -> list[Optimizer]:
    """Returns the wrappers of several optimizers, followed by one ``SeveralOptimizers`` that stands for the innermost ones."""
    if request.scaler is not None and request.scaler.is_enabled():
        raise UserError("a GradScaler may skip the step of one optimizer and make another's, which no strategy can follow: "
                        "compute in bfloat16, or use one optimizer. disttrain's Muon has an AdamW inside")  # fmt: skip
    wrappers = [wrapper for chain in chains for wrapper in chain[:-1]]
    return [*wrappers, SeveralOptimizers([chain[-1] for chain in chains])]


def _refuse_a_second_strategy(module: nn.Module, optimizer: Optimizer) -> None:
    """Raises a UserError if optimizer or module has a strategy already."""
    if any(member in attached_optimizers for member in members_of(optimizer)):
        raise UserError("this optimizer already has a strategy: call finish() on it first")
    own = parameter_ids(optimizer)
    in_the_model = set(map(id, module.parameters()))
    unrelated = [theirs for theirs in map(parameter_ids, attached_optimizers) if theirs.isdisjoint(own)]
    if any(theirs & in_the_model for theirs in unrelated):
        raise UserError("this model already has a strategy, with another optimizer: give attach() all of them at once, as in "
                        "attach(model, [muon, adamw], ...), or call finish() first")  # fmt: skip


def parameter_ids(optimizer: Optimizer) -> set[int]:
    return {id(parameter) for group in optimizer.param_groups for parameter in group["params"]}


def innermost(model: Any) -> nn.Module:
    """Strips the wrappers of Fabric, torch.compile and ``DataParallel`` from a model. DDP stays."""
    while not isinstance(model, DistributedDataParallel):
        inner = getattr(model, "_forward_module", None) or getattr(model, "_orig_mod", None)  # Fabric, torch.compile
        if isinstance(model, nn.DataParallel):
            inner = model.module
        if inner is None or inner is model:
            break
        model = inner
    if not isinstance(model, nn.Module):
        raise UserError(f"attach() takes a module or a Trainer, not {type(model).__name__}")
    return model


def trains_with_deepspeed(trainer: Any) -> bool:
    """Returns whether an object is a Trainer of transformers or Lightning that is going to build a DeepSpeed engine."""
    is_lightnings = any(kind.__name__ == "DeepSpeedStrategy" for kind in type(getattr(trainer, "strategy", None)).__mro__)
    return is_lightnings or bool(getattr(trainer, "is_deepspeed_enabled", False))


def _scaler_of(optimizer: Optimizer) -> torch.amp.GradScaler | None:
    """Returns the GradScaler of Accelerate's or Fabric's optimizer wrapper, if there is one."""
    fabrics_strategy = getattr(optimizer, "_strategy", None)
    holder = getattr(fabrics_strategy, "precision", optimizer)  # Accelerate's wrapper has the scaler itself
    return getattr(holder, "scaler", None)


def _nested_optimizers(optimizer: Any) -> list[Optimizer]:
    """Returns the wrappers of an optimizer, such as Accelerate's, a Lookahead or SAM, and last the inner one that steps."""
    nested = [optimizer]
    while (inner := inner_optimizer(nested[-1])) is not None:
        nested.append(inner)
    if not isinstance(nested[-1], Optimizer):
        raise UserError(f"attach() needs the optimizer that the loop steps, not {type(optimizer).__name__}")
    return [layer for layer in nested if isinstance(layer, Optimizer)]
