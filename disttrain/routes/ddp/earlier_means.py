"""Keeps the mean of a step's earlier passes out of DDP's next exchange, so that a loop without ``no_sync()`` rounds it only once.

DDP hands over the sum G of a step's passes. For any M that is equal on all workers, mean(G) = M + mean(G - M). So M is copied
from the gradients before a pass adds to them, taken out of the buckets, and added to their means.

M is what the loop has left of the earlier mean, after it has clipped, scaled or zeroed it. A loop may do that on one worker
alone, and a worker in ``join()`` has no gradients. So the workers compare checksums, and where their copies differ, M is zero.
The whole sum then travels, as under DDP alone. All of this stays on the device, and the host reads nothing.

The comparison is a collective, and a pass that follows a step leaves it out. That is safe only if all workers step the model, so
they ask each other in every pass, on the CPU, until each has said that it does.
A driver knows that from the start.
"""

from collections.abc import Callable, Iterable, Sequence
from contextlib import ExitStack
from functools import partial
from typing import Any
from weakref import WeakMethod

import torch
from torch import Tensor
from torch.compiler import disable as uncompiled
from torch.optim import Optimizer
from torch.utils.hooks import unserializable_hook

from disttrain.core.complex_pairs import gradient_as_reals
from disttrain.core.gradient_hooks import register_on_each
from disttrain.routes.optimizer_steps import WaitingMeans
from disttrain.worlds.world import CPU, World

WORD_BYTES = 8
LEAST_REMAINDER = 0.5
"""If a gradient has shrunk to this share of its copy, the loop has discarded or clipped it, and the copy is of no use."""


class EarlierMeans:
    """The copies M for one DDP. They live from the start of a backward pass that accumulates to the end of its exchange.

    All methods run in the thread that computes backward. Closing ``undo`` removes the hooks.

    Args:
        has_overflowed: returns whether the last exchange is known to have had a mean that is not finite. It is not worth a copy,
            so a step that a GradScaler skips costs no memory.
    """

    def __init__(self, has_overflowed: Callable[[], bool], undo: ExitStack) -> None:
        self._has_overflowed = has_overflowed
        self._undo = undo
        self._waiting = WaitingMeans(undo)
        self._parameters: dict[int, Tensor] = {}  # by id, in the same order on all workers
        self._copies: dict[int, Tensor] | None = None  # None until the first pass after an exchange
        self._task = -1  # autograd's number of the last backward pass that was seen
        self._is_exchanging = False
        self._has_exchanged = False
        self._all_step = False  # whether all workers are known to step the model

    def register_optimizer(self, optimizer: Optimizer) -> None:
        """Takes a driver's word that all workers step this ``optimizer`` after the same passes."""
        self._waiting.expect_steps_of(optimizer)
        self._all_step = True

    def watch(self, parameters: Iterable[Tensor]) -> None:
        """Adds those of the ``parameters`` that are new."""
        new = [each for each in parameters if id(each) not in self._parameters]
        self._parameters |= {id(each): each for each in new}
        hook = partial(uncompiled(_call_without_arguments), WeakMethod(self._before_a_gradient))
        register_on_each(Tensor.register_hook, new, unserializable_hook(hook), self._undo)  # type: ignore[no-untyped-call]

    def _before_a_gradient(self) -> None:
        """Acts only once in a pass, before that has added to any gradient."""
        task = torch._C._current_graph_task_id()
        if task == self._task or task < 0 or self._is_exchanging:
            return
        self._task = task
        with torch.no_grad():
            if self._copies is None:
                kept = [each for each in self._waiting.among(self._parameters.values()) if each.grad is not None]
                self._copies = _copies_of(kept) if kept and not self._has_overflowed() else {}
            elif self._copies:  # they were made in a pass under no_sync(), and the loop has run since
                self._forget_the_discarded(self._copies)

    def _forget_the_discarded(self, copies: dict[int, Tensor]) -> None:
        for key in [key for key in copies if self._parameters[key].grad is None]:
            del copies[key]
        if copies:
            before = _norms(list(copies.values()))
            now = _norms([gradient_as_reals(self._parameters[key]) for key in copies])
            _zero_unless_(list(copies.values()), now > LEAST_REMAINDER * before)  # a NaN fails that too

    @torch.no_grad()
    def begin_exchange(self, world: World, factor: Tensor | None, is_in_join: bool) -> None:
        """Runs before a pass's first bucket. If no step has followed the last exchange, this is a collective.

        Args:
            world: the workers that average. Its group is connected already, and a lane's would cost a GPU more memory.
            factor: this worker's own factor in its gradients, by which the buckets are divided; None if all have the same.
            is_in_join: whether some workers may have ended. They cannot tell when the others step, so every pass compares.
        """
        self._before_a_gradient()  # this worker may have used no parameter
        copies = self._copies or {}
        if is_in_join or self._does_any_accumulate(world):
            if copies and factor is not None:
                torch._foreach_div_(list(copies.values()), factor)
            self._zero_the_unequal(copies, world)
        else:
            copies = {}
        self._copies = copies
        self._is_exchanging = True
        self._has_exchanged = True
        self._waiting.note_an_exchange()

    def _does_any_accumulate(self, world: World) -> bool:
        parameters = self._parameters.values()
        accumulates = bool(self._waiting.among(parameters))
        if self._all_step or not self._has_exchanged:
            return accumulates
        rows = world.gather(torch.tensor([[accumulates, self._waiting.have_an_optimizer(parameters)]], device=CPU))[0]
        self._all_step = bool(rows[:, 1].all())
        return bool(rows[:, 0].any())

    def _zero_the_unequal(self, copies: dict[int, Tensor], world: World) -> None:
        device = next(iter(self._parameters.values())).device
        zero = torch.zeros((), dtype=torch.int64, device=device)  # also the checksum of a copy that is zero
        checksums = torch.stack([_checksum(copies[key]) if key in copies else zero for key in self._parameters])
        are_equal = (world.gather(checksums[None])[0] == checksums).all(0)
        _zero_unless_([copies.get(key) for key in self._parameters], are_equal)

    def subtract_from(self, parameters: Sequence[Tensor], gradients: Sequence[Tensor]) -> "Subtracted":
        """Subtracts the copies from the ``gradients`` of these ``parameters``, which are about to be exchanged."""
        copies = self._copies if self._is_exchanging and self._copies else {}
        pairs = zip(parameters, gradients, strict=True)
        return Subtracted([(gradient, copies.pop(id(each))) for each, gradient in pairs if id(each) in copies])

    def end_exchange(self) -> None:
        self._copies = None
        self._is_exchanging = False


class Subtracted:
    """Subtracts from each gradient its copy, and holds both until :meth:`add_back`."""

    def __init__(self, pairs: Sequence[tuple[Tensor, Tensor]] = ()) -> None:
        self._gradients = [gradient for gradient, _ in pairs]
        self._copies = [copy for _, copy in pairs]
        if pairs:
            torch._foreach_sub_(self._gradients, self._copies)

    def add_back(self) -> None:
        """Adds the copies to the gradients, which are means by now, and frees them. It may run in a future's callback."""
        if self._copies:
            torch._foreach_add_(self._gradients, self._copies)
        for copy in self._copies:
            if copy.is_cuda:  # the callback's stream may still wait for nccl
                copy.record_stream(torch.cuda.current_stream(copy.device))
        self._copies = []


def _copies_of(parameters: Sequence[Tensor]) -> dict[int, Tensor]:
    gradients = {id(each): gradient_as_reals(each) for each in parameters}
    copies = {key: _padded_like(gradient) for key, gradient in gradients.items()}
    torch._foreach_copy_(list(copies.values()), list(gradients.values()))
    return copies


def _padded_like(gradient: Tensor) -> Tensor:
    """Returns a contiguous tensor whose memory is whole words. What pads the last word is zero."""
    entries = _padded_entries(gradient)
    memory = gradient.new_empty(entries) if entries == gradient.numel() else gradient.new_zeros(entries)
    return memory[: gradient.numel()].view(gradient.shape)


def _padded_entries(tensor: Tensor) -> int:
    return tensor.numel() + -tensor.numel() % (WORD_BYTES // tensor.element_size())


def _checksum(copy: Tensor) -> Tensor:
    """Returns the sum of a copy's words, which wraps around. Unlike a sum of floats, it is the same on every processor."""
    return copy.as_strided((_padded_entries(copy),), (1,)).view(torch.int64).sum()


def _norms(tensors: list[Tensor]) -> Tensor:
    return torch.stack(torch._foreach_norm(tensors))


def _zero_unless_(tensors: Sequence[Tensor | None], stay: Tensor) -> None:
    for tensor, goes in zip(tensors, stay.logical_not(), strict=True):
        if tensor is not None:
            tensor.masked_fill_(goes, 0)


def _call_without_arguments(method: "WeakMethod[Any]", _: Tensor) -> None:
    alive = method()
    if alive is not None:
        alive()
