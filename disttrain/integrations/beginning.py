"""Starts a strategy for ``attach``: compares the workers' settings, hooks model and optimizer, and sets each worker's weight."""

from collections.abc import Sequence
from typing import Any

import torch.distributed as dist
from torch import nn
from torch.nn.parallel import DistributedDataParallel
from torch.optim import Optimizer

from disttrain.core.errors import UserError, users_mistakes
from disttrain.core.log import logger
from disttrain.core.parameters import exchange_device
from disttrain.driver.accounts import Account
from disttrain.driver.attachment import Attachment, attach
from disttrain.driver.balance.allocation import Row
from disttrain.driver.balance.balancer import Balancer
from disttrain.driver.balance.settings import given_pace
from disttrain.driver.in_step.route import OWN_GRADIENT
from disttrain.driver.model_function import model_metadata, refuse_other_function
from disttrain.driver.optimizers.comparison import compare_optimizers
from disttrain.integrations.request import Request
from disttrain.integrations.unwrapping import innermost
from disttrain.routes.handshake import handshake_for_attach
from disttrain.strategies import Strategy, StrategyConfig
from disttrain.strategies.delayed import Delayed
from disttrain.worlds import StackedWorld, TorchWorld, World
from disttrain.worlds.process.rendezvous import prepare_gloo
from disttrain.worlds.same_start import logs_for_host


class Starter:
    """Starts a strategy among the fixed workers of a ``world``, each of which has the whole ``model``.

    Subclasses for sharded models and elastic runs override the private methods, which are the stages of :meth:`start`.
    """

    needs_ddp = True
    """Whether a strategy gets its gradients in backward from torch's DDP."""

    def __init__(self, world: World, model: nn.Module, request: Request) -> None:
        self.world = world
        self.model = model
        self.request = request

    def start(self, optimizers: Sequence[Optimizer]) -> Attachment:
        """Hooks the strategy into the model and the optimizers. All workers must call it.

        The last of ``optimizers`` steps, and the others wrap it. Raises a UserError if the strategy does not fit the loop.
        """
        world = self.world
        request = self.request
        *wrappers, optimizer = optimizers
        # A worker may have several processes. `once` runs the exchange in its first one, and gives all the result.
        seed = world.once(lambda outer: handshake_for_attach(outer, optimizer, request.strategy, request.steps, request.seed))
        refuse_other_function(world, model_metadata(self.model) | dict(request.tokenizer))
        with users_mistakes(f"strategy {request.strategy.name}: "):
            self._check_world()
            strategy = self._build_strategy()
            attached = self._attach(strategy, seed)
            compare_optimizers(world, strategy, optimizer)
            attached.register_optimizer(optimizer, sees_overflow=False, wrappers=wrappers, may_change=request.line is None)
        if attached.route.waits_for_the_step and not request.hands_over_clipping and logs_for_host(world):
            logger.info(OWN_GRADIENT)
        self._weigh_workers(attached.balancer)
        return attached

    def _check_world(self) -> None:
        self.request.strategy.check_world(self.world.size)

    def _build_strategy(self) -> Strategy:
        config = self.request.strategy
        if self.request.steps is not None:
            config.check_steps(self.request.steps)
        strategy = config.build()
        is_in_ddp = isinstance(self.model, DistributedDataParallel)
        # With a static graph, DDP averages in the first backward, before `auto` has measured anything.
        strategy.context.may_average_gradients = is_in_ddp and not self.model.static_graph
        sends_in_backward = strategy.reduces_gradients and not isinstance(strategy, Delayed)
        if sends_in_backward and self.needs_ddp and not is_in_ddp:
            raise ValueError("it exchanges gradients in backward, which needs the model in torch's DistributedDataParallel")
        if config.buffers == "recalibrate":
            raise ValueError("buffers=recalibrate needs training data, which disttrain.Run has: use average")
        strategy.context.total_steps = self.request.steps
        strategy.context.may_be_late = True  # the loop can train on while a round is late
        strategy.context.knows_the_loop = self.request.is_a_known_loop
        return strategy

    def _attach(self, strategy: Strategy, seed: int) -> Attachment:
        assert isinstance(self.world, TorchWorld)
        return attach(self.model, strategy, self.world, seed, self.request.scaler, uneven=True)

    def _weigh_workers(self, balancer: Balancer) -> None:
        """Gives the balancer each worker's batch size and number of samples, which decide its weight in a mean."""
        request = self.request
        counts_by_step = {step: list(counts) for step, counts in given_pace(request.pace)}  # empty for a word such as "auto"
        pace = str(counts_by_step or request.pace)
        everybody = self._exchange_sizes({"pace": pace, "batch": request.batch_size, "samples": request.samples})
        other_paces = {worker["pace"] for worker in everybody} - {pace}
        if other_paces:
            raise UserError(f"this worker has pace={pace}, and another pace={other_paces.pop()}: give every worker the same")
        batches = [worker["batch"] for worker in everybody]
        samples = [worker["samples"] for worker in everybody]
        balancer.begin(request.pace, self._batch_sizes(batches), weighs_gradients=not request.loop_weighs_gradients)
        importance = self._importance(samples, batches)
        if importance:
            balancer.count_by_data(importance, request.samples or 1, request.batch_size or 0)

    def _exchange_sizes(self, own: dict[str, Any]) -> list[dict[str, Any]]:
        """Returns every worker's pace, batch size and number of samples. A private run overrides this, to hide the last."""
        return self.world.exchange_metadata(own)

    def _batch_sizes(self, batches: Sequence[Any]) -> Row | None:
        """Returns the sizes of the workers' batches; None if they are unknown."""
        if not any(batches):
            return None
        if None in batches:
            raise UserError(f"worker {batches.index(None)} has no batch_size: give attach() one on every worker, or on none")
        return Row(self.request.batch_size or batches[0], dict(enumerate(batches)))

    def _importance(self, samples: Sequence[Any], batches: Sequence[int | None]) -> dict[int, float]:
        """Returns each worker's :func:`importance_of`; nothing if the sizes of their data are unknown."""
        if not any(samples):
            return {}
        if None in samples:
            worker = samples.index(None)
            raise UserError(f"worker {worker} has no samples: give attach() their number on every worker, or on none")
        return {worker: importance_of(worker, samples, batches) for worker in range(self.world.size)}


def importance_of(worker: int, samples: Sequence[int], batches: Sequence[int | None]) -> float:
    """Returns the factor that makes a worker's weight proportional to the size of its data, and not to its batch size.

    The balancer multiplies the worker's batch size by it. It is relative to worker 0. A worker with exactly as many samples as
    worker 0 gets 1, and so still counts by its batch size.
    """
    if samples[worker] == samples[0]:
        return 1.0
    own_batch = batches[worker]
    first_batch = batches[0]
    batch_ratio = own_batch / first_batch if own_batch and first_batch else 1.0
    return samples[worker] / samples[0] / batch_ratio


def begin_alone(module: nn.Module, optimizers: Sequence[Optimizer], config: StrategyConfig, name: str, seed: int = 0) -> Account:
    """Starts ``config`` in a process that exchanges nothing, in place of the strategy that the user has chosen by ``name``."""
    attached = attach(module, config.build(), StackedWorld(1), seed)
    attached.register_optimizer(optimizers[-1], sees_overflow=False, wrappers=optimizers[:-1])
    return Account(attached, name)


def connect(model: nn.Module) -> TorchWorld | StackedWorld:
    """Returns the world of the workers that train a model. All of them must call it."""
    if not dist.is_initialized() or dist.get_world_size() == 1:
        return StackedWorld(1)
    model = innermost(model)
    group = getattr(model, "process_group", None)
    prepare_gloo(group)
    return TorchWorld(group, device=exchange_device(next(model.parameters()).device))
