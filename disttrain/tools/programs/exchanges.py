"""Switches a model between ways to exchange its gradients, while the program trains. Only a trial may do that.

Without an exchange the workers' weights part, and a sharded model computes with wrong weights. Only the time is right.

This file must not have ``from __future__ import annotations``: DDP checks the hook's annotations, and refuses strings.
"""

import gc
from abc import ABC, abstractmethod
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from types import SimpleNamespace
from typing import Any, Literal

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.distributed.algorithms.ddp_comm_hooks.default_hooks import allreduce_hook
from torch.nn.parallel import DistributedDataParallel

from disttrain.core.dtensors import reshard
from disttrain.core.gradient_hooks import after_each_gradient
from disttrain.core.wrapping import replaced
from disttrain.driver.sharded.counting import parameter_groups
from disttrain.driver.sharded.hybrid import ReplicaSwitch
from disttrain.integrations.comm_hook import CommHookState, comm_hook
from disttrain.strategies import StrategyConfig
from disttrain.tools.programs.sharded_hook import has_replicas, hook_into_shards
from disttrain.tools.programs.watch import OwnHook

TriedExchange = StrategyConfig | Literal["own", "none"]


class Switchable(ABC):
    """A model that begins with the program's own exchange. ``on_exchange`` is called in each backward pass that has one.

    Attributes:
        has_trained: whether there was such a pass. Unlike a forward pass, no process makes that alone.
    """

    has_trained = False

    def __init__(self, module: nn.Module, on_exchange: Callable[["Switchable"], None]) -> None:
        self.module = module
        self._on_exchange = on_exchange
        self._undo = ExitStack()
        self.trained = [each for each in module.parameters() if each.requires_grad]
        self.device = self.trained[0].device

    @property
    def takes_strategies(self) -> bool:
        return True

    def take(self, exchange: TriedExchange) -> None:
        """Frees the present exchange's state, and goes on with another. All processes must call it, outside backward."""
        self._undo.close()
        gc.collect()
        if exchange == "none":
            self._exchange_nothing()
        elif isinstance(exchange, StrategyConfig):
            self._exchange_by(exchange)

    def before_pass(self) -> None:  # noqa: B027
        """Runs before each forward pass."""

    def _note_an_exchange(self, *_: Tensor) -> None:
        self.has_trained = True
        self._on_exchange(self)

    @abstractmethod
    def _exchange_nothing(self) -> None: ...

    @abstractmethod
    def _exchange_by(self, config: StrategyConfig) -> None: ...


class SwitchableDDP(Switchable):
    """:meth:`reduce` is the model's communication hook."""

    module: DistributedDataParallel

    def __init__(self, ddp: DistributedDataParallel, on_exchange: Callable[[Switchable], None]) -> None:
        super().__init__(ddp, on_exchange)
        self.hook: OwnHook | None = OwnHook(ddp.process_group, allreduce_hook)

    def reduce(self, _: None, bucket: dist.GradBucket) -> torch.futures.Future[torch.Tensor]:  # type: ignore[name-defined]
        if bucket.is_last():
            self._note_an_exchange()
        if self.hook is not None:
            return self.hook.call(self.hook.state, bucket)
        done: torch.futures.Future[Tensor] = torch.futures.Future(devices=[self.device] if self.device.type == "cuda" else [])
        done.set_result(bucket.buffer())
        return done

    def before_pass(self) -> None:
        if self.hook is None:  # in a broadcast of buffers, a worker that waits would seem to compute
            self.module.require_forward_param_sync = False

    def _exchange_nothing(self) -> None:
        self._undo.enter_context(replaced(self, "hook", None))

    def _exchange_by(self, config: StrategyConfig) -> None:
        self._undo.enter_context(replaced(self, "hook", OwnHook(CommHookState(self.module, config), comm_hook)))

    def __reduce__(self) -> Any:
        """Lets the DDP module be copied, as in ``DDPRoute``."""
        return SimpleNamespace, (), {"reduce": None}


class SwitchableFSDP(Switchable):
    def __init__(self, module: nn.Module, on_exchange: Callable[[Switchable], None]) -> None:
        self._has_replicas = has_replicas(module)
        super().__init__(module, on_exchange)
        after_each_gradient(self.trained, self._note_an_exchange, ExitStack())

    @property
    def takes_strategies(self) -> bool:
        return self._has_replicas

    def _exchange_nothing(self) -> None:
        if self._has_replicas:
            ReplicaSwitch(self.module, self.device, self._undo).keep_apart()
        for group in parameter_groups(self.module):
            self._undo.enter_context(replaced(group, "_all_gather_comm", _WithoutMessages()))
            self._undo.enter_context(replaced(group, "_reduce_scatter_comm", _WithoutMessages()))

    def _exchange_by(self, config: StrategyConfig) -> None:
        reshard(self.module)
        hook_into_shards(self.module, config, self._undo)


class _WithoutMessages:
    """Stands in for FSDP's all-gather or reduce-scatter. It takes this process's shard for every other one's."""

    def allocate(self, size: Sequence[int], *, dtype: torch.dtype, device: torch.device) -> Tensor:
        return torch.empty(*size, dtype=dtype, device=device)

    def __call__(self, output_tensor: Tensor, input_tensor: Tensor, group: dist.ProcessGroup, **_: Any) -> None:
        if output_tensor.numel() > input_tensor.numel():
            output_tensor.view(group.size(), -1).copy_(input_tensor.clone())  # the input is a part of the output
        elif output_tensor.data_ptr() != input_tensor.data_ptr():
            output_tensor.copy_(input_tensor.view(group.size(), -1)[group.rank()])
