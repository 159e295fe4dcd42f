"""The wrappers that run inside the user's program. Each gets the original function first. `startup/` installs them."""

from collections.abc import Callable
from contextlib import suppress
from inspect import signature
from typing import Any, NoReturn
from weakref import WeakSet

from disttrain.core.errors import UserError
from disttrain.integrations.unwrapping import SHARDED, trains_with_deepspeed
from disttrain.programs.attaching.instructions import Instructions
from disttrain.programs.attaching.layers import as_settings_of_auto, layers_of
from disttrain.programs.attaching.on_ray import driver_of_this_worker
from disttrain.programs.unedited.averaging import Averaging
from disttrain.programs.unedited.presence import (
    announce_presence,
    is_the_launchers_group,
    refuse_absent_processes,
    reminding_of_the_other_hosts,
)
from disttrain.programs.unedited.watch import Guest, ModelWatch
from disttrain.routes.deepspeed.support import refuse_other_strategies, refuse_what_needs_a_driver
from disttrain.worlds.consoles import is_a_ray_worker
from disttrain.worlds.process.rendezvous import connect_launched_hosts

ONLY_IN_TRAINERS = (
    "--join needs a Trainer, and this program has a loop of its own: remove it, or call disttrain.attach() in that loop"
)
BESIDE_TENSOR_PARALLELISM = (
    "the Trainer uses tensor parallelism, beside which disttrain only compresses what FSDP2 sends: use strategy.name=quantized, "
    "without delay, optimizer and --join"
)


class InProgram:
    """The wrappers that both commands need."""

    def __init__(self, guest: Guest) -> None:
        self.watch = ModelWatch(guest)
        self._task = guest.task
        self.build_ddp = self.watch.build_ddp
        self.load_ddp = self.watch.load_ddp
        self.save_ddp = self.watch.save_ddp
        self.register_comm_hook = self.watch.register_comm_hook
        self.fully_shard = self.watch.fully_shard

    def connect(self, original: Callable[..., None], /, *args: Any, **kwargs: Any) -> None:
        """Selects the network interface before the program makes the process group of its launcher."""
        if is_the_launchers_group(original, args, kwargs):  # for any other, the other hosts would not come to a meeting
            timeout = signature(original).bind_partial(*args, **kwargs).arguments.get("timeout")
            with reminding_of_the_other_hosts():
                connect_launched_hosts(timeout)
        original(*args, **kwargs)
        with suppress(RuntimeError):  # the stores of the backends fake and mpi keep nothing
            announce_presence(self._task)

    def build_engine(self, original: Callable[..., None], /, *args: Any, **kwargs: Any) -> None:
        self.watch.build_engine(original, *args, **kwargs)

    def build_optimizer(self, original: Callable[..., None], /, *args: Any, **kwargs: Any) -> None:
        """Changes nothing. The guest exists from this call on, and so sees the steps of a program that builds no DDP."""
        original(*args, **kwargs)

    def refuse_sharding(self, *_: Any, **__: Any) -> NoReturn:
        raise UserError(SHARDED)


class InAttachedProgram(InProgram):
    def __init__(self, instructions: Instructions) -> None:
        self._instructions = instructions
        self._layers = layers_of(instructions.overrides, instructions.joins)
        self._trainers = WeakSet[Any]()
        config = self._layers.strategy if "strategy" in self._layers.model_fields_set else None
        refusal = ONLY_IN_TRAINERS if instructions.joins else ""
        driver = driver_of_this_worker() if is_a_ray_worker() else None
        self._averaging = Averaging(config, refusal, instructions.leave_a_receipt, self._layers.optimizer, driver)
        super().__init__(self._averaging)

    def connect(self, original: Callable[..., None], /, *args: Any, **kwargs: Any) -> None:
        super().connect(original, *args, **kwargs)
        if not self._instructions.joins:  # a site's processes do not send to the other sites by torch
            self._averaging.count_from_now()

    def build_engine(self, original: Callable[..., None], /, *args: Any, **kwargs: Any) -> None:
        refuse_what_needs_a_driver(self._instructions.joins, has_an_optimizer=False)
        super().build_engine(original, *args, **kwargs)

    def train(self, original: Callable[..., Any], trainer: Any, /, *args: Any, **kwargs: Any) -> Any:
        """Attaches the strategy before a Trainer first trains, when the program has made all its changes to that Trainer.

        A driver knows no tensor parallelism. So such a Trainer is treated like a plain loop, which needs no driver.
        """
        from disttrain.programs.trainers.sharded_trainers import has_tensor_parallelism  # a loop does not pay for this import

        if trains_with_deepspeed(trainer):  # its engines are treated as a loop's are
            refuse_other_strategies(self._averaging.config)  # before the Trainer begins
            return original(trainer, *args, **kwargs)
        if has_tensor_parallelism(trainer):
            if not self._averaging.suits_a_loop or self._layers.optimizer is not None:
                raise UserError(BESIDE_TENSOR_PARALLELISM)
            return original(trainer, *args, **kwargs)
        with self._averaging.left_to_a_trainer(), self.watch.in_a_trainer():
            if trainer not in self._trainers:
                refuse_absent_processes(self._task)
                self._attach_to(trainer)
                self._trainers.add(trainer)
                self._instructions.leave_a_receipt()
            return original(trainer, *args, **kwargs)

    def _attach_to(self, trainer: Any) -> None:
        from disttrain.integrations.attach import attach_to_trainer
        from disttrain.integrations.choice import chosen
        from disttrain.integrations.request import Request

        instructions = self._instructions
        request = Request(
            strategy=chosen(self._layers.strategy, {}),
            line=instructions.join_line(),
            site_name=instructions.site_name,
            to_resume_auto=None if instructions.joins else as_settings_of_auto(instructions.overrides),
        )
        attach_to_trainer(trainer, self._layers.optimizer, request)
