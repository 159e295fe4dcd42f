"""Zeroth-order training, by losses alone: in each step, every worker sends one byte, and none needs a backward pass.

    c ← [ℓ(x + ε·z) − ℓ(x − ε·z)] / 2ε        on each worker's own batch; one byte of it is sent
    x ← x − η · mean(c) · z

All workers draw the same random signs z from the run's seed, so only c has to travel. "Just One Byte (per gradient)" (arXiv
2306.10015) distributes in this way what "Fine-Tuning Language Models with Just Forward Passes" (arXiv 2305.17333) does on one
machine. The mean of c·z is the gradient, but a single one is far from it: expect many steps. Workers with unequal batches
send eight bytes more: their work, by which their slopes c are weighted.

Parameters are moved in place and back, and z is drawn anew each time, so no vector is ever stored. Moving them may change their
last bit. In the paper, every worker has a direction of its own, and rounds differently. Here all have the same one, so that they
stay bitwise equal without a copy. The price: more workers make c more exact, but explore no more directions.
"""

from collections.abc import Callable, Iterator
from itertools import groupby
from typing import ClassVar, Literal

import torch
from pydantic import Field
from torch import Tensor
from torch.optim import SGD, Optimizer

from disttrain.core.parameters import Layout
from disttrain.core.random import Stream, bits, key
from disttrain.strategies.base import Strategy, StrategyConfig, strategies
from disttrain.strategies.needs import Capability, Need
from disttrain.strategies.roles import ForwardOnly
from disttrain.worlds.messages import Message, Vectors
from disttrain.worlds.world import World

BYTE = torch.float8_e5m2
"""The format of c: a sign, 5 bits of exponent and 2 of mantissa. It is 12.5 % off at most, and knows infinity and NaN."""
SIGNS_AT_A_TIME = 2**18
"""The direction z is drawn in chunks of this size, to save memory."""


class OneByte(ForwardOnly, Strategy):
    """Measures the slope c in ``probe``, averages it in ``before_step``, and moves the parameters in ``after_step``.

    All three run in the training loop's thread, which waits for the exchange.
    """

    config: "OneByteConfig"
    replicated = True
    lockstep = True
    _optimizer: Optimizer | None = None

    def begin(self, x: Tensor, layout: Layout, world: World, seed: int = 0) -> None:
        super().begin(x, layout, world, seed)
        self.steps = torch.zeros(1, dtype=torch.int64, device="cpu")
        self.slope = 0.0
        self._slopes = world.for_updates("slopes")  # the channel on which the slopes travel
        self._own = torch.zeros(len(x), 1, dtype=torch.uint8, device="cpu")  # each worker's c, as the bits of a BYTE
        bits_of_bytes = (torch.arange(256, device="cpu")[:, None] >> torch.arange(8, device="cpu")) & 1
        self._table = (2 * bits_of_bytes - 1).to(x)  # [256, 8]: the eight signs in each byte
        # The vector has padding between parameters, which must stay zero.
        starts = [*(param.offset for param in layout.params[1:]), layout.d]
        ends = [param.offset + param.numel for param in layout.params]
        self._gaps = [x[:, end:start] for end, start in zip(ends, starts, strict=True) if end < start]
        self._runs = list(_runs_of(layout, world.part.whole(layout)))

    def widen(self, x: Tensor, layout: Layout) -> None:
        """Goes on counting the steps, so that no direction comes twice."""
        steps = self.steps
        super().widen(x, layout)
        self.steps = steps

    def register_optimizer(self, optimizer: Optimizer) -> None:
        groups = optimizer.param_groups
        if type(optimizer) is not SGD or any(group["momentum"] or group["weight_decay"] for group in groups):
            raise ValueError("one_byte has no gradients: set optimizer.name=sgd, with momentum=0 and weight_decay=0")
        if len({group["lr"] for group in groups}) > 1:
            raise ValueError("strategy.name=one_byte needs the same learning rate for all parameters")
        self._optimizer = optimizer  # not its groups: load_state_dict() replaces them

    def probe(self, loss: Callable[[], Tensor]) -> Tensor:
        self.steps += 1
        distance = self.config.distance
        self._move(distance)
        ahead = loss()
        self._move(-2 * distance)
        behind = loss()
        self._move(distance)
        slope = (ahead - behind) / (2 * distance)
        self._own = slope.cpu().to(BYTE).view(torch.uint8)[:, None]
        return (ahead + behind) / 2

    def before_step(self) -> bool:
        """Averages the workers' slopes, and returns whether the mean is finite."""
        is_finite = bool(self._own.view(BYTE).float().isfinite().all())
        # In an elastic run, a slope that is not finite gets the weight 0, so that one site cannot stop all others.
        header = self.world.header(0, self.work, lambda: (None, float(is_finite)))
        # The message has no vector of parameters, only a tail of one byte.
        rows, _, attendance = self._slopes.exchange_update(Message(self._own, Vectors(count=0, tail=1), header))
        received = rows.view(BYTE).double().flatten().tolist()
        shares = attendance.weights.shares
        if shares is None:  # all workers count equally
            self.slope = sum(received) / len(received)
        else:
            self.slope = sum(weight * slope for weight, slope in zip(shares, received, strict=True) if weight)
        return abs(self.slope) < float("inf")

    def after_step(self) -> None:
        lr = 0.0 if self._optimizer is None else self._optimizer.param_groups[0]["lr"]
        with self.world.part.live():  # under FSDP, this reads x from the shards, and writes it back
            self._move(-lr * self.slope)

    def _move(self, distance: float) -> None:
        """Moves the parameters along this step's direction. The padding between them stays zero."""
        draw = torch.full((), key(self.seed, Stream.DIRECTION, int(self.steps)), device=self.x.device)
        for first, stop, shift in self._runs:
            for start in range(first, stop, SIGNS_AT_A_TIME):
                part = self.x[:, start : min(start + SIGNS_AT_A_TIME, stop)]
                part.add_(self._signs(draw, start + shift, part.shape[1]), alpha=distance)
        for gap in self._gaps:
            gap.zero_()

    def _signs(self, draw: Tensor, start: int, number: int) -> Tensor:
        """Draws a part of the direction, ``[number]``: 32 signs from four bytes of each hash."""
        first_hash, skipped = divmod(start, 32)
        num_hashes = (skipped + number + 31) // 32
        octets = bits(draw, num_hashes, first_hash).view(torch.uint8).view(-1, 8)[:, :4]
        return self._table[octets.int()].flatten()[skipped : skipped + number]

    @property
    def metrics(self) -> dict[str, float]:
        return {"gradient_norm": abs(self.slope)}  # the square of a slope along random signs is the norm's, on average

    @property
    def shared(self) -> dict[str, Tensor]:
        return {"steps": self.steps}


def _runs_of(layout: Layout, whole: Layout) -> Iterator[tuple[int, int, int]]:
    """Yields ``(start, stop, shift)`` for each stretch of this process's vector that is contiguous in the ``whole`` model's.

    The stretch lies ``shift`` entries later in the whole model. So a sharded worker draws the same signs as an unsharded one.
    """
    offsets = {param.name: param.offset for param in whole.params}
    params = (param for param in layout.params if param.name in offsets)
    for shift, neighbours in groupby(params, lambda param: offsets[param.name] - param.offset):
        run = list(neighbours)
        yield run[0].offset, run[-1].offset + run[-1].numel, shift


@strategies.register
class OneByteConfig(StrategyConfig):
    """Every worker sends one byte in a step, and none computes gradients: for fine-tuning a few parameters of a large model."""

    name: Literal["one_byte"] = "one_byte"
    runs: ClassVar = OneByte
    distance: float = Field(1e-3, gt=0)
    """How far each parameter is moved, to both sides, for the two losses of a step."""

    def check_gradients(self, passes: int, clip_norm: float | None) -> None:
        if passes > 1 or clip_norm is not None:
            raise ValueError("strategy.name=one_byte has no gradients: set gradient_accumulation=1 and clip_norm=null")

    def needs(self) -> Iterator[Need]:
        yield Need(Capability.OTHERS_UPDATES, "name=one_byte", "each worker averages the slopes itself")
