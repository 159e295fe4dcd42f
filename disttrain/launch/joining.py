"""``disttrain join``: adds this host's workers to an elastic run, and takes the config from that run.

If the run's first host serves the hub, this host registers as a *standby* (the notice ``heir``) and keeps a hub of its own ready.
If the first host announces that its launcher has died (`failover.py`), one standby becomes the *successor*. It continues the run
from its checkpoint, and the other hosts join it there. Timeouts and refused connections never cause such a failover.
"""

import secrets
import sys
import time
from collections.abc import Sequence
from contextlib import ExitStack, closing, suppress
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory

from disttrain.config import RunConfig, load_config
from disttrain.config.published import load_published, named_code
from disttrain.core.errors import UserError
from disttrain.core.log import logger, write_line
from disttrain.hub.protocol import entering, rules
from disttrain.hub.protocol.connection import Cancelled, Timeouts, as_user_errors
from disttrain.hub.protocol.entering import TOO_LATE
from disttrain.hub.protocol.run_state import RunState, check_protocol
from disttrain.hub.protocol.snapshots import DESERTED
from disttrain.hub.site_names import NameLock
from disttrain.hub.store.base import StoreError
from disttrain.hub.store.joining import JoinLine, open_store
from disttrain.hub.store.places import is_loopback, join_host
from disttrain.launch.elastic import ElasticOptions, Overtaken, lead, open_run_state
from disttrain.launch.exit_codes import claimed_folder, with_directory
from disttrain.launch.failover import own_hub
from disttrain.launch.log_relay import say
from disttrain.launch.restarts import has_begun_again, may_begin_again, resuming
from disttrain.launch.supervision import WORKER, Ending, delete_failure_reports, report_ending, supervise
from disttrain.launch.worker_pool import WorkerPool
from disttrain.recording.run_folder import RunFolder
from disttrain.training.federated.consortium.run_model import built_at_a_site
from disttrain.training.federated.consortium.taking_part import SiteCode, take_part
from disttrain.worlds.process.network import route_to
from disttrain.worlds.process.shutdown import DONE, FAILED, STOPPED, StopRequest, leave_world

OWN_SCRIPTS = "every site of this run has a script of its own: pass the line to yours, as join=LINE"
TURN_SECONDS = 15.0
"""The time that a standby waits for each earlier standby to claim the run."""
TAKEOVER_SECONDS = 300.0
"""The time that the successor gets to start the run on its own hub."""


def join(
    text: str,
    workers: int,
    overrides: Sequence[str],
    restarts: int = 0,
    approved: bool = False,
    name: str | None = None,
    also_alone: bool = False,
) -> int:
    """Joins the run of the join line ``text``, and trains until this host's part ends. Returns the exit code.

    ``workers`` is the number of processes. With ``also_alone``, a federated site afterwards trains by itself too, for comparison.
    """
    line = JoinLine.parse(text)
    if line.is_private:
        if (workers, restarts, name) != (1, 0, None):
            raise UserError("a federated site has the name of its invitation, and torchrun starts several processes of it: leave "
                            "out --workers, --max-restarts and --name")  # fmt: skip
        code = take_part(line, overrides, SiteCode(partial(_approve_a_study, approved), built_at_a_site), also_alone).code
        leave_world()
        return code
    with TemporaryDirectory() as temporary, closing(open_run_state(line, Timeouts.stuck, only_reads=True)) as run_state:
        check_protocol(run_state.spec)
        if not run_state.spec.config:
            raise UserError(OWN_SCRIPTS)
        if also_alone:
            raise UserError("--alone is for the sites of a federated run, and this is none: leave it out")
        if run_state.is_over:
            logger.error(TOO_LATE)
            return DONE
        if not approved:
            ask_about_code(run_state.spec.config)
        path = Path(temporary) / "run.yaml"
        loaded = load_published(run_state.spec.config, path, overrides)
        if (slowed := loaded.config.launch.emulated_sample_time) and not any("emulated_sample" in each for each in overrides):
            logger.info(f"as on the first host, launch.emulated_sample_time is {slowed:g} s")
        with claimed_folder(loaded) as folder, ExitStack() as stack:
            host = JoinedHost(path, with_directory(overrides, loaded, folder), folder, workers, restarts, stack, name)
            logger.info(f"logs are in {folder.path / 'logs'}")
            return report_ending(host.take_part(line, run_state), folder.path)


def _approve_a_study(is_approved: bool, config: str) -> None:
    if not config:
        raise UserError(OWN_SCRIPTS)
    if not is_approved:
        ask_about_code(config)


def ask_about_code(config: str) -> None:
    """Raises a UserError unless the config names no code, or the user agrees to run it."""
    if not (settings := named_code(config)):
        return
    write_line("\n    ".join(["disttrain: the run's config names code, which would run on this host:", *settings]), sys.stderr)
    if not sys.stdin.isatty():
        raise UserError("nothing was run: if you trust this run, add --yes")
    with suppress(EOFError):
        if input("Run it? [y/N] ").strip().lower() in ("y", "yes"):
            return
    raise UserError("nothing was run")


class JoinedHost:
    """The launcher of a host that has joined an elastic run. It supervises the host's workers, and handles restarts and failover.

    All methods run in the main thread, while the threads of ``RunState`` follow the hub. ``path`` and ``overrides`` give the
    workers' config. ``stack`` closes the standby hub, if this host opens one. ``workers`` counts processes, which under FSDP are
    one worker. ``_stop`` is true once a signal has asked this host to leave.
    """

    def __init__(
        self,
        path: Path,
        overrides: Sequence[str],
        folder: RunFolder,
        workers: int,
        restarts: int,
        stack: ExitStack,
        name: str | None = None,
    ) -> None:
        self._path, self._overrides, self._folder = path, overrides, folder
        self._processes, self._restarts, self._stack = workers, restarts, stack
        config = load_config(path, overrides).config
        self._workers, self._is_sharded = config.workers_of(workers), config.is_sharded
        self._stop = StopRequest("saving and leaving the run").listen()
        self._name = name
        self._own_line: JoinLine | None = None
        self._successor: JoinLine | None = None

    def take_part(self, line: JoinLine, run_state: RunState) -> Ending:
        """Runs this host's workers. When they have ended, restarts the run or follows it to a new host if necessary."""
        ending = self._work(line, run_state)
        if not self._stop and not ending.final and self._restarts:  # a failure that a restart may fix
            return self._restart(ending, line, run_state)
        if (  # another host has restarted the run
            not self._stop
            and _may_be_superseded(ending, run_state)
            and has_begun_again(run_state, run_state.connection.timeouts.heartbeat)
        ):
            return self._join_again(line, run_state)
        if self._stop and ending.code == STOPPED:
            return Ending(STOPPED, "this host has left the run")
        if ending.code != STOPPED:  # finished, or failed for good
            return ending
        if not run_state.is_abandoned:
            return Ending(STOPPED, "the run was stopped from elsewhere, and saved" if run_state.is_over else "")
        if run_state.spec.stops:
            return Ending(STOPPED, "stopped by the loss of the first host and saved")
        return self._fail_over(run_state)

    def _work(self, line: JoinLine, run_state: RunState) -> Ending:
        with as_user_errors():
            claim = entering.take_name(run_state, self._name, self._workers)
        try:
            return self._work_as(claim, line, run_state)
        finally:
            claim.release()

    def _work_as(self, claim: NameLock, line: JoinLine, run_state: RunState) -> Ending:
        place = secrets.token_hex(8)
        with as_user_errors():
            numbers = [entering.enrol(run_state, claim, name, place) for name in claim.of_workers(self._workers)]
            self._register_as_standby(line, run_state, place)
        delete_failure_reports(self._folder.path)
        others_here = run_state.spec.founders if is_loopback(line.host) else 0  # workers that share this machine's cores
        command = [*WORKER, str(self._path), *self._overrides]
        processes = self._processes * self._is_sharded  # of one sharded worker; 0 without sharding
        pool = WorkerPool(command, self._folder.path, run_state, line, numbers, self._restarts, others_here, processes)
        ending = supervise(pool.processes, self._stop, self._folder.path, pool.watch)
        self._restarts = pool.restarts
        self._successor = self._agree_on_a_successor(run_state) if ending.code == STOPPED and not self._stop else None
        # This comes last: a dead launcher's hub is served on (`failover.py`) only until all workers are reported as ended.
        pool.report_ended_workers()
        return ending

    # --- when no worker has the run's state -----------------------------------------------------------------------

    def _restart(self, ending: Ending, line: JoinLine, run_state: RunState) -> Ending:
        """Restarts the run from this host's checkpoint, unless another host does so in time. The first host has priority."""
        self._restarts -= 1
        if has_begun_again(run_state, run_state.connection.timeouts.silence):
            return self._join_again(line, run_state)
        if self._stop or not may_begin_again(ending, run_state, self._folder.path, is_first_host=False):
            return ending
        if not run_state.spec.serves_hub:
            say(f"the line for joining stays the same ({self._restarts} restarts left)", self._folder.path)
            with suppress(Overtaken):
                return self._lead(line, run_state, is_same_line=True)
            return self._join_again(line, run_state)
        if self._own_line is None:
            say("--max-restarts cannot help: the hub ends with the first host, and this one could open none", self._folder.path)
            return ending
        say(f"the hub ends with the first host, so the run gets a new line ({self._restarts} restarts left)", self._folder.path)
        return self._lead(self._own_line, run_state)

    def _join_again(self, line: JoinLine, run_state: RunState) -> Ending:
        say("another host has begun the run again from its checkpoint, and this one joins it", self._folder.path)
        return self._follow(line, run_state)

    # --- when the first host is gone ---------------------------------------------------------------------------------

    def _register_as_standby(self, line: JoinLine, run_state: RunState, place: str) -> None:
        if not run_state.spec.serves_hub or run_state.spec.stops or line.host is None:
            return
        try:
            self._own_line = self._own_line or self._stack.enter_context(own_hub(_address_towards(line.host), self._folder.path))
        except (OSError, UserError) as error:
            say(f"warning: this host could not take the first one's place: {error}", self._folder.path)
        else:
            run_state.post("heir", text=self._own_line.text(), place=place)

    def _agree_on_a_successor(self, run_state: RunState) -> JoinLine | None:
        """Returns the join line of the standby that continues an abandoned run, or None.

        Standbys that have a checkpoint try to create the object ``successor``, in the order in which they registered. The store
        lets only one of them succeed, so all hosts read the same line.
        """
        connection = run_state.connection
        if not run_state.spec.serves_hub or run_state.spec.stops:
            return None
        with suppress(Cancelled):  # the workers may have received the last notice before their launcher
            connection.wait_for(lambda: run_state.is_over or run_state.is_abandoned, connection.timeouts.silence)
            if not run_state.is_abandoned:
                return None
            standbys, own = _standby_lines(run_state), self._own_line and self._own_line.text()
            is_candidate = own in standbys and self._folder.holds_checkpoints()
            # A candidate waits one turn for each earlier standby. Any other host waits one turn for every standby.
            for _ in range(standbys.index(own) if own and is_candidate else len(standbys)):
                if found := connection.get("successor", TURN_SECONDS):
                    return JoinLine.parse(found.decode())
            if own and is_candidate:
                connection.create("successor", own.encode())
                return JoinLine.parse(connection.await_object("successor").decode())
        return None

    def _fail_over(self, run_state: RunState) -> Ending:
        """Continues with the successor, which may be this host."""
        line = self._successor
        if line is None:
            return Ending(STOPPED, "the run's first host is lost, and this one knows of no other that has taken its place")
        if self._own_line is not None and line.text() == self._own_line.text():
            say("the run's first host is lost, and this one has taken its place", self._folder.path)
            return self._lead(line, run_state)
        if not _has_begun(line, self._stop):
            return Ending(STOPPED, f"the run's first host is lost, and {line.host}, which takes its place, cannot be reached")
        say(f"the run's first host is lost, and {line.host} has taken its place", self._folder.path)
        return self._follow(line, run_state)

    def _follow(self, line: JoinLine, run_state: RunState) -> Ending:
        """Joins the run at ``line``, which another host has started to replace the run of ``run_state``."""
        with closing(open_run_state(line, Timeouts.stuck)) as next_run_state:
            if named_code(next_run_state.spec.config) != named_code(run_state.spec.config):
                ask_about_code(next_run_state.spec.config)
            self._path.write_text(next_run_state.spec.config, encoding="utf-8")
            return self.take_part(line, next_run_state)

    def _lead(self, line: JoinLine, run_state: RunState, is_same_line: bool = False) -> Ending:
        """Continues the run of ``run_state`` from this host's checkpoint, as its first host."""
        before: RunConfig = load_config(self._path, self._overrides).config
        batch_size = before.training.batch_size // run_state.spec.founders * self._workers  # the same per worker
        kept = [each for each in self._overrides if not each.startswith("training.batch_size=")]
        overrides = resuming([*kept, f"training.batch_size={batch_size}"])
        command, config = [*WORKER, str(self._path), *overrides], load_config(self._path, overrides).config
        options = ElasticOptions(least=run_state.spec.least, hub=line.text() if is_same_line else None, name=self._name)
        failed_attempt, stop = run_state if is_same_line else None, StopRequest().listen()
        try:
            return lead(line, command, self._folder.path, config, self._processes, options, self._restarts, stop, failed_attempt)
        finally:
            self._stop.listen()


def _may_be_superseded(ending: Ending, run_state: RunState) -> bool:
    """Whether this host's workers have ended in a way that suggests that another host is restarting the run."""
    return ending.code != FAILED and (DESERTED in ending.reason or any(each.kind == "halt" for each in run_state.notices))


def _standby_lines(run_state: RunState) -> list[str]:
    """Returns the join lines of the standby hosts that still have a living worker, in the order in which they registered."""
    places = rules.places(run_state.spec, run_state.notices)
    alive = {place for worker, place in enumerate(places) if worker not in run_state.ended}
    return [each.text for each in run_state.notices if each.kind == "heir" and each.place in alive]


def _has_begun(line: JoinLine, stop: StopRequest) -> bool:
    """Waits until the successor has started its run at ``line``. Returns False after a timeout or a stop request."""
    deadline = time.monotonic() + TAKEOVER_SECONDS
    with open_store(line) as store:
        while time.monotonic() < deadline and not stop:
            try:
                if store.get("run", wait=2.0) is not None:
                    return True
            except StoreError:
                time.sleep(2.0)
    return False


def _address_towards(host: str) -> str:
    """Returns this host's address on the route to another one, as ``--listen`` takes it. Nothing is sent."""
    if (route := route_to(host)) is None:
        raise UserError(f"it has no route to {host}")
    return join_host(route.source, None)
