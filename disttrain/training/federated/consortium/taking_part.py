"""Runs a site of a federated run, for ``disttrain join`` and for ``disttrain.federate``. Only their models differ.

A site gets a join line from the run's owner. With it, the site opens the run's log on the hub, the server through which all
messages pass. It reads the owner's config there (`terms.py`), builds its model, and then runs the loop of `site.py`.

Started again, a site finds its run folder and continues. If the hub loses its log, the site waits for the owner's next one.
Under torchrun, all processes build the model. Only the first, the leader, talks to the hub and writes the folder.
"""

import secrets
import time
from collections.abc import Callable, Sequence
from contextlib import ExitStack, closing
from dataclasses import dataclass
from typing import NamedTuple

import torch

from disttrain.config import RunConfig
from disttrain.config.load import amended, stored_config
from disttrain.core.disk import write_atomically
from disttrain.core.errors import UserError
from disttrain.core.log import logger
from disttrain.hub.private.store import PrivateStore
from disttrain.hub.protocol import entering, rules
from disttrain.hub.protocol.connection import Timeouts, as_user_errors
from disttrain.hub.protocol.messages import PROTOCOL
from disttrain.hub.protocol.run_state import RunState
from disttrain.hub.store.hub_requests import HAS_REVOKED
from disttrain.hub.store.joining import JoinLine, open_store
from disttrain.training.federated.clients.site_model import SiteModel
from disttrain.training.federated.consortium import folders, terms
from disttrain.training.federated.consortium.interruptions import (
    NEW_LOG,
    TO_CONTINUE,
    Rejoin,
    rejoin_on_lost_run,
    run_until_stopped,
)
from disttrain.training.federated.consortium.run_model import RunModel
from disttrain.training.federated.consortium.site import FederatedSite
from disttrain.worlds.process.shutdown import STOPPED, StopRequest
from disttrain.worlds.process.start import be_deterministic, start_site
from disttrain.worlds.shard_group import BaseShardGroup

LONGEST_STEM_BYTES = 250
"""A folder's name has at most 255 bytes, and may get a number."""
FOR_A_SITE = f"{TO_CONTINUE}. If the run has moved to another hub, the owner has the new ending of your line"
OWN_LINE = "a site joins a federated run by a line of its own, which `disttrain invite OWNER NAME` prints"


@dataclass(frozen=True)
class SiteCode:
    """The functions in which a site with a script differs from a site with a config.

    Attributes:
        approve: gets the run's config as text, which is empty in a run of scripts, before any code that it names is imported.
            It raises a UserError to refuse.
        build: makes the model in all processes, from the site's config, its processes and device, and the rounds made so far.
        is_its_own: whether the site's script builds the model, and not the run's config.
    """

    approve: Callable[[str], None]
    build: Callable[[RunConfig, BaseShardGroup, torch.device, int], tuple[SiteModel, RunModel]]
    is_its_own: bool = False


class SiteEnding(NamedTuple):
    code: int
    """The process's exit code."""
    has_the_result: bool


def take_part(line: JoinLine, overrides: Sequence[str], code: SiteCode, also_alone: bool = False) -> SiteEnding:
    """Runs as a site until the run or this site's part in it ends. Afterwards, the module has the result if there is one."""
    launch_overrides = [override for override in overrides if override.startswith(("launch.", "launch="))]
    launch = amended(RunConfig(), launch_overrides).launch
    group, device = start_site(launch.threads, launch.device, launch.backend, launch.interface, launch.timeout)
    run_state: RunState  # only the leader opens it

    def read_the_terms() -> tuple[str, int]:
        nonlocal run_state
        # only_reads forbids no writes. It lets a run of an earlier protocol be opened, so the version is checked afterwards.
        run_state = stack.enter_context(closing(RunState.open(open_store(line), only_reads=True)))
        run_state.connection.speaks = False
        _check_the_run(run_state)
        code.approve(run_state.spec.config)
        return run_state.spec.config, run_state.newest.number

    with ExitStack() as stack:
        published, rounds = group.from_leader(read_the_terms)  # a broadcast, which all processes must reach
        config = terms.at_a_site(published, overrides)
        if code.is_its_own:
            config = terms.for_own_code(config)
        if config.training.deterministic:
            be_deterministic()
        site_model, run_model = code.build(config, group, device, rounds)
        stop = StopRequest("leaving the run; the others go on").listen()
        # The leader runs the site. Meanwhile, the other processes compute what it commands.
        ending = site_model.lead(lambda: _lead(line, run_state, config, site_model, run_model, stop, also_alone))
        return SiteEnding(*ending)


def _check_the_run(run_state: RunState) -> None:
    if not run_state.spec.config:
        return
    if run_state.connection.store.site_name is None:
        raise UserError(OWN_LINE)
    if run_state.spec.protocol != PROTOCOL and not run_state.is_over:
        raise UserError("an earlier version of disttrain has begun this run: join again when its owner has continued it with "
                        "this version")  # fmt: skip


def _lead(
    line: JoinLine,
    run_state: RunState,
    config: RunConfig,
    site_model: SiteModel,
    run_model: RunModel,
    stop: StopRequest,
    also_alone: bool,
) -> tuple[int, bool]:
    """Runs the site, and enters the run again whenever that is needed. Returns the fields of a :class:`SiteEnding`."""
    name = run_state.connection.store.site_name
    timeouts = Timeouts.from_timeout(config.launch.timeout)
    assert name is not None
    identity = {"run": line.run, "site": name}
    stem = f"{config.run.name}-{name}".encode()[:LONGEST_STEM_BYTES].decode(errors="ignore")
    folder = folders.earlier(config, stem, identity) or folders.new(config, stem, identity)
    with folders.locked(folder):
        site = FederatedSite(config, folder, name, (site_model, run_model), run_state.newest.number)
        own_model_name = run_model.name if run_model.has_own_code else ""
        write_atomically(folder.config, stored_config(config, own_model_name))
        entered: RunState | None = run_state
        while entered is not None:
            try:
                with closing(entered):
                    entered.set_timeouts(timeouts)
                    exit_code = _run_site_on_log(entered, site, name, stop, also_alone)
                    return exit_code, site.has_the_result
            except Rejoin as error:
                logger.warning(f"{error}; this site enters the run again")
                entered = _await_the_run(line, timeouts, stop)
    return STOPPED, False


def _run_site_on_log(run_state: RunState, site: FederatedSite, name: str, stop: StopRequest, also_alone: bool) -> int:
    """Enrols the site as a new worker of this log, and runs it. Returns the exit code, or raises ``Rejoin``."""
    connection = run_state.connection
    connection.speaks = True

    def end_with_the_log() -> None:
        run_state.await_next_attempt()
        connection.give_up(NEW_LOG)

    assert isinstance(connection.store, PrivateStore)
    with rejoin_on_lost_run(connection.store), as_user_errors():
        claim = entering.take_name(run_state, name)
        run_state.closing.callback(claim.release)
        worker = entering.enrol(run_state, claim, name, secrets.token_hex(8))
        run_state.worker = worker
        connection.spawn(end_with_the_log)
        try:
            return run_until_stopped(run_state, lambda: site.run(run_state, worker, also_alone), stop, FOR_A_SITE)
        except Rejoin:
            raise
        except Exception:
            run_state.post_briefly("gone", worker, rules.FAILED)
            raise


def _await_the_run(line: JoinLine, timeouts: Timeouts, stop: StopRequest) -> RunState | None:
    """Polls until the hub has the run and this site again. Returns None after ``timeouts.unreachable``, or on a stop request."""
    deadline = time.monotonic() + timeouts.unreachable
    has_logged = False
    while not stop and time.monotonic() < deadline:
        try:
            with ExitStack() as stack:
                run_state = RunState.open(stack.enter_context(open_store(line, redeems=False)), timeouts)
                stack.pop_all()  # the store is closed only if opening the run has failed
                return run_state
        except UserError as error:
            if HAS_REVOKED in str(error):
                raise
        if not has_logged:
            has_logged = True
            logger.info("this site waits until the owner has given the hub the run again")
        time.sleep(timeouts.heartbeat / 2)
    logger.error(f"the hub does not have the run, or not this site. {FOR_A_SITE}")
    return None
