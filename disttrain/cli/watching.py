"""The command ``status``."""

from importlib.util import find_spec
from typing import Annotated

from cyclopts import Parameter

from disttrain.errors import UserError

FOR_THE_PAGE = {"matplotlib": "matplotlib", "jinja2": "jinja2", "ruamel": "ruamel.yaml"}
"""The modules and packages that a host may lack, if it has disttrain only for a hub."""


def status(
    line: Annotated[str, Parameter(name="LINE")], /, *, web: bool = False, port: int | None = None, json: bool = False
) -> None:
    """Say how far an elastic run is, who trains in it, and who is lost. Works from any host, and does not join the run.

    In a private run, the owner's line shows every site's figures. A site's line shows its own, in the folder where it has joined.

    Args:
        line: The line by which the run is joined, or env:NAME or @FILE that holds it.
        web: Serve a live page with curves, for a browser on this machine, until Ctrl-C.
        port: The page's port. Without it, any that is free.
        json: Print one JSON object, for scripts.
    """
    from disttrain.elastic.store.joining import JoinLine, open_store

    if web and json:
        raise UserError("--web and --json exclude each other: drop one; the page has the same JSON at /status.json")
    if port is not None and not web:
        raise UserError("--port is the port of the live page: add --web")
    run = JoinLine.parse(line)
    if web:
        if missing := [package for module, package in FOR_THE_PAGE.items() if find_spec(module) is None]:
            raise UserError(f"--web needs packages that are not installed: pip install {' '.join(missing)}")
        from disttrain.recording.watching.server import serve_page

        serve_page(open_store(run, redeems=False), str(run), port or 0)
    elif json:
        from disttrain.recording.watching.watch import look

        print(look(open_store(run, redeems=False)).model_dump_json(indent=2))
    else:
        from disttrain.recording.watching.text import status

        print(status(open_store(run, redeems=False)))
