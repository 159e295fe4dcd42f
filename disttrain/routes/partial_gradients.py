"""Notices what a loop writes into sharded gradients that still lack the other hosts' part, which a step's last pass will bring.

Under torch, those gradients would be complete. So zeros must discard the missing part too, and any other write is refused,
because it would reach only the part that is there.

A DTensor's version does not count foreach operations, and no version counts a write through ``.data``. So this file compares the
gradients' norms after a pass with those before the next. A GPU does that by itself, and the host never waits for the answer.
"""

from collections import deque
from collections.abc import Iterable
from typing import Any

import torch
from torch import Tensor

from disttrain.core.dtensors import shard_of
from disttrain.core.errors import UserError, ending_with_the_message

CHANGED = (
    "the loop has changed gradients between two passes of a step, as by clipping or scaling, while the other hosts' gradients "
    "still wait for the last pass: change them only after the last pass. To discard some, set them to None"
)
SAME = 1e-5
"""Two norms of the same entries differ by at most this share, because a kernel may add them in another order."""


class PartialGradients:
    """The watched gradients of one model in this process."""

    def __init__(self) -> None:
        self._norms: dict[Tensor, Tensor] = {}  # by parameter, of this process's shard
        self._events: list[Any] = []  # on a GPU, the norms are ready after these
        self._verdicts = deque[tuple[Tensor, Any]]()  # whether the loop is refused, each with the event of its copy to the host

    def note(self, parameters: Iterable[Tensor]) -> None:
        """Watches the present gradients of the ``parameters``. Call it on the stream that has written them."""
        parameters = [each for each in parameters if each.grad is not None]
        if parameters:
            norms = _norms_of(parameters)
            self._norms.update(zip(parameters, norms, strict=True))
            if norms[0].is_cuda:
                self._events.append(torch.cuda.current_stream(norms[0].device).record_event())

    def forget(self, parameters: Iterable[Tensor]) -> None:
        for parameter in parameters:
            self._norms.pop(parameter, None)

    def find_zeroed(self) -> dict[Tensor, Tensor]:
        """Returns for each watched parameter a flag: whether the loop has zeroed its gradient since the last call.

        It raises a UserError for any other write. On a GPU, a later call may do that, or :meth:`refuse_writes`.
        """
        for event in self._events:
            event.wait()
        self._events = []
        parameters = [each for each in self._norms if each.grad is not None]
        if not parameters:
            self._norms = {}
            self.refuse_writes()
            return {}
        norms = _norms_of(parameters)
        before = _stacked([self._norms[each] for each in parameters])
        now = _stacked(norms)
        self._norms = dict(zip(parameters, norms, strict=True))

        is_zero = now == 0
        is_same = torch.isclose(now, before, rtol=SAME, atol=0, equal_nan=True)
        has_zeroed = (is_zero & ~is_same).any()
        # A shard that is empty, or was zero before, shows no write. It goes with the others, which must then agree.
        is_unclear = has_zeroed & (is_zero & is_same).any() & ~is_zero.all()
        self._judge((~is_zero & ~is_same).any() | is_unclear)
        return dict(zip(parameters, is_zero & has_zeroed, strict=True))

    def _judge(self, is_refused: Tensor) -> None:
        event = None
        if is_refused.is_cuda:
            stream = torch.cuda.current_stream(is_refused.device)
            is_refused = torch.empty((), dtype=torch.bool, device="cpu", pin_memory=True).copy_(is_refused, non_blocking=True)
            event = stream.record_event()
        self._verdicts.append((is_refused, event))
        self.refuse_writes()

    def refuse_writes(self) -> None:
        """Raises a UserError if a write is known by now. It does not wait for a GPU."""
        while self._verdicts:
            is_refused, event = self._verdicts[0]
            if event is not None and not event.query():
                return
            self._verdicts.popleft()
            if is_refused:
                with ending_with_the_message():
                    raise UserError(CHANGED)


def _stacked(norms: list[Tensor]) -> Tensor:
    """FSDP may offload only some modules' gradients. Their norms then go to the GPU, which needs no wait."""
    device = next((norm.device for norm in norms if norm.is_cuda), norms[0].device)
    return torch.stack([norm.to(device, non_blocking=True) for norm in norms])


def _norms_of(parameters: list[Any]) -> list[Tensor]:
    """Returns the sum of the magnitudes in each gradient's shard, in at least float32."""
    shards = [shard_of(each.grad) for each in parameters]
    dtype = torch.float64 if any(shard.dtype == torch.float64 for shard in shards) else torch.float32
    return list(torch._foreach_norm(shards, 1, dtype=dtype))
