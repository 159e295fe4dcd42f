"""Enters a new process into a run: as a new site, or as the restart of a site that the run knows."""

from collections.abc import Sequence

from disttrain.core.errors import UserError
from disttrain.core.log import logger
from disttrain.hub import site_names
from disttrain.hub.protocol import rules, sites
from disttrain.hub.protocol.connection import Timeouts, as_user_errors
from disttrain.hub.protocol.run_state import RunState, new_spec
from disttrain.hub.site_names import NameLock
from disttrain.hub.store.base import Store

TOO_LATE = "the run has ended before this worker could join it, so nothing was trained here; its sites have the result"


def enter(store: Store, timeouts: Timeouts, name: str | None) -> tuple[RunState, int]:
    """Enters a run as one site, and returns the run's state and the new worker's number.

    It starts the run if nobody has, or if the last attempt has failed early.
    """
    if store.is_private:
        name = _invited_name(store, name)
    claim = next(site_names.claims(name, _invited(store)))
    proposal = new_spec(1, names=(claim.name,), claim=claim.token)
    try:
        run_state = RunState.open(store, timeouts, proposal)
    except BaseException:
        claim.release()
        raise
    if run_state.spec.place == proposal.place:
        run_state.closing.callback(claim.release)
        return run_state, 0
    claim.release()
    try:
        with as_user_errors():
            claim = take_name(run_state, name)
            run_state.closing.callback(claim.release)
            worker = enrol(run_state, claim, claim.name, proposal.place)
            if not (run_state.may_begin_again and run_state.has_been_deserted):
                return run_state, worker
            if store.is_private:
                logger.info("waiting until the owner's coordinator begins the run again")
                run_state.await_next_attempt()
            else:
                run_state.end_attempt()
    except BaseException:
        run_state.close()
        raise
    run_state.stop_following()
    logger.info("the run's sites have all ended before step %d, so it begins again", run_state.newest.step + 1)
    return enter(store, timeouts, name)


def _invited(store: Store) -> list[str]:
    return [store.site_name] if store.site_name else []


def _invited_name(store: Store, given: str | None) -> str:
    if store.site_name is None:
        raise UserError("this is the owner's line, which no site may have: join by the line of `disttrain invite OWNER NAME`")
    if given is not None and site_names.normal_name(given) != site_names.normal_name(store.site_name):
        raise UserError(f"this line is the invitation of site {store.site_name}, not of {given}: leave the site's name out")
    return store.site_name


def take_name(run_state: RunState, given: str | None, num_workers: int = 1) -> NameLock:
    """Locks a name that no living site has, and posts that its earlier workers are gone.

    Raises a UserError if the ``given`` name is taken.
    """
    known = [*_invited(run_state.connection.store), *dict.fromkeys(site_slot.name for site_slot in run_state.site_slots)]
    for claim in site_names.claims(given, known):
        held = _holders_of(run_state, claim.of_workers(num_workers))
        living = [worker for worker in held if worker not in run_state.ended and not run_state.is_over]
        elsewhere = [worker for worker in living if run_state.site_slots[worker].claim != claim.token]
        if elsewhere:
            logger.info(f"the run knows a site {claim.name}: this one takes its place, unless it still answers")
        if not (elsewhere and run_state.is_answered_by(elsewhere)):
            for worker in living:
                run_state.post("gone", worker, rules.REPLACED)
            return claim
        claim.release()
    raise UserError(f"the run has a living site {given} already: end it, or give this one another name")


def enrol(run_state: RunState, claim: NameLock, name: str, place: str) -> int:
    """Returns the number of a new worker for the site ``name``."""
    before = _holders_of(run_state, [name])
    return run_state.enrol(place, name=name, claim=claim.token, replaces=before[0] if before else None)


def _holders_of(run_state: RunState, wanted: Sequence[str]) -> list[int]:
    return [worker for worker in sites.holders(run_state.site_slots).values() if run_state.site_slots[worker].name in wanted]
