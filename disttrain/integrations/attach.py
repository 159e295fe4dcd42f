"""``disttrain.attach``: one call that adds a strategy to an existing training loop or Trainer.

This module checks the arguments, unwraps model and optimizer, and dispatches: to DeepSpeed's route, to a Trainer's hooks, to a
site of an elastic run, to FSDP's meshes, or to the workers of a plain process group. It imports an add-on only where an argument
asks for it.
"""

import atexit
from collections.abc import Sequence
from importlib import import_module
from typing import TYPE_CHECKING, Any
from weakref import ref

import torch
import torch.distributed as dist
from torch import nn
from torch.nn.parallel import DistributedDataParallel
from torch.optim import Optimizer

from disttrain.core.dtensors import fsdp_modules_of
from disttrain.core.errors import UserError
from disttrain.core.log import logger
from disttrain.driver.accounts import Account
from disttrain.driver.attachment import Attachment
from disttrain.driver.balance.settings import PaceSetting
from disttrain.driver.model_function import tokenizer_metadata
from disttrain.driver.stepping import attached_optimizers
from disttrain.integrations.beginning import Starter, begin_alone, connect
from disttrain.integrations.choice import chosen
from disttrain.integrations.divided_optimizer import warn_of_own_division
from disttrain.integrations.first_broadcast import warn_of_broadcast
from disttrain.integrations.handle import Handle, Training
from disttrain.integrations.request import Request
from disttrain.integrations.unwrapping import innermost, parameter_ids, trains_with_deepspeed, unwrap
from disttrain.optim import OptimizerConfig
from disttrain.routes.deepspeed import engine_in
from disttrain.routes.refusals import needs_no_optimizer
from disttrain.strategies import DDPConfig, LocalConfig, OneByteConfig, StrategyConfig
from disttrain.strategies.roles import delays_gradients
from disttrain.worlds import StackedWorld, TorchWorld
from disttrain.worlds.same_start import logs_for_host

if TYPE_CHECKING:
    from disttrain.elastic_runs.privacy.guard import Privacy

TRAINERS = {
    "transformers.trainer": "disttrain.programs.trainers.transformers_trainer.hooks",
    "lightning": "disttrain.programs.trainers.lightning_trainer.hooks",
}
"""Maps the module that defines a Trainer to disttrain's module with the callback for it."""


def attach(
    model: Any,
    optimizer: Optimizer | Sequence[Optimizer] | OptimizerConfig | None = None,
    strategy: str | StrategyConfig = "ddp",
    *,
    steps: int | None = None,
    seed: int = 0,
    scaler: torch.amp.GradScaler | None = None,
    join: str | None = None,
    scheduler: Any = None,
    pace: PaceSetting = "auto",
    batch_size: int | None = None,
    samples: int | None = None,
    site_name: str | None = None,
    tokenizer: Any = None,
    privacy: "Privacy | None" = None,
    **settings: Any,
) -> Handle:
    """Adds a strategy, which decides what the workers exchange and when, to a training loop that otherwise stays as it is.

    ::

        model, optimizer = DDP(model), torch.optim.AdamW(model.parameters())
        exchange = disttrain.attach(model, optimizer, "quantized")
        ...  # the loop, unchanged
        exchange.finish()  # every worker's model is the result

    Every process must call it. The strategy then runs in hooks of the model and of ``optimizer.step()``.

    Args:
        model: a module in torch's DDP, or the result of Accelerate's ``prepare`` or Fabric's ``setup``. A plain module will do if
            the strategy exchanges no gradients, or if there is one process. It may also be a Trainer of transformers, TRL or
            Lightning that has not begun to train; a Trainer finishes by itself. Any of these may shard its model by FSDP2
            (``fully_shard``). The processes of a mesh, or of one replica of a hybrid mesh, are then one worker. Without ``join``,
            a sharded Trainer takes a strategy that averages gradients. With ``delay=1``, it shards inside each host. A
            DeepSpeed engine, or a Trainer that builds one, takes such a strategy too, and needs no ``optimizer``.
        optimizer: the optimizer that the loop steps, or a list of several that it steps once each in every step. For a Trainer of
            transformers or TRL: an optimizer's config, such as ``MuonConfig()``, or None for the Trainer's own. The learning
            rates and weight decays that the config does not set stay the Trainer's.
        strategy: a strategy's name, its config, or a YAML file with a ``strategy`` section.
        steps: the length of the run in optimizer steps, which some strategies use. The last of them merges the workers'
            models. A Trainer knows it.
        seed: the seed of the strategy's random numbers. For a Trainer of transformers, 0 stands for the Trainer's own seed.
        scaler: the GradScaler that multiplies the loss, if any. That of a Trainer or of Accelerate is found automatically.
        join: the join line of an elastic run, from ``disttrain new-run`` or ``invite``. The script is one site, and starts the
            run if nobody has. It needs ``steps``, and no process group. End the loop once ``exchange.should_stop`` is true.
        scheduler: with ``join``, the scheduler that the loop steps after every step, or a list of them. It is advanced over the
            steps that the run makes without this site. An optimizer with a scheduler needs it; ``[]`` advances none.
        pace: ``"skip"`` lets workers that are persistently slower skip steps, whose batches are then not trained on. ``"auto"``
            does so only with ``join``, and ``"equal"`` never. To set it by hand, give the workers' counts, such as ``[3, 1]``, or
            an earlier run's ``summary()["pace"]``. Under torchrun, a loop of your own must ask ``exchange.trains()``.
        batch_size: this worker's samples in a step, by which its update is weighted in a round. A Trainer knows it.
        samples: the size of this worker's training data, if each worker has its own. Its update is then weighted by that size.
            With ``join``, a Trainer knows it.
        site_name: with ``join``, the name under which this site is known, also after a restart. Default: its folder and host.
        tokenizer: a tokenizer of transformers, whose vocabulary and chat template must be equal on all workers. A Trainer has its
            own.
        privacy: in a private run, the budget of a loop that Opacus makes differentially private. The site then sends no metrics.
        settings: the strategy's settings, as in a config file, such as ``period=50``.

    Returns:
        A :class:`Handle`, by which the loop evaluates, saves and finishes.

    Raises:
        UserError: if the arguments do not fit together.
    """
    request = Request(
        strategy=chosen(strategy, settings),
        steps=steps,
        seed=seed,
        scaler=scaler,
        line=join,
        pace=pace,
        batch_size=batch_size,
        site_name=site_name,
        samples=samples,
        tokenizer=tokenizer_metadata(tokenizer),
    )
    if engine_in(model) is not None or trains_with_deepspeed(model):
        from disttrain.integrations.deepspeed import attach as attach_to_deepspeed

        return attach_to_deepspeed(model, optimizer, request, privacy)
    if privacy is not None or type(optimizer).__module__.startswith("opacus."):
        from disttrain.elastic_runs.privacy.guard import guarded

        model, optimizer = guarded(model, optimizer, request, privacy)
    if join is not None:
        from disttrain.elastic_runs.sites import joining

        joining.check_for_sites(request.strategy, site_name)
    elif scheduler is not None:
        raise UserError("attach(scheduler=...) is for runs that sites join: remove it, or add join=LINE")
    if _trainer_hooks_for(model):
        if steps is not None:
            logger.warning("attach(steps=%s) has no effect, because a Trainer knows its steps: set its max_steps", steps)
        if scaler is not None:
            logger.warning("attach(scaler=...) has no effect, because a Trainer makes its own: set its precision")
        return attach_to_trainer(model, optimizer, request)
    if join is not None:
        return joining.attach_as_site(model, optimizer, request, scheduler, privacy)
    inner = innermost(model)
    if isinstance(inner, DistributedDataParallel) and dist.get_rank() == 0 and dist.get_world_size() > 1:
        warn_of_broadcast(model, inner)
    account = begin(model, optimizer, request)
    account.attached.merges_in_step = steps
    return Handle(Training(account))


def attach_to_trainer(trainer: Any, optimizer: Any, request: Request) -> Handle:
    handle: Handle = import_module(_trainer_hooks_for(trainer)).attach(trainer, optimizer, request)
    return handle


def begin(model: nn.Module, optimizer: Any, request: Request, world: TorchWorld | StackedWorld | None = None) -> Account:
    """Unwraps the model and the optimizer, and starts the strategy on them. A Trainer passes its ``world``."""
    model, module, optimizers, request = unwrap(model, optimizer, request)
    optimizer = optimizers[-1]
    if fsdp_modules_of(module):
        from disttrain.integrations.meshes import begin_on_meshes  # a whole model needs nothing of FSDP

        return _announced(begin_on_meshes(module, optimizers, request, in_a_trainer=world is not None))
    world = world or connect(model)
    config = request.strategy
    if isinstance(world, StackedWorld):  # there are no other processes
        # one_byte computes no gradients, so even a single process needs it to learn anything.
        alone: StrategyConfig = config if isinstance(config, OneByteConfig) else LocalConfig()
        if needs_no_optimizer(config):  # as among several processes, the weights stay in place, and the state has no copy
            alone = DDPConfig()
        logger.info("one process: it trains without a strategy")
        return begin_alone(module, [optimizer], alone, config.name, request.seed)
    account = Account(Starter(world, model, request).start(optimizers), config.name)
    warn_of_own_division(optimizer, request, world)
    return _announced(account)


def _warn_of_other_parameters(attached: Attachment) -> None:
    """Warns of trained parameters outside the optimizer. A second optimizer would step them after each exchange has begun."""
    held = parameter_ids(attached.optimizer)
    exchanged = {param.name for param in attached.whole_layout.params}
    others = [name for name, p in attached.module.named_parameters() if name in exchanged and id(p) not in held]
    strategy = attached.strategy
    # Where backward averages all gradients, a second optimizer does no harm.
    if others and strategy.lockstep and (delays_gradients(strategy) or not strategy.replicated):
        logger.warning(f"{others[0]} requires gradients, and the optimizer that attach() was given does not have it. If another "
                       "one steps it, give attach() a list of both. If none does, freeze it, to save its bytes")  # fmt: skip


def _announced(account: Account) -> Account:
    """Logs the strategy that has started, and registers the check that the script calls ``finish()``. Returns ``account``."""
    world = account.world
    strategy = account.attached.strategy
    atexit.register(_warn_without_finish, ref(account.attached))
    if world.size > 1 and logs_for_host(world):
        details = f": {strategy.description}" if strategy.description else ""
        logger.info("%s on %d workers%s", account.name, world.size, details)
        if strategy.warning:
            logger.warning("%s", strategy.warning)
        _warn_of_other_parameters(account.attached)
    return account


def _warn_without_finish(attached: ref[Attachment]) -> None:
    """Runs at exit, and warns a script that has not called ``finish()`` that its workers' models differ."""
    driver = attached()
    # finish() takes the optimizer out of `attached_optimizers`.
    if driver is None or driver.optimizer not in attached_optimizers or driver.strategy.world.size == 1:
        return
    if driver.counts.steps and not (driver.strategy.replicated or driver.merges_after(driver.counts.steps)):
        logger.warning("the script ended without finish(), so every worker has a model of its own")


def _trainer_hooks_for(model: Any) -> str:
    """Returns the name of disttrain's module for a Trainer; empty if ``model`` is no Trainer. It imports no Trainer's library."""
    for base in type(model).__mro__:
        name = base.__module__
        if name.startswith(("lightning.pytorch.trainer", "pytorch_lightning.trainer")):
            name = "lightning"
        if name in TRAINERS:
            return TRAINERS[name]
    return ""
