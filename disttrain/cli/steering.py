"""The command ``stop``."""

from typing import Annotated

from cyclopts import Parameter

from disttrain.process.shutdown import DONE, FAILED


def stop(line: Annotated[str, Parameter(name="LINE")], /) -> int:
    """Ask all sites of an elastic run to save and stop, wait for them, and say at which step they did. Works from any host.

    The run can be continued from any site's checkpoint, with a new line. The exit code is 1 if no site answers. The request
    then stays, for sites that are starting, asleep or cut off.

    Args:
        line: The line by which the run is joined, or env:NAME or @FILE that holds it. For a private run, the owner's.
    """
    from disttrain.elastic.protocol.stopping import stop
    from disttrain.elastic.store.joining import open_store
    from disttrain.elastic.store.lines import OwnerLine, parse_steering

    parsed = parse_steering(line)
    outcome = stop(open_store(parsed))
    if outcome.is_over and isinstance(parsed, OwnerLine):
        from disttrain.elastic.private.owning import declare_over

        declare_over(parsed)
    print(outcome.text)
    return DONE if outcome.is_over else FAILED
