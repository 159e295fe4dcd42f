"""Lets a private run go on in a new log: on a hub that has lost it, has an old backup of it, or has never had it.

Only the owner's secret and the list of members define a run. So all join lines and keys stay valid, and only the hub's address
in a line may change.
"""

import time
from dataclasses import replace
from functools import partial

from disttrain.core.errors import UserError
from disttrain.core.log import logger
from disttrain.hub.private.owner import BRIEF, MemberListEditor, open_as_owner
from disttrain.hub.private.owners_copy import OwnersCopy
from disttrain.hub.private.store import PrivateStore
from disttrain.hub.protocol.connection import Connection, as_user_errors
from disttrain.hub.protocol.messages import RunSpec, RunTerms
from disttrain.hub.protocol.run_state import RunState, name_of_spec
from disttrain.hub.store.base import Refused
from disttrain.hub.store.hub_client import HubStore
from disttrain.hub.store.hub_requests import NO_SUCH_RUN
from disttrain.hub.store.join_lines import HubAddress, OwnerLine

PAYLOADS = ("round/", "snapshot/", "result/")


def is_on_its_hub(store: PrivateStore) -> bool:
    def has_member_list() -> bool:
        try:
            return store.roster.refresh().number >= 0
        except Refused as error:
            if NO_SUCH_RUN not in str(error):
                raise
            return False

    with as_user_errors():
        return Connection(store, BRIEF).repeat(has_member_list)


def continue_scripts(line: OwnerLine, address: HubAddress) -> OwnerLine:
    """Continues a run of training scripts on the hub at ``address``, and returns the owner's new line.

    The first site to come begins the new log.
    """
    line, copy = replace(line, place=address.place), OwnersCopy(line.run)
    with open_as_owner(line) as store, as_user_errors():
        if is_on_its_hub(store):
            if copy.read() is None:
                logger.warning(f"there is no {copy.path}, so the hub's list of members stands: if that is from a backup, revoke "
                               "again whoever you have revoked since")  # fmt: skip
            _refuse_if_in_use(store)
        elif copy.read() is None:
            raise UserError(f"neither the hub nor {copy.path} has this run's members: give this command in the folder in which "
                            "the run was made or coordinated. Otherwise make a new run, and invite its sites again")  # fmt: skip
    begin_a_new_log(line, address, None)
    return line


def _refuse_if_in_use(store: PrivateStore) -> None:
    connection = Connection(store, BRIEF)
    connection.repeat(MemberListEditor(store).change)  # the log may have authors that the hub's list lacks
    if (data := connection.get(name_of_spec(connection.first_free("attempt/", 0)))) is None:
        return
    if RunSpec.decode(data).config:
        raise UserError("this is a federated run: `disttrain federated` continues it, with --hub and this address")
    try:
        run_state = RunState.open(store, BRIEF, only_reads=True)
    except UserError:  # nobody can train in a log that cannot be read
        return
    try:
        if (living := run_state.living) and not run_state.is_over:
            logger.info("asking whether a site still trains")
            if run_state.is_answered_by(living):
                raise UserError("a site still trains in this run: end all sites first, so that they save")
    finally:
        run_state.stop_following()


def words_for_sites(before: OwnerLine, now: OwnerLine) -> str:
    """Returns a sentence that says what sites need to come back."""
    kept = OwnersCopy(now.run).read()
    if kept is not None and not kept.members.current:
        return "The run has no members, so every site needs a new invitation"
    whose = "its sites" if kept is None else ", ".join(site.name for site in kept.members.current.values())
    if before.place == now.place:
        return f"The lines of {whose} stay as they are"
    return f"Each of {whose} keeps its line up to the @, and ends it with @{now.place.text()}"


def begin_a_new_log(line: OwnerLine, address: HubAddress, spec: RunSpec | None) -> None:
    """Registers the run and its members on the hub, and ends the log there. The next has ``spec``, or its first site's spec."""
    with as_user_errors(), HubStore(line.place, line.secret) as hub:
        store = PrivateStore(hub, line, line.secret)
        connection, editor = Connection(store, BRIEF), MemberListEditor(store)
        connection.repeat(partial(hub.register, address.secret, is_private=True))
        connection.repeat(partial(editor.change, lambda members: members.model_copy(update={"is_over": False})))
        before = connection.first_free("attempt/", 0)
        for folder in PAYLOADS:
            connection.delete(name_of_spec(before).removesuffix("run") + folder)
        # A signature is valid for an object's name. Numbering by the time keeps the new log from reusing the names of a log
        # that the hub has lost, or claims to have lost.
        attempt = max(before, int(time.time()))
        if spec is not None:
            connection.create(name_of_spec(attempt + 1), spec.encode())
        connection.create(f"attempt/{attempt}", b"")
        connection.create("terms", RunTerms(least=editor.least).encode())
