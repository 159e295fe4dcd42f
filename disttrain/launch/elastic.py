"""``disttrain train --elastic``: begins a run whose workers come and go. `joining.py` is the other hosts' side.

The launcher writes the run's spec, and starts its first workers. Unless the run has a hub or bucket elsewhere, it also serves
the hub, for as long as anybody trains.
"""

from __future__ import annotations

import sys
from collections.abc import Sequence
from contextlib import closing, nullcontext, suppress
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple

from disttrain.config import RunConfig, dump
from disttrain.elastic.names import claims
from disttrain.elastic.protocol import rules
from disttrain.elastic.protocol.connection import Cancelled, Patience, as_user_errors
from disttrain.elastic.protocol.messages import RunSpec, RunTerms
from disttrain.elastic.protocol.run_state import RunState, new_spec
from disttrain.elastic.store.places import is_loopback
from disttrain.errors import UserError
from disttrain.launch.relay import say
from disttrain.launch.supervision import Ending, forget_reports, say_ending, supervise
from disttrain.process.shutdown import DONE, FAILED, STOPPED, StopRequest

if TYPE_CHECKING:
    from disttrain.elastic.store.joining import JoinLine

SILENCES_TO_LINGER = 3
USED = (
    "--hub: the run of this line has been begun already, and a line serves one run. If it still trains, take part by "
    "`disttrain join`. Otherwise give --hub a new line from `disttrain new-run`, or the hub's address"
)


class ElasticOptions(NamedTuple):
    """The options of an elastic run: its ``hub``, or else where to ``listen``; the ``least`` workers that it needs; and whether
    it ``stops`` if its first host is lost. ``name`` is this host's."""

    listen: str = "127.0.0.1"
    least: int = 1
    stops: bool = False
    hub: str | None = None
    name: str | None = None


def open_run_state(line: JoinLine, timeout_seconds: float, spec: RunSpec | None = None, only_reads: bool = False) -> RunState:
    """Opens a launcher's view of a run. It leaves it to the workers to speak of outages."""
    from disttrain.elastic.store.joining import open_store

    run_state = RunState.open(open_store(line), Patience.from_timeout(timeout_seconds), spec, only_reads=only_reads)
    run_state.connection.speaks = False
    return run_state


def train(command: Sequence[str], folder: Path, config: RunConfig, workers: int, options: ElasticOptions, restarts: int) -> int:
    """Runs the first host's part to its end; returns the exit code. ``command`` is what follows ``python`` for a worker."""
    from disttrain.launch.failover import own_hub

    stop = StopRequest().listen()
    with own_hub(options.listen, folder) if options.hub is None else nullcontext(_line_at(options.hub, options.least)) as line:
        return say_ending(lead(line, command, folder, config, workers, options, restarts, stop), folder)


def _line_at(hub: str, least: int) -> JoinLine:
    """Returns a new line at the place that ``--hub`` names, or the line that it names."""
    from disttrain.elastic.store.joining import JoinLine, new_line, open_store
    from disttrain.elastic.store.lines import is_join_line
    from disttrain.elastic.store.secret import look_up

    hub = look_up(hub)  # only once, for the file may be a pipe
    if not is_join_line(hub):
        return new_line(hub)
    line = JoinLine.parse(hub)
    if line.is_private:
        raise UserError(
            "`disttrain train` cannot begin a private run: use `disttrain federated --hub`, or scripts with join=LINE"
        )
    with as_user_errors(), open_store(line) as store:
        if store.get("run") is not None:
            raise UserError(USED)
        if (terms := store.get("terms")) and least not in (1, named := RunTerms.decode(terms).least):
            raise UserError(f"the line was made with --min-workers {named}, and this command has {least}: leave it out here")
    return line


def lead(
    line: JoinLine,
    command: Sequence[str],
    folder: Path,
    config: RunConfig,
    workers: int,
    options: ElasticOptions,
    restarts: int,
    stop: StopRequest,
) -> Ending:
    """Begins the run of ``line`` with workers of this host. Without ``options.hub``, this process serves its hub."""
    from disttrain.launch.crew import Crew

    serves = options.hub is None
    claim = next(claims(options.name))
    processes, workers = workers * config.is_sharded, config.workers_of(workers)
    spec = new_spec(
        workers,
        config=dump(config.in_new_folder(config.run.name)),
        least=options.least,
        stops=options.stops,
        serves_hub=serves,
        names=claim.of_workers(workers),
        claim=claim.token,
    )
    forget_reports(folder)
    with closing(open_run_state(line, config.launch.timeout, spec)) as run_state:
        run_state.closing.callback(claim.release)
        if run_state.spec.place != spec.place:  # another host was quicker
            raise UserError(USED)
        run_state.answers_for = set(range(workers))
        print(f"run folder {folder}", flush=True)
        print(f"disttrain: workers can join by:  disttrain join {line.text()}", file=sys.stderr, flush=True)
        if serves and is_loopback(line.host):
            print(
                "disttrain: only this host can join; for others, use --hub, or --listen with this host's address", file=sys.stderr
            )
        crew = Crew(command, folder, run_state, line, range(workers), restarts, processes=processes)

        def watch(codes: dict[int, int]) -> Ending | None:
            failed = any(codes.values()) and not run_state.is_over
            return crew.end() if failed and run_state.newest.number == 0 else crew.watch(codes)

        ending = supervise(crew.processes, stop, folder, watch)
        crew.report_the_rest()
        if serves:
            _serve_the_others(run_state, stop, ending, folder)
        if ending.code == FAILED and any(notice.kind == "done" for notice in run_state.notices) and not stop:
            return Ending(DONE, "the run has ended on other hosts, and its results are there")
        if ending == Ending(STOPPED) and rules.stopper(run_state.notices) is not None:
            return Ending(STOPPED, "the run was stopped from elsewhere, and saved")
        return ending


def _serve_the_others(run_state: RunState, stop: StopRequest, ending: Ending, folder: Path) -> None:
    """Keeps the hub until the workers of other hosts have ended. They may lag behind, or go on without this host's."""
    goes_on = ending.code == FAILED and bool(run_state.present) and not stop
    if goes_on:
        say("this host has no worker left, and serves the hub for the others", folder)
    with suppress(Cancelled):
        run_state.wait_while_anybody_lives(lambda: not run_state.present or (goes_on and stop), SILENCES_TO_LINGER)
        if run_state.present and stop:
            run_state.post_briefly("halt", 0)
            run_state.connection.wait_for(lambda: not run_state.present, run_state.connection.patience.beat)
