"""The command ``status``."""

from typing import Annotated

from cyclopts import Parameter


def status(line: Annotated[str, Parameter(name="LINE")], /) -> None:
    """Say how far an elastic run is, who trains in it, and who is lost. Works from any host, and does not join the run.

    Args:
        line: The line by which the run is joined, or env:NAME or @FILE that holds it.
    """
    from disttrain.elastic.protocol.status import status
    from disttrain.elastic.store.joining import JoinLine, open_store

    print(status(open_store(JoinLine.parse(line))))
