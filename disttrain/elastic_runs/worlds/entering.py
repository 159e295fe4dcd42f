"""Connects a process to an elastic run, by its join line."""

import os
from collections.abc import Callable

from disttrain.core.errors import UserError
from disttrain.elastic_runs.worlds.elastic_world import ElasticWorld
from disttrain.worlds.process.rank_info import RankInfo

_entered: dict[tuple[str, str | None], Callable[[], None]] = {}
if hasattr(os, "fork"):
    os.register_at_fork(after_in_child=_entered.clear)


def start_elastic_world(info: RankInfo, backend: str, timeout_seconds: float) -> ElasticWorld:
    """Enters the run that a launcher or a script has named in ``info``."""
    assert info.meeting_point
    if backend == "nccl":
        raise UserError("an elastic run exchanges through its store, not by launch.backend=nccl: remove that")
    worker = None if info.launcher == "none" else info.rank
    return enter_run(info.meeting_point, timeout_seconds, worker, info.site_name, info.attempt)


def enter_run(
    line: str, timeout_seconds: float, worker: int | None = None, name: str | None = None, attempt: int | None = None
) -> ElasticWorld:
    """Enters the elastic run of a join line, as :meth:`ElasticWorld.enter` does."""
    from disttrain.hub.store.joining import JoinLine, open_store  # its libraries take time to import

    return ElasticWorld.enter(open_store(JoinLine.parse(line)), timeout_seconds, worker, name=name, attempt=attempt)


def end_earlier_entry(line: str, name: str | None, end: Callable[[], None]) -> None:
    """Ends this process's earlier membership in the run of ``line`` under ``name``, as when a notebook's cell is run again.

    ``end`` is kept for the next call, and ends the new membership.
    """
    from disttrain.hub.store.joining import JoinLine

    key = JoinLine.parse(line).secret.run, name  # each invitation has a secret of its own
    if earlier := _entered.pop(key, None):
        earlier()
    _entered[key] = end
