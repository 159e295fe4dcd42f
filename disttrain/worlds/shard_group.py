"""Collectives among the processes of one worker. Rank 0 is the *leader*, and the others are *followers*.

A worker has several processes if FSDP shards its replica of the model. They are its *shard group*. Other code reaches them as
``world.shard_group``.

All processes run the same code. The leader alone evaluates whatever depends on a clock, a file or the hub, and broadcasts the
result. So all take the same branch.
"""

from collections.abc import Callable
from datetime import timedelta
from typing import Any, TypeVar

import torch
import torch.distributed as dist
from torch import Tensor

from disttrain.core.errors import UserError
from disttrain.core.wrapping import replaced
from disttrain.worlds.packing import pack, unpack
from disttrain.worlds.process_groups import keep_for, new_group

Value = TypeVar("Value")
WAIT_FOR_THE_LEADER = timedelta(days=1)
"""The followers' timeout. It is long because the leader's own waits have timeouts."""
MAIN = 0
"""The channel (gloo's message tag) of the training thread. Every lane needs one of its own."""


class BaseShardGroup:
    """The group of a worker that has one process, so every collective is trivial. :class:`ShardGroup` is that of several."""

    rank = 0
    size = 1

    @property
    def is_leader(self) -> bool:
        return self.rank == 0

    def from_leader(self, act: Callable[[], Value]) -> Value:
        """Calls ``act`` in the leader alone, and broadcasts its result. If it raises a UserError, all processes do.

        The result may have tensors, plain values and their containers. ``act`` must need no other process of the worker.
        """
        return act()

    def broadcast(self, tensor: Tensor) -> Tensor:
        """Overwrites a tensor with the leader's, and returns it."""
        return tensor

    def sum(self, own: Tensor) -> Tensor:
        return own

    def max(self, own: Tensor) -> Tensor:
        return own

    def any(self, own: bool) -> bool:
        return own


class ShardGroup(BaseShardGroup):
    """The processes that share a sharded model, in a gloo ``group`` that serves nothing else; by default, all processes.

    All processes must make the same calls in the same order. Only the training thread calls ``from_leader``, ``sum``, ``max`` and
    ``any``. A lane's jobs use the point-to-point methods, with the lane's own ``channel``. There is no lock.
    """

    def __init__(self, group: dist.ProcessGroup | None = None) -> None:
        self.group = group or new_group(None, WAIT_FOR_THE_LEADER)
        keep_for(self, self.group)
        self.ranks = dist.get_process_group_ranks(self.group)
        self.rank = dist.get_rank(self.group)
        self.size = len(self.ranks)
        self.followers = range(1, self.size)
        self._leader_is_alone = False  # True inside from_leader(), so that a nested call sends nothing
        self._failure: BaseException | None = None

    def from_leader(self, act: Callable[[], Value]) -> Value:
        if self._leader_is_alone:
            return act()
        self.check_in_step()
        try:
            with replaced(self, "_leader_is_alone", True):
                return self.answer(act) if self.is_leader else self.await_answer()
        except UserError:  # all processes raise it, so they stay in step
            raise
        except BaseException as error:
            self._failure = error  # the followers learn of it when the leader ends
            raise

    def check_in_step(self) -> None:
        """Raises a RuntimeError where a collective would hang: after a one-sided error, or inside ``from_leader``."""
        if self._failure is not None:
            raise RuntimeError("an earlier error has put this worker's processes out of step: start it again") from self._failure
        if self._leader_is_alone:
            raise RuntimeError("a call inside from_leader() needs the worker's other processes, which wait for its result")

    def broadcast(self, tensor: Tensor) -> Tensor:
        """Broadcasts from the leader. A tensor on a GPU takes torch's default group, which must then have the same processes."""
        self.check_in_step()
        dist.broadcast(tensor, self.ranks[0], None if tensor.is_cuda else self.group)
        return tensor

    def sum(self, own: Tensor) -> Tensor:
        return self._reduced(own, dist.ReduceOp.SUM)

    def max(self, own: Tensor) -> Tensor:
        return self._reduced(own, dist.ReduceOp.MAX)

    def any(self, own: bool) -> bool:
        return bool(self.max(torch.tensor(int(own), device="cpu")))

    def _reduced(self, own: Tensor, operation: Any) -> Tensor:
        self.check_in_step()
        result = own.to("cpu", copy=True)
        dist.all_reduce(result, operation, group=self.group)
        return result.to(own.device)

    # --- messages between two processes, which any thread may send on its own channel --------------------------------

    def answer(
        self, act: Callable[[], Value], channel: int = MAIN, part_for: Callable[[Value, int], Any] = lambda value, _: value
    ) -> Value:
        """Runs in the leader: calls ``act``, and sends each follower ``part_for(result, rank)``, or the UserError."""
        try:
            result = act()
        except UserError as error:
            for rank in self.followers:
                self.send((None, str(error)), rank, channel)
            raise
        for rank in self.followers:
            self.send((part_for(result, rank), None), rank, channel)
        return result

    def await_answer(self, channel: int = MAIN) -> Any:
        """Runs in a follower: returns what :meth:`answer` has sent, or raises its UserError."""
        result, error_text = self.receive(0, channel)
        if error_text is not None:
            raise UserError(error_text)
        return result

    def collect(self, own: Any, channel: int = MAIN) -> list[Any]:
        """Gathers every process's value in the leader. Returns an empty list in the followers."""
        if self.is_leader:
            return [own, *(self.receive(rank, channel) for rank in self.followers)]
        self.send(own, 0, channel)
        return []

    def send(self, value: Any, rank: int, channel: int = MAIN) -> None:
        data = torch.frombuffer(bytearray(pack(value)), dtype=torch.uint8)
        size = torch.tensor([len(data)], device="cpu")  # goes first, because the receiver must allocate the buffer
        dist.send(size, self.ranks[rank], self.group, channel)
        dist.send(data, self.ranks[rank], self.group, channel)

    def receive(self, rank: int, channel: int = MAIN) -> Any:
        size = torch.zeros(1, dtype=torch.int64, device="cpu")
        dist.recv(size, self.ranks[rank], self.group, channel)
        data = torch.empty(int(size), dtype=torch.uint8, device="cpu")
        dist.recv(data, self.ranks[rank], self.group, channel)
        return unpack(data.numpy().tobytes())
