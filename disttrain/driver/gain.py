"""Compares a run with the exchange that its program would make without disttrain, for the entries of its summary.

`summary.py` formats those entries. A loop under ``disttrain attach``, a loop that calls ``attach()`` and a Trainer all get them
here.
"""

from collections.abc import Mapping
from dataclasses import dataclass, replace
from typing import Any, NamedTuple

from disttrain.driver.program_traffic import CallSite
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

    def times(self, factor: float) -> "BaselineTraffic":
        counts = {name: round(getattr(self, name) * factor) for name in ("num_bytes", "cast_bytes")}
        return replace(self, **counts)


class ExchangeTimes(NamedTuple):
    """The time of some training ``steps``, and the parts of it that a strategy's exchanges took."""

    steps: int
    seconds: float
    coding_seconds: float
    """The time in which training has waited for compressing, without the compiler's."""
    sending_seconds: float
    """The time that the link has needed for the messages, also if training went on meanwhile."""


def gain_entries(baseline: BaselineTraffic, sources: Mapping[CallSite, int]) -> dict[str, Any]:
    """Returns the comparison of bytes. What the program's ``sources`` have sent by themselves, they send under any exchange."""
    program_bytes = sum(sources.values())
    own = {"name": baseline.name, "bytes": baseline.num_bytes + program_bytes, "is_estimate": baseline.is_estimate}
    entries: dict[str, Any] = {"own_exchange": own}
    if program_bytes:
        largest = max(sources, key=sources.__getitem__)
        entries["program"] = {"bytes": program_bytes, "largest_source": largest.name, "its_bytes": sources[largest]}
    optimizer_bytes = sum(size for source, size in sources.items() if source.is_an_optimizer)
    if optimizer_bytes:
        entries["optimizer_bytes"] = optimizer_bytes
    return entries


def advice_entries(strategy: str, sent_bytes: int, baseline: BaselineTraffic, times: ExchangeTimes) -> dict[str, Any]:
    """Names a faster strategy if compressing has cost more time than it has saved, and otherwise returns nothing.

    ``sent_bytes`` are the strategy's own.

    The estimate of the saving is generous, so that in doubt there is no advice. It lets a message's whole time grow with the
    bytes, although the latency does not, and it supposes that computing would hide none of it.
    """
    if strategy == "ddp" or times.steps < LEAST_STEPS or sent_bytes <= 0 or not times.sending_seconds:
        return {}
    seconds_per_byte = times.sending_seconds / sent_bytes
    noticeable = LEAST_RATIO * times.seconds
    casting_pays = strategy != "ddp_cast" and (baseline.num_bytes - baseline.cast_bytes) * seconds_per_byte >= noticeable
    their_bytes = baseline.cast_bytes if casting_pays else baseline.num_bytes
    saved = max(0.0, (their_bytes - sent_bytes) * seconds_per_byte)
    if times.coding_seconds - saved < max(noticeable, LEAST_SECONDS):
        return {}
    name = "ddp_cast" if casting_pays else "ddp"
    return {"faster_strategy": {"name": name, "coding_seconds": times.coding_seconds, "saved_seconds": saved}}
