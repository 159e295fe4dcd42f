"""Follows the parts into which Opacus's ``BatchMemoryManager`` divides a Poisson batch.

Opacus queues a signal for each part that its sampler draws, and takes one in each step. A single part without a step, or a step
without a part, shifts that queue for good, and all later noisy steps then mix two batches. So we keep the signals by the parts'
numbers, and ask the loader's iterator which part the loop has. Its worker processes may have drawn many more.
"""

import sys
from collections import deque
from types import FrameType
from typing import Any, Literal

from torch.utils.data.dataloader import _BaseDataLoaderIter

from disttrain.core.errors import UserError

ONE_BATCH = "privacy=... counts one batch in a step"
Part = Literal["earlier", "last"]


class BatchParts:
    """Tracks which part of a divided batch each step has, in the loader's current epoch.

    Opacus's sampler calls :meth:`note_signal` while the loop fetches a part, and ``optimizer.step()`` calls :meth:`take`. Both
    run in the loop's thread, even if the loader has worker processes.

    Attributes:
        is_in_a_batch: whether some parts of a batch have had their step, and its last one has not.
    """

    def __init__(self) -> None:
        self.is_in_a_batch = False
        self._iterator: Any = None
        self._pass: object = None
        self._drawn: dict[int, Part] = {}
        self._num_stepped = 0
        self._by_hand: deque[Part] = deque()  # the signals of a loop that divides its batches itself

    def note_signal(self, do_skip: bool = True) -> None:
        """Takes the place of the optimizer's ``signal_skip_step``."""
        if (iterator := _drawing_iterator()) is None:
            self._by_hand.append("earlier" if do_skip else "last")
            return
        if iterator._sampler_iter is not self._pass:  # with persistent workers, one iterator makes all passes
            if self.is_in_a_batch:
                raise UserError(f"{ONE_BATCH}, and the loop has begun a new pass in the middle of a divided batch: take all "
                                "parts from one iterator, and leave it only when exchange.step has changed")  # fmt: skip
            self._iterator, self._pass = iterator, iterator._sampler_iter
            self._drawn.clear()
            self._num_stepped = 0
        number = getattr(iterator, "_send_idx", iterator._num_yielded)  # only an iterator with workers draws ahead
        self._drawn[number] = "earlier" if do_skip else "last"

    def take(self) -> Part | None:
        """Returns the part that the loop has got since its last step, if it has got one."""
        num_new = 0 if self._iterator is None else self._iterator._num_yielded - self._num_stepped
        if not num_new:
            return self._next_by_hand()
        if num_new != 1 or self._num_stepped not in self._drawn:
            raise UserError(f"{ONE_BATCH}, and cannot tell to which batch this step belongs: call optimizer.step() for every "
                            "part of BatchMemoryManager before you take the next, also for one that is not trained")  # fmt: skip
        part = self._drawn.pop(self._num_stepped)
        self._num_stepped += 1
        self.is_in_a_batch = part == "earlier"
        return part

    def _next_by_hand(self) -> Part | None:
        """Returns the next part of a loop that signals by itself. As in Opacus, a step without a signal ends the batch."""
        if not self._by_hand and not (self.is_in_a_batch and self._iterator is None):
            return None
        part = self._by_hand.popleft() if self._by_hand else "last"
        self.is_in_a_batch = part == "earlier"
        return part


def _drawing_iterator() -> Any:
    """Returns the DataLoader's iterator from which this call has come, if any. Neither torch nor Opacus has a hook for that."""
    frame: FrameType | None = sys._getframe(1)
    while frame is not None:
        if isinstance(caller := frame.f_locals.get("self"), _BaseDataLoaderIter):
            return caller
        frame = frame.f_back
    return None
