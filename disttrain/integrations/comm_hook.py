"""``disttrain.comm_hook``: a strategy that averages gradients, as a communication hook of torch's DDP.

It sees neither the optimizer nor the weights. So it serves only strategies whose whole work is done when backward ends.

This file must not have ``from __future__ import annotations``: DDP checks the hook's annotations, and refuses strings.
"""

from collections.abc import Mapping
from types import SimpleNamespace
from typing import Any

import torch
import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel

from disttrain.core.errors import UserError
from disttrain.core.versions import HOOK_STATE
from disttrain.integrations.choice import chosen
from disttrain.routes.base import RouteSetup
from disttrain.routes.choice import route_for
from disttrain.routes.ddp.route import DDPRoute
from disttrain.strategies import StrategyConfig
from disttrain.strategies.restoring import restore_states
from disttrain.strategies.roles import HasArrangement
from disttrain.worlds.traffic import Traffic
from disttrain.worlds.world import CPU


class CommHookState:
    """The state of :func:`comm_hook` for one model. All workers must create it, with the same settings.

    ::

        model = DistributedDataParallel(model)
        state = disttrain.CommHookState(model, "quantized")
        model.register_comm_hook(state, disttrain.comm_hook)

    After each backward pass the gradients are the workers' mean, as under DDP alone. Nothing has to be finished.

    Args:
        model: a module in torch's DDP, before its first backward pass.
        strategy: ``"quantized"``, ``"ef21"``, ``"econtrol"``, ``"compressed"`` or ``"ddp_cast"``, or the config of one.
        scaler: the GradScaler that multiplies the loss, if any. Error feedback then keeps its state without that factor.
        settings: the strategy's settings, as in a config file, such as ``bits=2``.

    Raises:
        UserError: if the strategy needs the optimizer, as rounds and the delay do.
    """

    def __init__(
        self,
        model: DistributedDataParallel,
        strategy: str | StrategyConfig = "quantized",
        *,
        scaler: torch.amp.GradScaler | None = None,
        **settings: Any,
    ) -> None:
        if not isinstance(model, DistributedDataParallel):
            raise UserError(f"CommHookState takes the DistributedDataParallel that gets the hook, not a {type(model).__name__}")
        config = strategy if isinstance(strategy, StrategyConfig) and not settings else chosen(strategy, settings)
        route = route_for(model, RouteSetup(config))
        assert isinstance(route, DDPRoute)
        self.route = route
        self.strategy = route.strategy
        if scaler is not None:
            route.set_loss_scale(lambda device: scaler.scale(torch.ones((), device=device)))

    @property
    def traffic(self) -> Traffic:
        """This worker's ``wire_bytes`` and ``payload_bytes`` so far."""
        return self.strategy.world.traffic

    def state_dict(self) -> dict[str, Any]:
        """Returns a copy of this worker's state, in the host's memory. Every worker saves its own."""
        strategy = self.strategy
        strategy.settle()
        states = {name: tensor.to(CPU, copy=True) for name, tensor in (strategy.shared | strategy.local).items()}
        return {"strategy": states, "worker": self._worker(), "arrangement": self._arrangement()} | HOOK_STATE.stamp

    def load_state_dict(self, state_dict: Mapping[str, Any]) -> None:
        """Restores a state. If it does not fit, this raises a ValueError and changes nothing.

        Args:
            state_dict: the result of :meth:`state_dict` on the same worker. Without error feedback, any worker's will do.
        """
        if "arrangement" not in state_dict:
            raise ValueError("this is no result of CommHookState.state_dict()")
        saved = HOOK_STATE.upgraded(state_dict, "the hook's state")
        strategy = self.strategy
        strategy.settle()
        # `local` is each worker's own state, such as its error feedback. `shared` is equal on all.
        if strategy.local and saved["worker"] != self._worker():
            there = "worker {} of {}".format(*saved["worker"])
            here = "worker {} of {}".format(*self._worker())
            raise ValueError(f"the state is of {there}, and this is {here}: let every worker save its own, or load none")
        size = saved["arrangement"].get("group_size", 1)
        if strategy.local and getattr(strategy.config, "group_size", None) not in (None, size):
            raise ValueError(f"the state is of other groups of workers: give group_size={size}, or load none")
        if not strategy.local or saved["arrangement"] == self._arrangement():
            restore_states(strategy, saved["strategy"])
            return
        present = self.state_dict()
        try:
            self._restore_in_its_layout(saved)
        except ValueError:
            self._restore_in_its_layout(present)
            raise

    def _restore_in_its_layout(self, saved: Mapping[str, Any]) -> None:
        if isinstance(self.strategy, HasArrangement):
            self.strategy.rearrange(saved["arrangement"])
        restore_states(self.strategy, saved["strategy"])

    def _worker(self) -> list[int]:
        return [self.strategy.world.rank, self.strategy.world.size]

    def _arrangement(self) -> dict[str, int]:
        """Returns the strategy's own choices on which the shapes of its state depend, such as the size of its groups."""
        return self.strategy.arrangement if isinstance(self.strategy, HasArrangement) else {}

    def __reduce__(self) -> Any:
        """Lets a DDP module be copied and pickled: torch gives the copy no hook, and only wants to remember one."""
        return SimpleNamespace, ()


def comm_hook(state: CommHookState, bucket: dist.GradBucket) -> torch.futures.Future[torch.Tensor]:  # type: ignore[name-defined]
    """Averages a bucket of gradients by a strategy. Give it to ``model.register_comm_hook``, after its state.

    Args:
        state: the model's :class:`CommHookState`.
        bucket: the gradients, which DDP passes.
    """
    if not isinstance(state, CommHookState):
        raise UserError("comm_hook needs a CommHookState of this model. To resume, make a new one and call its load_state_dict()")
    return state.route.reduce(None, bucket)
