"""The commands that act on an elastic run from any host: ``coordinate``, ``invite``, ``revoke``, ``stop`` and ``status``."""

import signal
import sys
from importlib.util import find_spec
from typing import TYPE_CHECKING, Annotated, Any, Literal

from cyclopts import Parameter

from disttrain.core.errors import UserError
from disttrain.core.log import write_line
from disttrain.worlds.process.shutdown import DONE, FAILED

if TYPE_CHECKING:
    from disttrain.hub.averaging.robust_means import MeanConfig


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
    second one is a spare. Without any, the sites go on as before. Those of a private run wait for one, and at the end
    it writes their trained weights into a new folder below runs/.

    Args:
        line: The line by which the run is joined, or env:NAME or @FILE that holds it. For a private run, the owner's.
        mean: From five sites on, clipped shortens longer updates to the median norm, and trimmed leaves out each entry's
            extremes. The run keeps these three options for later coordinators that are given none of them.
        trim: The share of the sites that trimmed leaves out at each end. Default: 0.2.
        max_weight: A site counts at most so many times as much as the median site. Default: no limit under plain, otherwise 3.
    """
    from disttrain.hub.store.join_lines import parse_steering

    parsed = parse_steering(line)  # before torch is imported
    from disttrain.launch.coordinator import coordinate

    signal.signal(signal.SIGTERM, lambda *_: sys.exit(0))  # the coordinator resigns on exit, so that no site waits for it
    coordinate(parsed, mean=_chosen_mean(rule=mean, trim=trim, max_weight=max_weight))


def _chosen_mean(**options: Any) -> "MeanConfig | None":
    from pydantic import ValidationError

    from disttrain.hub.averaging.robust_means import MeanConfig

    given = {name: value for name, value in options.items() if value is not None}
    try:
        return MeanConfig(**given) if given else None
    except ValidationError as error:
        first = error.errors()[0]
        if not first["loc"]:
            raise UserError(f"--{first['ctx']['error']}") from None
        option = str(first["loc"][0]).replace("_", "-")
        raise UserError(f"--{option} {first['msg'].removeprefix('Input ')}, got {first['input']:g}") from None


Owner = Annotated[str, Parameter(name="OWNER")]
Name = Annotated[str, Parameter(name="NAME")]


def invite(owner: Owner, name: Name, /) -> None:
    """Invite a site to a private run, before the run or during it, and print the line by which that site joins.

    Whoever uses the line first becomes that site, so send it over a channel that you trust. From then on, the line works only
    with the key that the site keeps in its working folder.

    Args:
        owner: The line that begins with owner-, or env:NAME or @FILE that holds it.
        name: The site's name, which the hub and all members see.
    """
    from disttrain.hub.private import owner as owning
    from disttrain.hub.store.join_lines import parse_owner

    write_line(owning.invite(parse_owner(owner), name).text())


def revoke(owner: Owner, name: Name, /) -> None:
    """Expel a site from a private run, or withdraw its invitation. The others go on, with a new key.

    The site keeps what it has read, and its earlier updates stay in the model. Its name can be invited again.

    Args:
        owner: The line that begins with owner-, or env:NAME or @FILE that holds it.
        name: The name under which the site was invited.
    """
    from disttrain.hub.private import owner as owning
    from disttrain.hub.store.join_lines import parse_owner

    owning.revoke(parse_owner(owner), name)
    write_line(f"Site {name} is revoked. It can neither write to the run nor read its later rounds.")


def stop(line: Annotated[str, Parameter(name="LINE")], /) -> int:
    """Ask all sites of an elastic run to save and stop, wait for them, and say at which step they did. Works from any host.

    The run can be continued from any site's checkpoint, with a new line. A federated run ends for good. The exit code is 1 if no
    site answers. The request then stays, for sites that are starting, asleep or cut off. It is also 1 if the first host has died
    with its hub, because another host may continue the run.

    Args:
        line: The line by which the run is joined, or env:NAME or @FILE that holds it. For a private run, the owner's.
    """
    from disttrain.hub.protocol.stopping import stop
    from disttrain.hub.store.join_lines import OwnerLine, parse_steering
    from disttrain.hub.store.joining import open_store

    parsed = parse_steering(line)
    outcome = stop(open_store(parsed))
    if outcome.is_over and isinstance(parsed, OwnerLine):
        from disttrain.hub.private.owner import declare_over

        declare_over(parsed)
    write_line(outcome.text)
    return DONE if outcome.is_over else FAILED


WEB_DEPENDENCIES = {"matplotlib": "matplotlib", "jinja2": "jinja2", "ruamel": "ruamel.yaml"}
"""The modules that ``status --web`` needs, and their pip packages. A host that only serves a hub may lack them."""


def status(
    line: Annotated[str, Parameter(name="LINE")], /, *, web: bool = False, port: int | None = None, json: bool = False
) -> None:
    """Say how far an elastic run is, who trains in it, and who is lost. Works from any host, and does not join the run.

    In a private run, the owner's line shows every site's metrics. A site's line shows its own, in the folder where it has joined.

    Args:
        line: The line by which the run is joined, or env:NAME or @FILE that holds it.
        web: Serve a live page with curves, for a browser on this machine, until Ctrl-C.
        port: The page's port. Without it, any that is free.
        json: Print one JSON object, for scripts.
    """
    from disttrain.hub.store.joining import JoinLine, open_store

    if web and json:
        raise UserError("--web and --json exclude each other: drop one; the page has the same JSON in status.json")
    if port is not None and not web:
        raise UserError("--port is the port of the live page: add --web")
    run = JoinLine.parse(line)
    if web:
        if missing := [package for module, package in WEB_DEPENDENCIES.items() if find_spec(module) is None]:
            raise UserError(f"--web needs packages that are not installed: pip install {' '.join(missing)}")
        from disttrain.recording.status.server import serve_page

        serve_page(open_store(run, redeems=False), str(run), port or 0)
    elif json:
        from disttrain.recording.status.watch import fetch_view

        write_line(fetch_view(open_store(run, redeems=False)).model_dump_json(indent=2))
    else:
        from disttrain.recording.status.text import status

        write_line(status(open_store(run, redeems=False)))
