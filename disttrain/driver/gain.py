"""Compares a run with the exchange that its program would make without disttrain, for the entries of its summary.

`summary.py` formats those entries. A loop under ``disttrain attach``, a loop that calls ``attach()`` and a Trainer all get them
here.
"""

from dataclasses import dataclass, replace
from typing import Any, NamedTuple

from disttrain.driver.summary import DDP

LEAST_STEPS = 10
LEAST_SECONDS = 0.25
"""Fewer steps are mostly warm-up, and a smaller loss of time is noise. Neither gets advice."""
LEAST_RATIO = 0.05
"""A smaller share of the run's time is not worth another setting."""


@dataclass
class BaselineTraffic:
    """The bytes that the program would have sent in the same steps: between hosts if there are several, else from a worker."""

    name: str = DDP
    is_estimate: bool = False
    num_bytes: int = 0
    cast_bytes: int = 0
    """The bytes of ``ddp_cast``."""
    optimizer_bytes: int = 0
    """What an optimizer has sent over a full shard's mesh. The run's own traffic includes it, and the two counts above do not."""

    def times(self, factor: float) -> "BaselineTraffic":
        counts = {name: round(getattr(self, name) * factor) for name in ("num_bytes", "cast_bytes", "optimizer_bytes")}
        return replace(self, **counts)


class ExchangeTimes(NamedTuple):
    """The time of some training ``steps``, and the parts of it that a strategy's exchanges took."""

    steps: int
    seconds: float
    coding_seconds: float
    """The time in which training has waited for compressing, without the compiler's."""
    sending_seconds: float
    """The time that the link has needed for the messages, also if training went on meanwhile."""


def gain_entries(baseline: BaselineTraffic, optimizer_bytes: int) -> dict[str, Any]:
    """Returns the comparison of bytes. What the optimizer has sent by itself, it would send under any exchange."""
    optimizer_bytes += baseline.optimizer_bytes
    entries: dict[str, Any] = {"optimizer_bytes": optimizer_bytes} if optimizer_bytes else {}
    entries["own_exchange"] = {
        "name": baseline.name,
        "bytes": baseline.num_bytes + optimizer_bytes,
        "is_estimate": baseline.is_estimate,
    }
    return entries


def advice_entries(strategy: str, sent_bytes: int, baseline: BaselineTraffic, times: ExchangeTimes) -> dict[str, Any]:
    """Names a faster strategy if compressing has cost more time than it has saved, and otherwise returns nothing.

    The estimate of the saving is generous, so that in doubt there is no advice. It lets a message's whole time grow with the
    bytes, although the latency does not, and it supposes that computing would hide none of it.
    """
    if strategy == "ddp" or times.steps < LEAST_STEPS or sent_bytes <= 0 or not times.sending_seconds:
        return {}
    sent_bytes = max(1, sent_bytes - baseline.optimizer_bytes)
    seconds_per_byte = times.sending_seconds / sent_bytes
    noticeable = LEAST_RATIO * times.seconds
    casting_pays = strategy != "ddp_cast" and (baseline.num_bytes - baseline.cast_bytes) * seconds_per_byte >= noticeable
    their_bytes = baseline.cast_bytes if casting_pays else baseline.num_bytes
    saved = max(0.0, (their_bytes - sent_bytes) * seconds_per_byte)
    if times.coding_seconds - saved < max(noticeable, LEAST_SECONDS):
        return {}
    name = "ddp_cast" if casting_pays else "ddp"
    return {"faster_strategy": {"name": name, "coding_seconds": times.coding_seconds, "saved_seconds": saved}}
