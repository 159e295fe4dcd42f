"""Lets the first process of a site decide, and the others do their share of what it decides."""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from datetime import timedelta
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor

from disttrain.driver.packing import pack, unpack
from disttrain.errors import UserError
from disttrain.worlds.process_groups import new_group
from disttrain.wrapping import replaced

WAIT_FOR_THE_FIRST = timedelta(days=1)
"""The first process of a site has limits of its own for its waits."""
ORDERS = 0
"""The channel of the loop's thread. Every other thread needs one of its own."""


class Crew:
    """The processes of a gloo ``group`` that serves nothing else; by default, all. They send tensors and plain values.

    Attributes:
        brief: returns what the others have to know with every order; ``hear`` takes it there.
    """

    def __init__(self, group: dist.ProcessGroup | None = None) -> None:
        self.group = group or new_group(None, WAIT_FOR_THE_FIRST)
        self.ranks = dist.get_process_group_ranks(self.group)
        self.rank, self.size = dist.get_rank(self.group), len(self.ranks)
        self.is_first, self.others = self.rank == 0, range(1, self.size)
        self.brief: Callable[[], Any] = lambda: None
        self.hear: Callable[[Any], None] = lambda _: None
        self._tasks: dict[str, Callable[..., Any]] = {}
        self._others_await_orders = self._task_has_failed = False
        self._failure: BaseException | None = None

    # --- orders ------------------------------------------------------------------------------------------------------

    def task(self, name: str, work: Callable[..., Any]) -> Callable[..., Any]:
        """Returns a function that all processes must call. Inside :meth:`lead`, the first one's call does that for all."""
        self._tasks[name] = work

        def together(*arguments: Any) -> Any:
            if self._others_await_orders:
                self.agreed((name, arguments, self.brief()))
            with self._in_step(), replaced(self, "_others_await_orders", False):
                try:
                    return work(*arguments)
                except BaseException:
                    self._task_has_failed = True
                    raise

        return together

    def lead(self, act: Callable[[], Any]) -> Any:
        """Calls ``act`` in the first process, while the others do its tasks and return None. A UserError is raised in all."""
        if self._others_await_orders:
            return act()
        with self._in_step():
            return self._give_orders(act) if self.is_first else self._follow()

    @contextmanager
    def _in_step(self) -> Iterator[None]:
        """After a failure, the others are somewhere else. They learn of it when this process ends."""
        if self._failure is not None:
            raise RuntimeError("an earlier error has put this site's processes out of step: start it again") from self._failure
        try:
            yield
        except BaseException as error:
            self._failure = None if isinstance(error, UserError) else error
            raise

    def _give_orders(self, act: Callable[[], Any]) -> Any:
        self._task_has_failed = False
        try:
            with replaced(self, "_others_await_orders", True):
                result = act()
        except UserError as error:
            if not self._task_has_failed:  # or the others have raised it themselves, and listen no more
                self.agreed((None, [str(error)], self.brief()))
            raise
        self.agreed((None, [], self.brief()))
        return result

    def _follow(self) -> Any:
        while True:
            name, arguments, briefing = self.agreed(None)
            self.hear(briefing)
            if name is None:
                break
            self._tasks[name](*arguments)
        if arguments:
            raise UserError(*arguments)

    # --- messages ----------------------------------------------------------------------------------------------------

    def agreed(self, value: Any) -> Any:
        """Returns the first process's value in all."""
        if not self.is_first:
            return self.receive(0)
        for rank in self.others:
            self.send(value, rank)
        return value

    def collected(self, own: Any) -> list[Any]:
        """Returns every process's value in the first one, and nothing in the others."""
        if self.is_first:
            return [own, *map(self.receive, self.others)]
        self.send(own, 0)
        return []

    def sum(self, own: Tensor) -> Tensor:
        return self._reduced(own, dist.ReduceOp.SUM)

    def largest(self, own: Tensor) -> Tensor:
        return self._reduced(own, dist.ReduceOp.MAX)

    def any(self, own: bool) -> bool:
        return bool(self.sum(torch.tensor(int(own), device="cpu")))

    def _reduced(self, own: Tensor, operation: Any) -> Tensor:
        result = own.to("cpu", copy=True)
        dist.all_reduce(result, operation, group=self.group)
        return result.to(own.device)

    def send(self, value: Any, rank: int, channel: int = ORDERS) -> None:
        data = torch.frombuffer(bytearray(pack(value)), dtype=torch.uint8)
        for each in (torch.tensor([len(data)], device="cpu"), data):
            dist.send(each, self.ranks[rank], self.group, channel)

    def receive(self, rank: int, channel: int = ORDERS) -> Any:
        size = torch.zeros(1, dtype=torch.int64, device="cpu")
        dist.recv(size, self.ranks[rank], self.group, channel)
        data = torch.empty(int(size), dtype=torch.uint8, device="cpu")
        dist.recv(data, self.ranks[rank], self.group, channel)
        return unpack(data.numpy().tobytes())
