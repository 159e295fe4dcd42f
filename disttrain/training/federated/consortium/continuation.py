"""Decides from which saved state a restarted owner continues, and whether the hub's log is still usable.

The owner's folder is the source of truth. If the hub lacks the round of the saved state, the owner begins a new log there. Only
the round that was in progress is repeated.
"""

from contextlib import closing
from dataclasses import dataclass
from typing import Any, NamedTuple

from disttrain.core.errors import UserError
from disttrain.hub.private.continuing import is_on_its_hub
from disttrain.hub.private.owner import BRIEF, MemberListEditor
from disttrain.hub.private.store import PrivateStore
from disttrain.hub.protocol.connection import Connection, as_user_errors
from disttrain.hub.protocol.messages import PROTOCOL, Record, RunSpec
from disttrain.hub.protocol.run_state import HAS_A_GAP, RunState, name_of_spec
from disttrain.training.federated.consortium.states import States, StateVersion

NOT_THERE = "the hub does not have this run"


def rounds_of(metadata: dict[str, Any]) -> int:
    return int(metadata["counts"]["round"])


def committed_version(states: States, spec: RunSpec, newest: Record) -> StateVersion | None:
    """Returns the committed state: the one that the log's newest record names, or with which the log has begun."""
    for version in states.versions():
        metadata = states.metadata(version)
        if metadata.get("log") == spec.place:
            if version == (newest.number, newest.coordinator):
                return version
        elif newest.number == spec.start == rounds_of(metadata):
            return version
    return None


@dataclass(frozen=True)
class Continuation:
    """The result of :func:`examine`.

    ``fault`` says why a new log must begin, and is empty if none must. ``config`` is the config that the hub has, if any.
    """

    fault: str
    config: str = ""


class _Seen(NamedTuple):
    spec: RunSpec
    newest: Record
    num_notices: int


def examine(store: PrivateStore, states: States) -> Continuation:
    """Compares the hub's newest log with the owner's states. Raises a UserError if the states are older than the log."""
    if not is_on_its_hub(store):
        return Continuation(NOT_THERE)
    versions = states.versions()
    try:
        seen = _read_newest_log(store)
    except UserError as error:
        if HAS_A_GAP not in str(error):
            raise
        return Continuation(HAS_A_GAP)
    if seen is None:
        return Continuation(NOT_THERE if versions else "")
    spec, newest = seen.spec, seen.newest
    kept = versions[0].round if versions else 0
    if newest.number > kept:
        raise UserError(
            f"the hub has the run up to round {newest.number}, and {states.folder} only up to round {kept}: restore that folder. "
            "To go on from the older state all the same, first remove the run from the hub by `disttrain remove-run`"
        )
    if spec.protocol != PROTOCOL:
        return Continuation("an earlier version of disttrain has begun this run", spec.config)
    if seen.num_notices < newest.notices:
        return Continuation(HAS_A_GAP, spec.config)
    if versions and committed_version(states, spec, newest) is None:
        return Continuation(f"the hub has this run only up to round {newest.number}", spec.config)
    return Continuation("", spec.config)


def _read_newest_log(store: PrivateStore) -> _Seen | None:
    connection = Connection(store, BRIEF)
    with as_user_errors():
        connection.repeat(MemberListEditor(store).change)  # the log may have authors that the hub's list lacks
        if connection.get(name_of_spec(connection.first_free("attempt/", 0))) is None:
            return None
    with closing(RunState.open(store, BRIEF, only_reads=True)) as run_state:
        return _Seen(run_state.spec, run_state.newest, len(run_state.notices))
