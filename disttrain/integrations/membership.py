"""How a loop under ``attach`` takes part in its run: the operations of a handle that differ between kinds of runs."""

from abc import ABC, abstractmethod
from collections.abc import Iterator, Mapping
from contextlib import AbstractContextManager, nullcontext
from typing import Any

import torch.distributed as dist
from torch import nn

from disttrain.core.errors import UserError
from disttrain.driver.accounts import Account
from disttrain.routes.account import RouteAccount
from disttrain.routes.base import BaselineTraffic
from disttrain.worlds.traffic import all_reduce_wire_bytes


class Membership(ABC):
    """A loop's part in a run. :class:`FixedMembership` serves a process group; see also `elastic_runs/sites/joining.py`."""

    @property
    def name(self) -> str | None:
        """The name of this site, in a run that has sites."""
        return None

    @property
    def should_stop(self) -> bool:
        """Whether the run asks the loop to end."""
        return False

    def site_number(self) -> int:
        return 0

    def counting(self) -> AbstractContextManager[None]:
        """Context in which the program's own collectives count into the worker's traffic."""
        return nullcontext()

    @abstractmethod
    def data_part(self) -> tuple[int, int]:
        """Returns this loop's index and the number of parts, for dividing one data set."""

    @abstractmethod
    def trains(self) -> bool:
        """Returns whether this process trains in the next step."""

    @abstractmethod
    def validated(self, loss: float, samples: int, is_enough: bool) -> None:
        """Sends a validation loss to the others, with a vote on stopping early."""

    @abstractmethod
    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        """Resumes from this worker's saved state."""

    @abstractmethod
    def merge_average(self, average: nn.Module) -> None:
        """Makes a copy of the model equal on all workers, now or at the end."""

    @abstractmethod
    def merge(self) -> None:
        """Gives the module the run's result, and removes the strategy's hooks."""

    @abstractmethod
    def check_result(self) -> None:
        """Raises an error if the merged model is not the run's result."""

    @abstractmethod
    def summary(self, is_merged: bool, step: int, last: Mapping[str, Any]) -> dict[str, Any]:
        """Returns the content of ``summary.json``. ``last`` has the metrics that the loop has reported last."""

    @abstractmethod
    def closing_lines(self, step: int) -> Iterator[str]:
        """Yields the lines that are printed after the summary."""


class FixedMembership(Membership):
    """The membership of a worker in a process group, which nobody joins or leaves."""

    def __init__(self, account: Account) -> None:
        self._account = account
        self._attached = account.attached
        route = self._attached.route
        self._has_others = account.world.size > 1 or route.replaces_collectives
        self._routes = RouteAccount(account.name, account.world.traffic)
        if dist.is_initialized() and dist.get_world_size() > 1:
            self._routes.add(route)
        self._is_under_fsdp = route.baseline is not None and not self._attached.weights.is_whole
        self._attached.weights.undo.enter_context(self.counting())

    def counting(self) -> AbstractContextManager[None]:
        return self._routes.counting()

    def data_part(self) -> tuple[int, int]:
        return self._attached.weights.data_part

    def trains(self) -> bool:
        return self._attached.trains()

    def validated(self, loss: float, samples: int, is_enough: bool) -> None:
        raise UserError("validated() is for runs that sites join: average the loss yourself, or add join=LINE")

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        self._attached.load_state_dict(state_dict)

    def merge_average(self, average: nn.Module) -> None:
        self._attached.weights.merge_average(average)

    def merge(self) -> None:
        self._attached.finish()

    def check_result(self) -> None:
        """Checks nothing: if a fixed worker loses the others, the exchange itself raises."""

    def summary(self, is_merged: bool, step: int, last: Mapping[str, Any]) -> dict[str, Any]:
        summary = self._account.summary(is_merged, step, last)
        return summary | self._gain(summary) if self._has_others else summary

    def _gain(self, summary: Mapping[str, Any]) -> dict[str, Any]:
        """Compares the run with the program's own exchange. What checkpoints do not count is extrapolated from this start."""
        account = self._account
        ratio = account.clock.ratio_of_this_start
        steps = summary["steps"] - account.first_step
        baseline = self._routes.baseline.times(1 / ratio)
        if not self._is_under_fsdp:  # DDP sends in every step, also where the strategy does not, and perhaps in several passes
            entries = sum(each.numel() for each in self._attached.module.parameters() if each.requires_grad)
            cast_bytes = steps * all_reduce_wire_bytes(2 * entries, account.world.size)
            per_step = max(1.0, baseline.cast_bytes / max(1, cast_bytes))
            baseline = BaselineTraffic(num_bytes=summary["ddp_wire_bytes"], cast_bytes=cast_bytes).times(per_step)
        times = account.clock.exchange_times(round(steps * ratio)) if self._attached.strategy.averages_gradients else None
        return self._routes.gain(baseline, times, ratio)

    def closing_lines(self, step: int) -> Iterator[str]:
        balancer = self._attached.balancer
        ratio = balancer.table.trained_ratio(balancer.step)
        if ratio < 1:
            yield (
                f"skipped steps    the workers have trained on {100 * ratio:.0f} % of their batches: for as many samples as with "
                f'pace="equal", use {1 / ratio:.2f} times the steps or epochs'
            )
