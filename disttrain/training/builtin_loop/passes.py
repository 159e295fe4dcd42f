"""The forward and backward passes (micro-batches) of a worker's step, and the recovery when one runs out of memory.

The built-in loop runs them in each worker. A fast worker that gets a larger share makes more passes, not larger ones, so it needs
no more memory for activations. A pass that runs out of memory is repeated in smaller chunks, and all later passes are cut
likewise. The gradient stays the same, up to rounding.

Every token of a batch counts alike, however workers and passes divide it. The order of the samples is a function of the step, so
each worker counts the others' tokens itself, and scales its loss.
"""

from collections.abc import Callable, Iterator, Sequence
from contextlib import nullcontext

import torch
from torch import Tensor, nn

from disttrain.core.log import logger
from disttrain.driver.attachment import Attachment
from disttrain.tasks.passes import _divisors

Loss = Callable[[nn.Module, Tensor, Tensor], Tensor]


def is_out_of_memory(error: BaseException) -> bool:
    on_the_host = isinstance(error, RuntimeError) and "DefaultCPUAllocator" in str(error)
    return on_the_host or isinstance(error, torch.OutOfMemoryError | MemoryError)


def gradient_marks(parameters: Sequence[Tensor]) -> list[tuple[int, int] | None]:
    """Returns a mark for each parameter, which changes when backward adds to the parameter's gradient."""
    return [None if (g := p.grad) is None else (0 if g.is_sparse else g.data_ptr(), g._version) for p in parameters]


class PassSize:
    """The limit on the samples in a pass that this worker's memory sets. ``most`` is 0 until a pass has run out of memory."""

    def __init__(self) -> None:
        self.most = 0

    def shrink(self, error: BaseException, samples: int, worker: int) -> bool:
        """Sets the limit to half of ``samples`` if ``error`` is an out-of-memory error. Returns whether to try again."""
        if not is_out_of_memory(error) or samples < 2:
            return False
        self.most = (samples + 1) // 2
        logger.warning(f"worker {worker} has no memory for {samples} samples at once: it uses {self.most} at most from now on")
        return True

    def cut(self, batch: Tensor) -> Sequence[Tensor]:
        return batch.tensor_split(-(-len(batch) // self.most)) if 0 < self.most < len(batch) else (batch,)


class Backward:
    """Runs forward and backward on one pass, and adds its gradients to the module's.

    Backward may run out of memory after some parameters have got their gradient, which DDP may have sent already. The remaining
    gradients are then computed piece by piece outside DDP, and accumulated in one call. So every worker still takes part in each
    exchange exactly once.
    """

    def __init__(
        self,
        attached: Attachment,
        loss: Loss,
        weight: Callable[[Tensor], float],
        size: PassSize,
        scaled: Callable[[Tensor], Tensor] = lambda loss: loss,
    ) -> None:
        self._scaled = scaled
        self._attached, self._loss, self._weight, self._size = attached, loss, weight, size
        self._world = attached.strategy.world
        self._parameters = [p for p in attached.module.parameters() if p.requires_grad]

    def __call__(self, inputs: Tensor, targets: Tensor, divisor: float, is_last: bool) -> Tensor:
        """Returns the pass's part of the step's loss. Only the last backward of a step exchanges gradients."""
        if 0 < self._size.most < len(inputs):
            pieces = list(self._pieces(inputs, targets, divisor))
            losses = [self(*piece, is_last and piece is pieces[-1]) for piece in pieces]
            return torch.stack(losses).sum()
        before = gradient_marks(self._parameters)
        try:
            with nullcontext() if is_last else self._attached.accumulating():
                return self._backward(inputs, targets, divisor)
        except (RuntimeError, MemoryError) as error:
            if not self._size.shrink(error, len(inputs), self._world.rank):
                raise
        # Retry outside the except block: inside it, the error's traceback still holds the failed pass's activations.
        marks = zip(self._parameters, before, gradient_marks(self._parameters), strict=True)
        missing = [parameter for parameter, old, new in marks if old == new]
        if len(missing) == len(self._parameters):
            return self(inputs, targets, divisor, is_last)
        return self._complete(missing, inputs, targets, divisor)

    def _backward(self, inputs: Tensor, targets: Tensor, divisor: float) -> Tensor:
        with self._world.traffic.during("compute", "forward"):
            loss = self._loss(self._attached.model, inputs, targets) / divisor  # `model` is wrapped in DDP, if DDP is used
        with self._world.traffic.during("compute", "backward"):
            self._scaled(loss).backward()  # type: ignore[no-untyped-call]
        return loss.detach()

    def _pieces(self, inputs: Tensor, targets: Tensor, divisor: float) -> Iterator[tuple[Tensor, Tensor, float]]:
        pieces = list(zip(self._size.cut(inputs), self._size.cut(targets), strict=True))
        for number, piece_divisor in _divisors([self._weight(piece[1]) for piece in pieces]):
            yield *pieces[number], divisor * piece_divisor

    def _complete(self, missing: Sequence[Tensor], inputs: Tensor, targets: Tensor, divisor: float) -> Tensor:
        """Computes the gradients of the ``missing`` parameters after a failed backward. Returns the pass's part of the loss."""
        sums: dict[Tensor, Tensor] = {}
        total = torch.zeros((), device=inputs.device)
        pieces = list(self._pieces(inputs, targets, divisor))
        while pieces:
            piece = pieces.pop(0)
            try:
                total += self._add_to_sums(sums, missing, *piece)
            except (RuntimeError, MemoryError) as error:
                if not self._size.shrink(error, len(piece[0]), self._world.rank):
                    raise
                pieces[:0] = self._pieces(*piece)
        # Backward on the parameters themselves adds each sum to its .grad, and fires DDP's hook once for each parameter.
        torch.autograd.backward(list(sums), list(sums.values()))
        return total

    def _add_to_sums(
        self, sums: dict[Tensor, Tensor], missing: Sequence[Tensor], inputs: Tensor, targets: Tensor, divisor: float
    ) -> Tensor:
        loss = self._loss(self._attached.module, inputs, targets) / divisor  # `module` is bare, so DDP sees no new forward
        gradients = torch.autograd.grad(self._scaled(loss), missing, allow_unused=True) if missing else ()
        for parameter, gradient in zip(missing, gradients, strict=True):
            if gradient is not None:
                sums[parameter] = sums[parameter].add_(gradient) if parameter in sums else gradient.clone()
        return loss.detach()
