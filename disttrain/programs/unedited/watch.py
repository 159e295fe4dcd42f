"""Notices the models that a program puts into torch's DDP or FSDP2, and their first pass with gradients; and DeepSpeed's engines.

A model gets the strategy only from that pass on. Until then, the program may give it a hook of its own, or hand it to a Trainer.
"""

from abc import ABC, abstractmethod
from collections import OrderedDict
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import wraps
from typing import Any
from weakref import WeakKeyDictionary, WeakSet

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.compiler import disable as uncompiled
from torch.nn.parallel import DistributedDataParallel

from disttrain.core.dtensors import fsdp_modules_of
from disttrain.core.errors import UserError, ending_with_the_message
from disttrain.core.wrapping import UncopiedHook
from disttrain.driver.stepping import attached_optimizers
from disttrain.integrations.comm_hook import comm_hook
from disttrain.programs.unedited.presence import refuse_other_tasks
from disttrain.routes.ddp import call_before_every_forward, check_ddp, state_without
from disttrain.routes.ddp.own_hooks import OwnHook
from disttrain.routes.fsdp2 import check_fsdp

CALLS_US_ITSELF = "this program chooses a strategy of disttrain itself: remove that call, or start it without disttrain before it"


class Guest(ABC):
    """Takes part in the training of a program's models. The loop's thread calls all methods."""

    task = "disttrain profile"
    """What the guest does, in the user's words. It must be the same in all processes."""

    @abstractmethod
    def meet(self, ddp: DistributedDataParallel) -> None:
        """Runs in all processes when the program has built ``ddp``. In :meth:`serve_whole`, a process may be alone."""

    def meet_a_copy(self, ddp: DistributedDataParallel) -> None:
        """Runs in place of :meth:`meet` for a DDP that was loaded or copied, before its first pass. A process may be alone."""
        self.meet(ddp)

    def meet_sharded(self, module: nn.Module) -> None:  # noqa: B027
        """Runs for each module that the program gives to ``fully_shard``."""

    @abstractmethod
    def serve_whole(self, ddp: DistributedDataParallel, own: OwnHook | None) -> OwnHook | None:
        """Returns the communication hook that ``ddp`` gets in place of the program's ``own``."""

    @abstractmethod
    def serve_sharded(self, module: nn.Module) -> None: ...

    @abstractmethod
    def serve_engine(self, engine: Any) -> None:
        """Runs in all processes when the program has built a DeepSpeed engine."""

    @abstractmethod
    def before_pass(self, model: nn.Module) -> None:
        """Runs before each forward pass with gradients of a model that has the strategy.

        It must raise a UserError inside ``ending_with_the_message()``.
        """


class ModelWatch:
    """Has the wrappers of torch's functions, each of which gets the original first. A process has one of these.

    Attributes:
        is_in_a_trainer: whether a Trainer with a strategy of its own trains now. The guest then gets no models.
    """

    is_in_a_trainer = False

    def __init__(self, guest: Guest) -> None:
        self._guest = guest
        self._own_hooks = WeakKeyDictionary[nn.Module, OwnHook]()
        self._sharded = WeakSet[nn.Module]()
        self._waiting = WeakSet[nn.Module]()  # for their first pass
        self._copies = WeakSet[nn.Module]()  # those of them that were loaded or copied
        self._attached = WeakSet[nn.Module]()
        self._sees_ddps_forward = False

    @contextmanager
    def in_a_trainer(self) -> Iterator[None]:
        before = self.is_in_a_trainer
        self.is_in_a_trainer = True
        try:
            yield
        finally:
            self.is_in_a_trainer = before

    # --- DDP ---------------------------------------------------------------------------------------------------------

    def build_ddp(self, original: Callable[..., None], ddp: DistributedDataParallel, /, *args: Any, **kwargs: Any) -> None:
        if self.is_in_a_trainer:
            original(ddp, *args, **kwargs)
            return
        self._wait_for(ddp)
        original(ddp, *args, **kwargs)
        check_ddp(ddp)
        ranks = dist.get_process_group_ranks(ddp.process_group)
        refuse_other_tasks(self._guest.task, ranks, have_met=kwargs.get("init_sync", True))
        self._guest.meet(ddp)

    def load_ddp(self, original: Callable[..., None], ddp: DistributedDataParallel, state: dict[str, Any]) -> None:
        """Notices a DDP that is unpickled or copied. Torch does not call its constructor then, and gives it no hook."""
        original(ddp, state)
        if not self.is_in_a_trainer:
            check_ddp(ddp)
            self._wait_for(ddp)
            self._copies.add(ddp)

    def save_ddp(self, original: Callable[..., dict[str, Any]], ddp: DistributedDataParallel) -> dict[str, Any]:
        """Leaves our hooks out of a DDP that is pickled whole, so that its file can be loaded without disttrain."""
        state = {name: value for name, value in original(ddp).items() if not isinstance(value, UncopiedHook)}
        state |= state_without(ddp, _is_ours)
        hooks = state["_forward_pre_hooks"]
        state["_forward_pre_hooks"] = OrderedDict((key, hook) for key, hook in hooks.items() if not _is_ours(hook))
        return state

    def _wait_for(self, ddp: DistributedDataParallel) -> None:
        if not self._sees_ddps_forward:
            call_before_every_forward(self._before_ddps_forward)
            self._sees_ddps_forward = True
        self._waiting.add(ddp)

    def register_comm_hook(self, original: Callable[..., None], ddp: DistributedDataParallel, state: Any, hook: Any) -> None:
        """Holds the program's hook back, because torch allows only one."""
        if self.is_in_a_trainer or ddp not in self._waiting:
            original(ddp, state, hook)
        else:
            self._own_hooks[ddp] = OwnHook(state, hook)

    def _before_ddps_forward(self, ddp: DistributedDataParallel) -> None:
        if not is_a_training_pass():
            return
        if ddp in self._waiting and _is_trained(ddp):
            self._waiting.discard(ddp)
            with ending_with_the_message():
                self._begin_ddp(ddp, self._own_hooks.pop(ddp, None))
        if ddp in self._attached:
            self._guest.before_pass(ddp)

    def _begin_ddp(self, ddp: DistributedDataParallel, hook: OwnHook | None) -> None:
        if not self.is_in_a_trainer:
            if attached_optimizers or (hook is not None and hook.call is comm_hook):
                raise UserError(CALLS_US_ITSELF)
            if ddp in self._copies:
                self._guest.meet_a_copy(ddp)
            hook = self._guest.serve_whole(ddp, hook)
            self._attached.add(ddp)
        if hook is not None:
            ddp.register_comm_hook(*hook)

    # --- FSDP2 -------------------------------------------------------------------------------------------------------

    def fully_shard(self, original: Callable[..., Any], module: Any, **options: Any) -> Any:
        if self.is_in_a_trainer:
            return original(module, **options)
        if not dist.is_initialized():
            dist.init_process_group()  # as fully_shard would
        if not self._sharded:
            refuse_other_tasks(self._guest.task)
        result = original(module, **options)
        for each in module if isinstance(module, list) else [module]:
            check_fsdp(each)
            self._sharded.add(each)
            self._waiting.add(each)
            self._guest.meet_sharded(each)
            each.register_forward_pre_hook(UncopiedHook(uncompiled(self._before_sharded_forward)), prepend=True)  # before FSDP's
        return result

    def _before_sharded_forward(self, block: nn.Module, _: Any) -> None:
        if not is_a_training_pass() or self.is_in_a_trainer:
            return
        if block in self._waiting:
            with ending_with_the_message():
                self._begin_sharded(self._outermost_around(block))
        if block in self._attached:
            self._guest.before_pass(block)

    def _outermost_around(self, block: nn.Module) -> nn.Module:
        around = [each for each in self._waiting if each in self._sharded and block in fsdp_modules_of(each)]
        return max(around, key=lambda each: len(fsdp_modules_of(each)))

    def _begin_sharded(self, module: nn.Module) -> None:
        self._waiting -= fsdp_modules_of(module)
        if not _is_trained(module):
            return
        if attached_optimizers:
            raise UserError(CALLS_US_ITSELF)
        self._guest.serve_sharded(module)
        self._attached |= fsdp_modules_of(module)

    # --- DeepSpeed ---------------------------------------------------------------------------------------------------

    def build_engine(self, original: Callable[..., None], engine: Any, /, *args: Any, **kwargs: Any) -> None:
        """An engine gets the strategy now, because its constructor is the last call that all processes are sure to make."""
        from disttrain.routes.deepspeed.route import initialize_anew

        initialize_anew(original, engine, *args, **kwargs)
        refuse_other_tasks(self._guest.task)
        self._guest.serve_engine(engine)


class LatestScale:
    """Tells by which factor the program has last multiplied a loss, through any of torch's GradScalers."""

    _scaler: Any = None

    def __init__(self) -> None:
        original = torch.amp.GradScaler.scale

        @wraps(original)
        def scale(scaler: Any, /, *args: Any, **kwargs: Any) -> Any:
            self._scaler = scaler
            return original(scaler, *args, **kwargs)

        torch.amp.GradScaler.scale = scale  # type: ignore[method-assign,assignment]

    def __call__(self, device: torch.device) -> Tensor | float:
        return 1.0 if self._scaler is None else self._scaler.scale(torch.ones((), device=device))


def _is_ours(hook: Any) -> bool:
    return (getattr(hook, "__module__", None) or "").startswith("disttrain.")


def _is_trained(module: nn.Module) -> bool:
    return any(each.requires_grad for each in module.parameters())


def is_a_training_pass() -> bool:
    """Activation checkpoints repeat a forward pass inside backward, which does not count."""
    return torch.is_grad_enabled() and torch._C._current_graph_task_id() < 0
