"""Replaces a Trainer's optimizer by one of disttrain's, which keeps its rates, its decays and its schedule.

The Trainer first builds its own, because subclasses and arguments decide on the groups in many ways. Torch's optimizers have no
state before their first step, so that costs no memory.
"""

from contextlib import AbstractContextManager, nullcontext
from functools import partial
from typing import Any

from accelerate.optimizer import AcceleratedOptimizer
from torch import nn
from torch.optim import Optimizer
from torch.optim.lr_scheduler import LambdaLR

from disttrain.core.errors import UserError
from disttrain.core.log import logger
from disttrain.core.versions import migration
from disttrain.optim import OptimizerConfig
from disttrain.optim.swapping import built_in_place_of, completed_from
from disttrain.programs.trainers.sharded_trainers import built_on_shards


class OptimizerSwap:
    """Gives ``trainer`` the optimizer of ``config`` at once, unless its model is yet to be sharded."""

    def __init__(self, trainer: Any, config: OptimizerConfig) -> None:
        self._trainer = trainer
        self._config = config
        self._completed = config
        if trainer.is_fsdp_enabled:
            trainer.optimizer = None
        else:
            self._swap()

    def for_training(self, checkpoint: str | None) -> AbstractContextManager[None]:
        """Returns the context of a training, which may resume from a ``checkpoint``."""
        trainer = self._trainer
        if trainer.is_fsdp_enabled and trainer.optimizer is None:
            return built_on_shards(trainer.accelerator, partial(self._build_on_shards, checkpoint))
        if trainer.optimizer is None:  # model_init has made another model
            self._swap()
        if trainer.lr_scheduler is None:
            trainer.optimizer = self._as_saved(checkpoint, trainer.optimizer, trainer.model)
        return nullcontext()

    def _swap(self) -> None:
        trainer = self._trainer
        if trainer.optimizer is None:
            trainer.create_optimizer()
        own = trainer.optimizer.optimizer if isinstance(trainer.optimizer, AcceleratedOptimizer) else trainer.optimizer
        schedule = None if trainer._created_lr_scheduler else trainer.lr_scheduler  # the Trainer makes its own anew
        if schedule is None:
            trainer.optimizer = self._build(own, trainer.model, {})
            return
        if type(schedule) is not LambdaLR:
            raise UserError(f"the Trainer's {type(schedule).__name__} is bound to its {type(own).__name__}, which therefore "
                            "cannot be replaced: set lr_scheduler_type in its place, or build the new optimizer yourself, and "
                            "give it to Trainer() with its scheduler")  # fmt: skip
        groups = zip(own.param_groups, schedule.lr_lambdas, strict=True)
        factors = {parameter: factor for group, factor in groups for parameter in group["params"]}
        new = trainer.optimizer = self._build(own, trainer.model, factors)
        trainer.lr_scheduler = LambdaLR(new, [factors[group["params"][0]] for group in new.param_groups])

    def _build_on_shards(self, checkpoint: str | None, own: Optimizer, model: nn.Module) -> Optimizer:
        return self._as_saved(checkpoint, self._build(own, model, {}), model)

    def _build(self, own: Optimizer, model: nn.Module, schedules: dict[Any, Any]) -> Optimizer:
        self._completed = completed_from(own, self._config)
        new = built_in_place_of(own, self._config, model, schedules.get)
        if self._trainer.is_local_process_zero():
            rates, decays = (_values_of(key, new) for key in ("lr", "weight_decay"))
            logger.info(f"{self._config.name} replaces the Trainer's {type(own).__name__}, with its schedule, lr={rates} and "
                        f"weight_decay={decays}, or those of a checkpoint")  # fmt: skip
        return new

    def _as_saved(self, checkpoint: str | None, optimizer: Optimizer, model: nn.Module) -> Optimizer:
        if checkpoint and migration("trainer_groups").has_other_groups(checkpoint, optimizer):
            return self._completed.build(model)
        return optimizer


def _values_of(key: str, optimizer: Optimizer) -> str:
    values = [float(group.get(key, 0)) for group in optimizer.param_groups]
    return " to ".join(f"{value:g}" for value in sorted({min(values), max(values)}))
