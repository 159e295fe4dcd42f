"""Attaches the strategy, the learning-rate schedule and gradient clipping to a whole module and its optimizer, by a config."""

import torch
from torch import nn
from torch.optim import Optimizer

from disttrain.config import RunConfig
from disttrain.core.admission import admit
from disttrain.core.errors import users_mistakes
from disttrain.driver.attachment import Attachment, attach
from disttrain.driver.optimizers.comparison import compare_optimizers
from disttrain.elastic_runs.driver.attachment import ElasticAttachment
from disttrain.optim import MatrixOptimizer
from disttrain.optim.several import SeveralOptimizers
from disttrain.strategies.base import Strategy
from disttrain.strategies.local_updates.engine import LocalUpdates, LocalUpdatesConfig
from disttrain.strategies.optimizer_kind import is_known
from disttrain.worlds import TorchWorld


def assemble(
    config: RunConfig,
    strategy: Strategy,
    world: TorchWorld,
    module: nn.Module,
    optimizer: Optimizer | None,
    scaler: torch.amp.GradScaler | None = None,
    passes: int = 1,
) -> Attachment:
    """Moves the module to its device, starts the strategy, and hooks it to the user's optimizer, or else to the config's."""
    training, is_from_config = config.training, optimizer is None
    inner = config.strategy.inner if isinstance(config.strategy, LocalUpdatesConfig) else None
    with users_mistakes():
        if not any(each.is_meta for each in module.parameters() if each.requires_grad):  # admit() names those
            module.to(world.device)
        admit(module, keeps_its_memory=True)
        optimizer = optimizer or config.optimizer.build(module)
        driver = ElasticAttachment if world.elastic else Attachment
        attached = attach(module, strategy, world, training.seed, scaler, passes=passes, driver=driver)
        if inner == "zero1":
            optimizer = shard_optimizer_state(config, strategy, optimizer, is_from_config)
        elif is_from_config:
            config.optimizer.share(optimizer, world, strategy.replicated)
            advise_on_sharding(optimizer, strategy, world)
        elif isinstance(optimizer, MatrixOptimizer):  # a script may have built it from a config
            optimizer.config.share(optimizer, world, strategy.replicated)
        stepping = getattr(optimizer, "members_part", optimizer)  # under zero1, the optimizer inside
        if world.elastic or not (is_from_config and is_known(stepping)):  # otherwise all have the same kind
            compare_optimizers(world, strategy, optimizer)
        attached.register_optimizer(optimizer, config.lr_multiplier, training.clip_norm)
        return attached


def advise_on_sharding(optimizer: Optimizer, strategy: Strategy, world: TorchWorld) -> None:
    if isinstance(optimizer, MatrixOptimizer) and strategy.replicated and (note := optimizer.advice_on_sharding(world)):
        strategy.context.notify(note)


def shard_optimizer_state(config: RunConfig, strategy: Strategy, optimizer: Optimizer, is_from_config: bool) -> Optimizer:
    """Shards the optimizer's state inside the replica group: by matrices if the optimizer supports that, else by parameters."""
    assert isinstance(strategy, LocalUpdates)
    assert strategy.groups is not None
    lane = strategy.groups.inside[0]
    if isinstance(optimizer, MatrixOptimizer):
        settings = config.optimizer if is_from_config else optimizer.config
        optimizer.shard(lane, getattr(settings, "sharding", None) or "float32", across_hosts=True)  # the group is the user's
        return optimizer
    if not is_from_config:
        raise ValueError(
            f"strategy.inner=zero1 builds an optimizer for each member's parameters, and the {type(optimizer).__name__} that "
            "prepare() was given is built already: choose one by optimizer.name, or set strategy.inner=ddp"
        )
    if isinstance(optimizer, SeveralOptimizers):
        raise ValueError(f"strategy.inner=zero1 divides one optimizer, and {type(optimizer.members[0]).__name__} has an AdamW "
                         "beside it: use optimizer.name=muon, or set strategy.inner=ddp")  # fmt: skip
    from disttrain.driver.optimizers.zero import ZeroOptimizer  # takes half a second to import

    assert isinstance(lane, TorchWorld)
    return ZeroOptimizer(optimizer, lane)
