"""``disttrain list-runs`` and ``remove-run``: a hub's owner manages its disk space. The hub removes no run by itself."""

import re
from collections.abc import Iterator, Sequence
from contextlib import contextmanager

from rich.filesize import decimal

from disttrain.core.errors import UserError
from disttrain.hub.store.base import StoreError
from disttrain.hub.store.hub_client import HubOwner
from disttrain.hub.store.hub_requests import KeptRun
from disttrain.hub.store.join_lines import HubAddress, JoinLine, is_join_line, parse_hub
from disttrain.hub.store.secret import look_up

LIVELY_SECONDS = 30
"""Living sites write every few seconds. A run that has been idle for this long can be removed without ``--force``."""
SHOWN_DIGITS = 8
_UNITS = (("days", 86400), ("h", 3600), ("min", 60))


def list_runs(address: str) -> str:
    """Returns a table of the runs that a hub keeps, the oldest first."""
    with _owner(address) as owner:
        runs = owner.runs()
    if not runs:
        return "The hub keeps no runs."
    rows = [("run", "size", "age", "last written"), *map(_row, runs)]
    widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
    total = f"{len(runs)} run{'s' * (len(runs) > 1)}, {decimal(sum(run.size_bytes for run in runs))}"
    return "\n".join([*("  ".join(map(str.ljust, row, widths)).rstrip() for row in rows), total])


def remove_run(address: str, which: str, force: bool = False) -> str:
    """Removes the run that has the name or the line ``which``; returns a sentence that says so."""
    which = look_up(which)
    name = JoinLine.parse(which).run if is_join_line(which) else which
    if not re.fullmatch(f"[0-9a-f]{{{SHOWN_DIGITS},32}}", name):
        raise UserError("a run is named as `disttrain list-runs` shows it, such as 3fa9c01e, or by its line")
    with _owner(address) as owner:
        run = _named(name, owner.runs())
        if run.num_objects and run.idle_seconds < LIVELY_SECONDS and not force:
            raise UserError(
                f"run {run.name[:SHOWN_DIGITS]} was written to {_duration(run.idle_seconds)} ago, and may still train: end it by "
                f"`disttrain stop LINE` and wait {LIVELY_SECONDS} s, or add --force"
            )
        owner.remove(run.name)
    return f"Run {run.name[:SHOWN_DIGITS]} is removed, which frees {decimal(run.size_bytes)}. Its line is void."


@contextmanager
def _owner(address: str) -> Iterator[HubOwner]:
    address = look_up(address)
    if is_join_line(address):
        raise UserError("a run's line opens only that run: give the address that `disttrain hub` prints, which begins with hub-")
    hub = parse_hub(address)
    if not isinstance(hub, HubAddress):
        raise UserError(f"only a hub lists and removes its runs: in {hub}, each run is a folder, which you can delete yourself")
    try:
        with HubOwner(hub.place, hub.secret) as owner:
            yield owner
    except StoreError as error:
        raise UserError(str(error)) from None


def _named(name: str, runs: Sequence[KeptRun]) -> KeptRun:
    found = [run for run in runs if run.name.startswith(name)]
    if not found:
        raise UserError(f"the hub keeps no run {name[:SHOWN_DIGITS]}: `disttrain list-runs` shows those that it has")
    if len(found) > 1:
        raise UserError(f"several runs begin with {name}: name one of {', '.join(run.name for run in found)}")
    return found[0]


def _row(run: KeptRun) -> tuple[str, str, str, str]:
    written = f"{_duration(run.idle_seconds)} ago" if run.num_objects else "never"
    return run.name[:SHOWN_DIGITS], decimal(run.size_bytes), _duration(run.age_seconds), written


def _duration(seconds: int) -> str:
    return next((f"{seconds // length} {unit}" for unit, length in _UNITS if seconds >= 2 * length), f"{seconds} s")
