"""``disttrain emulate``: checks everything before anything is created, then runs the workers inside an emulated network.

At the end it reports measured times and bytes, and the time that the bandwidth predicts. ``emulation.json`` keeps the report.

A YAML file can list events that happen to the network and the workers during the run:

    - {at: 5s, bandwidth: 10mbit}                # all links; with `worker: 1`, only worker 1's
    - {at: 20s, bandwidth: 100mbit/10mbit, worker: 1}
    - {at: 30s, cut: 1}                          # cuts worker 1's link
    - {at: 35s, restore: 1}
    - {at: 50s, freeze: 0}                       # stops worker 0's process by SIGSTOP
    - {at: 52s, thaw: 0}
    - {at: 60s, kill: 1}                         # SIGKILL: a failure; --max-restarts decides what follows
    - {at: 70s, restart: 1}                      # kills it, and restarts all from the newest complete checkpoint

Times count from the moment at which training begins. A worker's link is that of its host.
"""

import json
import math
import os
import signal
import statistics
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial
from itertools import pairwise
from pathlib import Path
from typing import Annotated, Any

from pydantic import Field, ValidationInfo, field_validator

from disttrain.cli.emulation.gpu_memory import GpuMemory
from disttrain.cli.emulation.hosts import ImitatedHosts
from disttrain.cli.emulation.network import INTERFACE, Network, NetworkError, ShapedLink, describe, parse_link, parse_links
from disttrain.cli.planning.command import option
from disttrain.config import RunConfig
from disttrain.config.load import read_file
from disttrain.core.component import Config
from disttrain.core.errors import UserError
from disttrain.core.formatting import counted, readable_bytes
from disttrain.core.log import logger, write_line
from disttrain.core.quantities import PAYLOAD_SHARE, Duration, format_duration, parse_duration
from disttrain.core.settings.errors import ConfigError
from disttrain.core.settings.validation import validate
from disttrain.driver.counters import InterfaceCounter
from disttrain.launch.supervision import Ending, Processes, all_or_none, start_until_final, supervise
from disttrain.recording.run_folder import RunFolder, read_metrics, write_atomically
from disttrain.worlds.process.shutdown import FAILED, USERS_MISTAKE, StopRequest
from disttrain.worlds.process.start import available_cores

ACTIONS = ("bandwidth", "cut", "restore", "freeze", "thaw", "kill", "restart")
SIGNALS = {"freeze": signal.SIGSTOP, "thaw": signal.SIGCONT, "kill": signal.SIGKILL, "restart": signal.SIGKILL}

Worker = Annotated[int, Field(ge=0)]


class Event(Config):
    """One event, which happens to the worker that its action names. A change of bandwidth happens to ``worker``, or to all.

    It is validated with the run's ``hosts`` as context.
    """

    at: Duration
    """The time since training began."""
    worker: Worker | None = None
    bandwidth: str | None = None
    """The new bandwidth, as ``--bandwidth`` takes it."""
    cut: Worker | None = None
    restore: Worker | None = None
    freeze: Worker | None = None
    thaw: Worker | None = None
    kill: Worker | None = None
    restart: Worker | None = None

    @property
    def action(self) -> str:
        return next(name for name in ACTIONS if getattr(self, name) is not None)

    def record(self, seconds: float) -> dict[str, Any]:
        return {"at": self.at, "seconds": round(seconds, 3)} | self.model_dump(exclude_none=True, exclude={"at"})

    def __str__(self) -> str:
        what = f"{self.action} worker {getattr(self, self.action)}"
        if self.bandwidth is not None:
            what = f"bandwidth {self.bandwidth}" + ("" if self.worker is None else f" for worker {self.worker}")
        return f"{format_duration(self.at)}: {what}"

    @field_validator("worker", *ACTIONS[1:])
    @classmethod
    def _names_a_worker(cls, value: int | None, info: ValidationInfo) -> int | None:
        if value is not None and value >= _hosts(info).workers:
            raise ValueError(f"must be one of the workers 0 to {_hosts(info).workers - 1}")
        return value

    @field_validator("bandwidth")
    @classmethod
    def _is_a_bandwidth(cls, value: str | None, info: ValidationInfo) -> str | None:
        if value is not None:
            _ = parse_links(value, _hosts(info).count) if info.data.get("worker") is None else parse_link(value)
        return value

    def check_settings(self) -> None:
        given = [name for name in ACTIONS if getattr(self, name) is not None]
        if len(given) != 1:
            raise ValueError(f"must have one of {', '.join(ACTIONS)} (got {' and '.join(given) or 'none'})")
        if self.worker is not None and self.bandwidth is None:
            raise ValueError(f"worker goes with bandwidth only; {given[0]} names its worker itself")


def _hosts(info: ValidationInfo) -> ImitatedHosts:
    return (info.context or {})["hosts"]


class _Script(Config):
    events: tuple[Event, ...]


def load_events(path: str, hosts: ImitatedHosts) -> tuple[Event, ...]:
    """Returns the events of a YAML file, sorted by time. Raises a ConfigError that lists all mistakes at once."""
    settings = read_file(path, "events")
    if not isinstance(settings.tree.get("events"), list) and not settings.problems:
        raise ConfigError([f"{path}: must be a list of events, such as: - {{at: 5s, cut: 1}}"])
    script = validate(settings, _Script, {"hosts": hosts})
    return tuple(sorted(script.events, key=lambda event: event.at))


class EventSchedule:
    """Executes a run's events when they are due, and logs them in ``events.jsonl`` in the run ``folder``.

    The launcher calls ``advance`` from its polling loop. The clock starts when ``has_begun`` is true for the first time.
    """

    def __init__(
        self, events: Sequence[Event], network: Network, hosts: ImitatedHosts, folder: Path, has_begun: Callable[[], bool]
    ) -> None:
        self._hosts = hosts
        self.pending, self.happened = list(events), 0
        self._network, self._log, self._has_begun, self._started = network, folder / "events.jsonl", has_begun, math.inf

    def advance(self, workers: Processes) -> Ending | None:
        """Executes all events that are due; returns an ending if the workers are to be started again."""
        if self._started == math.inf and self._has_begun():
            self._started = time.monotonic()
        while self.pending and (seconds := time.monotonic() - self._started) >= self.pending[0].at:
            event = self.pending.pop(0)
            self._execute(event, workers)
            self.happened += 1
            write_line(f"event     {event}")
            with self._log.open("a") as file:
                file.write(json.dumps(event.record(seconds)) + "\n")
            if event.restart is not None:
                return Ending(FAILED, f"worker {event.restart} was killed by --events, to be restarted", final=False, wanted=True)
        return None

    def _execute(self, event: Event, workers: Processes) -> None:
        if event.cut is not None:
            self._network.cut(self._hosts.host_of(event.cut))
        elif event.restore is not None:
            self._network.restore(self._hosts.host_of(event.restore))
        elif event.bandwidth is None:
            workers.signal(getattr(event, event.action), SIGNALS[event.action])
        elif event.worker is not None:
            self._network.shape(self._hosts.host_of(event.worker), parse_link(event.bandwidth))
        else:
            for host, link in enumerate(parse_links(event.bandwidth, self._hosts.count)):
                self._network.shape(host, link)


MOST_WORKERS = 1000


def check_options(hosts: ImitatedHosts, bandwidth: str, events: str | None) -> tuple[tuple[ShapedLink, ...], tuple[Event, ...]]:
    if hosts.workers > MOST_WORKERS:
        raise UserError(f"--workers {hosts.workers}: a bridge has ports for {MOST_WORKERS}; `disttrain simulate` takes more")
    if hosts.workers % hosts.count:
        raise UserError(f"--hosts {hosts.count} does not divide --workers {hosts.workers}, which counts those of all hosts "
                        f"together: for two on each host, write --workers {2 * hosts.count}")  # fmt: skip
    links = option("--bandwidth", bandwidth, lambda text: parse_links(text, hosts.count))
    return links, () if events is None else load_events(events, hosts)


def settings(step_time: str | None, speeds: Sequence[float] = ()) -> list[str]:
    """The overrides that every emulated run needs. ``--step-time 50`` is refused, because it hardly means 50 seconds."""
    seconds = None if step_time is None else option("--step-time", step_time, parse_duration)
    given = {"interface": INTERFACE, "emulated_step_time": seconds, "emulated_speeds": [each / max(speeds) for each in speeds]}
    return [f"launch.{key}={value}" for key, value in given.items() if value not in (None, [])]


def check_config(config: RunConfig) -> None:
    wandb = config.recording.wandb
    if wandb is not None and wandb.mode == "online":
        raise UserError("recording.wandb.mode=online: emulated workers have no way to the internet; use offline")


@dataclass(frozen=True)
class Emulation:
    """One emulated run: creates the network, supervises the workers in it, and writes the report."""

    command: Sequence[str]
    """The arguments of ``python``: those of a config's workers, or a user's own script with its arguments."""
    folder: RunFolder
    hosts: ImitatedHosts
    links: tuple[ShapedLink, ...]
    events: tuple[Event, ...]
    max_restarts: int
    compute: str = "real"

    def run(self, stop: StopRequest) -> int:
        """Runs the emulation to its end, inside :func:`isolated`; returns the exit code."""
        network, num_workers, links = Network(self.links), self.hosts.workers, describe(self.links)
        of_hosts = "" if self.hosts.size == 1 else f" of {counted(self.hosts.count, 'host')}"
        write_line(f"network   {num_workers} workers{of_hosts} on a bridge, links {links}; bandwidth is emulated, latency is not")
        if self.hosts.share_gpus and self.command[0].endswith(".py"):  # a config's run says it once it has chosen its device
            write_line(f"gpus      {self.hosts.line_on_sharing()}")
        if os.getloadavg()[0] > available_cores():
            logger.warning("this machine is busy already, so steps may take longer than they should")
        after_step = max((record["step"] for record in _records(self.folder)), default=0)
        began = time.monotonic()
        memory = GpuMemory(self.hosts.gpus)
        results = self._train(network, stop) | {"gpu_bytes": memory.stop()}
        if results["exit_code"] != USERS_MISTAKE:
            results |= {"workers": num_workers, "compute": self.compute, "wall_seconds": time.monotonic() - began}
            results |= {"nominal": links, "nominal_bits_per_second": min(link.slowest for link in self.links)}
            report(self.folder, results, after_step)
            if self.command[0].endswith(".py") and num_workers > 1:
                write_line(f"other workers    have their output in {self.folder.path / 'logs'}")
        return int(results["exit_code"])

    def _train(self, network: Network, stop: StopRequest) -> dict[str, Any]:
        folder, last = self.folder.path, 0
        timeline = EventSchedule(self.events, network, self.hosts, folder, self._start_detector(network))
        ports = [InterfaceCounter(f"w{host}") for host in range(len(self.links))]
        # Otherwise each host's threads would spin on all cores, and hide the link's time.
        os.environ.setdefault("OMP_NUM_THREADS", str(max(1, available_cores() // self.hosts.workers)))

        def start(restarts: int) -> Ending:
            nonlocal last
            last = restarts
            workers = network.start(self.command, folder, self.hosts, restarts)
            finished = partial(all_or_none, workers, folder)
            return supervise(workers, stop, folder, lambda codes: finished(codes) or timeline.advance(workers))

        try:
            code = start_until_final(start, folder, self.max_restarts)
        except NetworkError as error:  # from an event
            logger.error(error)
            code = FAILED
        for event in timeline.pending:
            logger.warning(f"the run ended before this could happen: {event}")
        sent = [port.counts()["interface_received_bytes"] for port in ports]  # a bridge's port receives what a host sends
        return {"exit_code": code, "events": timeline.happened, "restarts": last, "sent_bytes": sent}

    def _start_detector(self, network: Network) -> Callable[[], bool]:
        """Returns a function that tests whether training has begun, that is, whether worker 0 has written ``config.yaml``.

        A user's own script may write nothing. Its training counts as begun once a worker connects to the others.
        """
        if self.command[0].endswith(".py"):
            return network.workers_connect
        config = self.folder.config
        before = config.exists() and config.stat().st_mtime_ns
        return lambda: config.exists() and config.stat().st_mtime_ns != before


def report(folder: RunFolder, results: dict[str, Any], after_step: int) -> None:
    """Writes and prints the report of a run that has ended, successfully or not.

    ``results`` has the launcher's own measurements, which the workers' records lack. Only steps later than ``after_step`` count:
    earlier ones were made by another start, perhaps over other links.
    """
    records = [record for record in _records(folder) if record["step"] > after_step]
    results = results | steps(records, PAYLOAD_SHARE * results["nominal_bits_per_second"])
    write_atomically(folder.path / "emulation.json", json.dumps(results, indent=2) + "\n")
    for line in lines(results):
        write_line(line)


def steps(records: list[dict[str, Any]], bits_per_second: float) -> dict[str, Any]:
    """Times and bytes of a step, from the records of ``metrics.jsonl``; empty if there are fewer than two.

    Times are medians over the intervals between records, so the first step, validations and checkpoints do not count. Bytes are
    means. ``compute_seconds`` is a step without its exposed communication, ``predicted_communication_seconds`` is bytes divided
    by the slowest link's bandwidth. A step without overlap takes the sum of both, a step with full overlap the larger of the two.
    """
    if len(records) < 2:
        return {}
    first, last = records[0], records[-1]
    seconds = [_rate("seconds", a, b) for a, b in pairwise(records)]
    wire_bytes = _rate("wire_bytes", first, last)
    keys = ("wire_bytes", "interface_sent_bytes", "interface_received_bytes")
    results = {
        "steps": last["step"],
        "median_step_seconds": statistics.median(seconds),
        "wire_bytes_per_step": wire_bytes,
        "predicted_communication_seconds": wire_bytes * 8 / bits_per_second,
    } | {key: last[key] for key in keys if key in last}
    if last["exposed_seconds"] is None:  # exposed communication is not measured on a GPU
        return results
    exposed = [_rate("exposed_seconds", a, b) for a, b in pairwise(records)]
    return results | {
        "compute_seconds": statistics.median(s - e for s, e in zip(seconds, exposed, strict=True)),
        "exposed_seconds": statistics.median(exposed),
    }


def lines(results: dict[str, Any]) -> list[str]:
    """Returns the lines of the report for the console."""
    text = [f"emulated         {results['workers']} workers, links {results['nominal']}; compute is {results['compute']}"]
    if "interface_sent_bytes" not in results:  # a user's own script
        sent, rate = max(results["sent_bytes"]), PAYLOAD_SHARE * results["nominal_bits_per_second"]
        text.append(f"links            carried {readable_bytes(sent)} from the host that sent most: "
                    f"{sent * 8 / rate:.1f} s over the slowest link, of {results['wall_seconds']:.1f} s")  # fmt: skip
    if results.get("gpu_bytes"):
        text.append(f"gpu memory       {readable_bytes(results['gpu_bytes'] / results['workers'])} for each worker at the peak, "
                    "on average. That includes CUDA's context, nccl's buffers and torch's cache")  # fmt: skip
    if results["restarts"]:
        text.append(f"restarts         {results['restarts']}; {results['wall_seconds']:.1f} s from the first start to the end. "
                    "Seconds and bytes of steps that were made again are not counted below")  # fmt: skip
    if "steps" not in results:
        return text
    text.append(f"step             {_milliseconds(results['median_step_seconds'])} by the median")
    if "exposed_seconds" in results:
        compute, exposed = _milliseconds(results["compute_seconds"]), _milliseconds(results["exposed_seconds"])
        text[-1] += f": compute {compute}, waiting {exposed}"
    sent, predicted = readable_bytes(results["wire_bytes_per_step"]), results["predicted_communication_seconds"]
    text.append(f"bytes            {sent} sent per step and worker: {_milliseconds(predicted)} over the slowest link")
    if "interface_sent_bytes" in results and results["wire_bytes"]:
        ratio = results["interface_sent_bytes"] / results["wire_bytes"]
        text.append(f"interface        sent {readable_bytes(results['interface_sent_bytes'])}, "
                    f"{ratio:.3f} of what wire_bytes says ({readable_bytes(results['wire_bytes'])})")  # fmt: skip
    return text


def _records(folder: RunFolder) -> list[dict[str, Any]]:
    return list(read_metrics(folder.metrics)) if folder.metrics.exists() else []


def _rate(key: str, before: dict[str, Any], after: dict[str, Any]) -> float:
    """The increase of a count per step, from one record to the next."""
    return float(after[key] - before[key]) / int(after["step"] - before["step"])


def _milliseconds(seconds: float) -> str:
    return f"{seconds * 1e3:.1f} ms"
