"""The command ``coordinate``."""

import signal
import sys
from typing import Annotated

from cyclopts import Parameter


def coordinate(line: Annotated[str, Parameter(name="LINE")], /) -> None:
    """Average an elastic run's updates, so that each site downloads one mean in place of all others' updates.

    Start it on any host near the hub, before the run or during it. It needs no GPU, data or model, and ends with the run. A
    second one is a spare. Without any, the sites go on as before.

    Args:
        line: The line by which the run is joined, or env:NAME or @FILE that holds it.
    """
    from disttrain.elastic.store.joining import JoinLine

    parsed = JoinLine.parse(line)  # before torch is imported
    from disttrain.coordinating import coordinate

    signal.signal(signal.SIGTERM, lambda *_: sys.exit(0))  # it resigns on its way out, so that no site waits for it
    coordinate(parsed)
