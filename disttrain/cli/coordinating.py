"""The command ``coordinate``."""

import signal
import sys
from typing import TYPE_CHECKING, Annotated, Any, Literal

from cyclopts import Parameter

from disttrain.errors import UserError

if TYPE_CHECKING:
    from disttrain.compression.robust import MeanConfig


def coordinate(
    line: Annotated[str, Parameter(name="LINE")],
    /,
    *,
    mean: Literal["plain", "clipped", "trimmed"] | None = None,
    trim: float | None = None,
    max_weight: float | None = None,
) -> None:
    """Average an elastic run's updates, so that each site downloads one mean in place of all others' updates.

    Start it on any host near the hub, before the run or during it. It needs no GPU, data or model, and ends with the run. A
    second one is a spare. Without any, the sites go on as before. Those of a private run wait for one.

    Args:
        line: The line by which the run is joined, or env:NAME or @FILE that holds it. For a private run, the owner's.
        mean: From five sites on, clipped shortens longer updates to the median norm, and trimmed leaves out each entry's
            extremes. The run keeps these three options for later coordinators that are given none of them.
        trim: The share of the sites that trimmed leaves out at each end. Default: 0.2.
        max_weight: A site counts at most so many times as much as the median site. Default: no limit under plain, otherwise 3.
    """
    from disttrain.elastic.store.lines import parse_steering

    parsed = parse_steering(line)  # before torch is imported
    from disttrain.coordinating import coordinate

    signal.signal(signal.SIGTERM, lambda *_: sys.exit(0))  # it resigns on its way out, so that no site waits for it
    coordinate(parsed, mean=_chosen_mean(rule=mean, trim=trim, max_weight=max_weight))


def _chosen_mean(**options: Any) -> "MeanConfig | None":
    from pydantic import ValidationError

    from disttrain.compression.robust import MeanConfig

    given = {name: value for name, value in options.items() if value is not None}
    try:
        return MeanConfig(**given) if given else None
    except ValidationError as error:
        first = error.errors()[0]
        if not first["loc"]:
            raise UserError(f"--{first['ctx']['error']}") from None
        option = str(first["loc"][0]).replace("_", "-")
        raise UserError(f"--{option} {first['msg'].removeprefix('Input ')}, got {first['input']:g}") from None
