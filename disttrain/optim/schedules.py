"""Learning-rate schedules.

A schedule is a pure function of the update's number t and the total, so resuming needs one integer and no state.
Phases are shares of the total: changing ``training.steps`` stretches the whole schedule. With W, S and D the updates at which
warm-up ends, decay starts and decay ends, the general form is

    (t + 1) / W                t < W         t + 1, so that the first update is not wasted
    1                          W ≤ t < S
    m + (1 − m)·g(x)           S ≤ t < D     x = (t − S)/(D − S); g falls from 1 to 0
    m                          D ≤ t         m is minimum_lr_ratio

With a ``constant_ratio``, WSD becomes the WSDC (warmup, stable, decay, constant) that the report on PLM names (arXiv 2503.12167).
We could not obtain its formula and constants: that the constant phase follows the decay is our reading.
"""

import math
from collections.abc import Callable
from typing import Annotated, Literal

from pydantic import Field

from disttrain.core.component import ComponentConfig, Registry

Ratio = Annotated[float, Field(ge=0, le=1)]
Shape = Literal["1-sqrt", "linear", "cosine"]
FALL: dict[Shape, Callable[[float], float]] = {
    "1-sqrt": lambda x: 1 - math.sqrt(x),
    "linear": lambda x: 1 - x,
    "cosine": lambda x: (1 + math.cos(math.pi * x)) / 2,
}
"""The decay function g, by the name of its shape."""


class ScheduleConfig(ComponentConfig):
    warmup_ratio: Ratio = 0.02
    """The share of the run in which the learning rate rises linearly to its peak."""

    def multiplier(self, update: int, total_updates: int) -> float:
        """Returns lr / base lr for ``update`` (0-based) of ``total_updates``; non-finite steps are not updates."""
        # A warm-up alone: the decay never starts.
        return _multiplier(update, round(self.warmup_ratio * total_updates), math.inf, math.inf, 1.0, "linear")


schedules = Registry(ScheduleConfig, "schedule")


def _multiplier(update: int, warmup: int, start: float, end: float, minimum: float, shape: Shape) -> float:
    """The general form, with W = ``warmup``, S = ``start`` and D = ``end``."""
    if update < start:
        return min(1.0, (update + 1) / warmup) if warmup else 1.0
    if update >= end:
        return minimum
    return minimum + (1 - minimum) * FALL[shape]((update - start) / (end - start))


@schedules.register
class ConstantConfig(ScheduleConfig):
    """A constant learning rate, after an optional warm-up."""

    name: Literal["constant"] = "constant"
    warmup_ratio: Ratio = 0.0


@schedules.register
class CosineConfig(ScheduleConfig):
    """Warm-up, then half a cosine down to the minimum (Loshchilov and Hutter, arXiv 1608.03983, without restarts)."""

    name: Literal["cosine"] = "cosine"
    minimum_lr_ratio: Ratio = 0.1
    """The learning rate at the end, as a share of the peak."""

    def multiplier(self, update: int, total_updates: int) -> float:
        warmup = round(self.warmup_ratio * total_updates)
        return _multiplier(update, warmup, warmup, total_updates, self.minimum_lr_ratio, "cosine")


@schedules.register
class WSDConfig(ScheduleConfig):
    """Warmup, stable, decay: a plateau that can be extended, then a short decay (MiniCPM, arXiv 2404.06395). With a
    constant phase after the decay it is WSDC: the name wsdc means constant_ratio=0.1 and minimum_lr_ratio=0.1.
    """

    name: Literal["wsd"] = "wsd"
    decay_ratio: Ratio = 0.2
    """The share of the run in which the learning rate falls."""
    decay_shape: Shape = "1-sqrt"
    """How it falls. 1-sqrt: steeply at first. linear. cosine: slowly at both ends."""
    minimum_lr_ratio: Ratio = 0.0
    """The learning rate after the decay, as a share of the peak."""
    constant_ratio: Ratio = 0.0
    """The last share of the run, after the decay, at the lowest learning rate."""

    def check_settings(self) -> None:
        shares = {key: getattr(self, key) for key in ("warmup_ratio", "decay_ratio", "constant_ratio")}
        if sum(shares.values()) > 1 + 1e-9:  # 0.7 + 0.2 + 0.1 may exceed 1 by a rounding
            listed = " + ".join(f"{name}={share:g}" for name, share in shares.items() if share)
            raise ValueError(f"{listed} exceeds 1, the whole run; the plateau gets what these leave")
        if self.constant_ratio > 0 and self.minimum_lr_ratio == 0:
            raise ValueError("a constant phase at minimum_lr_ratio=0 trains nothing: raise it, or set constant_ratio=0")

    def multiplier(self, update: int, total_updates: int) -> float:
        end = round((1 - self.constant_ratio) * total_updates)
        start = round((1 - self.constant_ratio - self.decay_ratio) * total_updates)
        # Shares that sum to 1 may round past each other: warm-up never reaches into the decay.
        warmup = min(start, round(self.warmup_ratio * total_updates))
        return _multiplier(update, warmup, start, end, self.minimum_lr_ratio, self.decay_shape)


schedules.aliases["wsdc"] = {"name": "wsd", "constant_ratio": 0.1, "minimum_lr_ratio": 0.1}
