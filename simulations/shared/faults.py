"""A seeded schedule of faults, the emulated hosts that go through it, and the count of what it costs them. Needs root.

`benchmarks/elastic_drill.py` describes the events and the figures. A subclass of :class:`Drill` says what the hosts run.
"""

import argparse
import json
import os
import random
import signal
import subprocess
import sys
import tempfile
import time
from abc import ABC, abstractmethod
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from itertools import pairwise
from pathlib import Path
from statistics import median
from typing import NamedTuple, NoReturn

import psutil

from disttrain.cli.emulation.network import Network, check_machine, isolated, parse_link
from disttrain.worlds.process.shutdown import StopRequest
from simulations.benchmarks.elastic_diary import STEP_SECONDS, VARIABLE, anchors_by_step, read_diaries

HOSTS, FEWEST = 5, 3
KINDS = ("join", "kill", "cut", "sleep", "hub")
ABSENCES = (2, 10, 30, 60)
"""The seconds for which a host may be cut off or asleep."""
HUB_SECONDS = 2
LONGEST_WAIT_SECONDS = 600


class Event(NamedTuple):
    kind: str
    place: int
    seconds: int = 0

    def __str__(self) -> str:
        return self.kind + f" at place {self.place}" * (self.kind != "hub") + f" for {self.seconds} s" * bool(self.seconds)


def schedule(seed: int, num_events: int, every: float, kinds: Sequence[str] = KINDS) -> Iterator[Event]:
    """Yields the events. They depend on no clock, so every system meets the same ones."""
    draw = random.Random(seed)
    back_at = dict.fromkeys(range(HOSTS), 0.0)
    now = 0.0
    for _ in range(num_events):
        free = sorted(set(range(HOSTS)) - back_at.keys())
        here = sorted(place for place in back_at if back_at[place] <= now)
        can = {"join": bool(free), "kill": len(here) > FEWEST, "cut": len(here) > 1, "sleep": len(here) > 1, "hub": True}
        if not (possible := [kind for kind in kinds if can[kind]]):
            raise ValueError(f"none of {', '.join(kinds)} can happen after {now:g} s: allow more kinds, or fewer events")
        kind = draw.choice(possible)
        place = draw.choice(free if kind == "join" else here)
        seconds = draw.choice(ABSENCES) if kind in ("cut", "sleep") else HUB_SECONDS * (kind == "hub")
        yield Event(kind, place, seconds)
        if kind == "kill":
            del back_at[place]
        elif kind == "hub":
            now += seconds
        else:
            back_at[place] = now + seconds
        now += every


def possible_steps(times: Sequence[float], ended_at: float, sleeps: Sequence[tuple[float, float]]) -> float:
    """Returns the steps for which a host had time, given the ``times`` at which its steps ended. It cannot have made more."""
    if not times:
        return 0.0
    first, last = times[0], max(times[-1], ended_at)
    overlaps = [min(end, last) - max(start, first) for start, end in sleeps]
    asleep = sum(max(0.0, each - STEP_SECONDS) for each in overlaps)  # a stretched step runs out while its process is frozen
    return 1 + (last - first - asleep) / STEP_SECONDS


class Host:
    """One host's command, and the times at which it could not train."""

    def __init__(self, command: Sequence[str], folder: Path) -> None:
        self.folder, self.output = folder, folder.with_suffix(".txt")
        self.started_at = self.ended_at = time.time()
        self.away_until: float | None = None
        self.sleeps: list[tuple[float, float]] = []
        self._asleep_since: float | None = None
        environment = os.environ | {VARIABLE: str(folder.parent)}
        with self.output.open("wb") as output:
            self.process = subprocess.Popen(command, env=environment, stdout=output, stderr=output, stdin=subprocess.DEVNULL)

    def kill(self) -> None:
        self._signal(signal.SIGKILL)
        self.ended_at = time.time()

    def sleep(self) -> None:
        self._signal(signal.SIGSTOP)
        self._asleep_since = time.time()

    def wake(self) -> None:
        if self._asleep_since is not None:
            self.sleeps.append((self._asleep_since, time.time()))
            self._signal(signal.SIGCONT)
        self._asleep_since = self.away_until = None

    def _signal(self, number: int) -> None:
        if self.process.poll() is not None:
            return
        parent = psutil.Process(self.process.pid)
        for process in (parent, *parent.children(recursive=True)):
            with suppress(psutil.NoSuchProcess):
                process.send_signal(number)


class Drill(ABC):
    """Takes a system through the schedule. Its workers keep diaries, as `benchmarks/elastic_diary.py` describes."""

    def __init__(self, options: argparse.Namespace, folder: Path) -> None:
        self.options, self.folder = options, folder
        self.events = list(schedule(options.seed, options.events, options.every, options.kinds))
        self.network = Network([parse_link(options.bandwidth)] * HOSTS)
        self.hosts: dict[int, Host] = {}
        self.all_hosts: list[Host] = []
        self.failures: list[str] = []

    @abstractmethod
    def begin(self) -> None:
        """Starts the place where hosts meet, and the host at place 0."""

    @abstractmethod
    def command(self, place: int, folder: Path) -> list[str]:
        """Returns the command of a new host."""

    @abstractmethod
    def worker_of(self, host: Host) -> int | None:
        """Returns the number of a host's diary, once it has one."""

    @abstractmethod
    def all_train(self) -> bool:
        """Returns whether all living hosts took part in the last round."""

    @abstractmethod
    def interrupt_the_hub(self, seconds: float) -> None:
        """Returns after that time."""

    @abstractmethod
    def finish(self) -> None:
        """Asks the hosts to end the run."""

    @abstractmethod
    def counted_steps(self) -> Counter[int]:
        """Returns each worker's steps that have reached the model."""

    def run(self) -> None:
        self.begin()
        for place in range(1, HOSTS):
            self.start(place)
        self.wait_until(self.all_train)
        for event in self.events:
            print(time.strftime("%T"), event, flush=True)
            self._cause(event)
            self.pass_time(self.options.every)
        try:
            self._end()
        except RuntimeError as error:
            self.failures.append(str(error))
        self.failures += [str(host.output) for host in self.hosts.values() if host.process.poll() != 0]

    def start(self, place: int) -> None:
        folder = self.folder / f"host{len(self.all_hosts)}"
        self.hosts[place] = Host(self.network.inside(place, self.command(place, folder)), folder)
        self.all_hosts.append(self.hosts[place])

    def _cause(self, event: Event) -> None:
        if event.kind == "join":
            self.start(event.place)
        elif event.kind == "kill":
            host = self.hosts.pop(event.place)
            if host.process.poll() is not None:
                self.failures.append(str(host.output))
            host.kill()
        elif event.kind == "hub":
            self.interrupt_the_hub(event.seconds)
        else:
            self.network.cut(event.place)
            if event.kind == "sleep":
                self.hosts[event.place].sleep()
            self.hosts[event.place].away_until = time.monotonic() + event.seconds

    def _end(self) -> None:
        hosts = self.hosts.values()
        while any(host.away_until is not None for host in hosts):
            self.pass_time(1)
        for host in hosts:
            host.ended_at = time.time()
        self.wait_until(self.all_train)
        self.finish()
        self.wait_until(lambda: all(host.process.poll() is not None for host in hosts))

    def pass_time(self, seconds: float) -> None:
        """Sleeps, and brings back the hosts whose absence is over."""
        now = time.monotonic()
        end = now + seconds
        while now < end:
            time.sleep(0.1)
            now = time.monotonic()
            for place, host in self.hosts.items():
                if host.away_until is not None and now >= host.away_until:
                    self.network.restore(place)
                    host.wake()

    def wait_until(self, condition: Callable[[], bool]) -> None:
        for _ in range(LONGEST_WAIT_SECONDS // 2):
            if condition():
                return
            if any(host.process.poll() for host in self.hosts.values()):
                break
            self.pass_time(2)
        raise RuntimeError(f"a host has failed, or the run does not get on; the hosts' output is in {self.folder}")

    def report(self) -> dict[str, object]:
        diaries, by_worker = read_diaries(self.folder), self.counted_steps()
        workers = {host: self.worker_of(host) for host in self.all_hosts}
        times = {host: [each["trained"] for each in diaries.get(workers[host], []) if "trained" in each] for host in workers}
        made = {host: len(times[host]) for host in workers}
        counted = {host: min(by_worker[workers[host]], made[host]) for host in workers}
        possible = {host: possible_steps(times[host], host.ended_at, host.sleeps) for host in workers}
        twice = [f"{host.folder.name} has counted steps twice" for host in workers if by_worker[workers[host]] > made[host]]
        intervals = [later - sooner for each in times.values() for sooner, later in pairwise(each)]
        starts = [times[host][0] - host.started_at for host in workers if times[host]]
        return {
            "events": Counter(event.kind for event in self.events),
            "steps counted, made, possible": {
                host.folder.name: f"{counted[host]}, {made[host]}, {possible[host]:.0f}" for host in workers
            },
            "median seconds before a host's first step": round(median(starts), 1),
            "median seconds between steps": round(median(intervals), 4),
            "steps that reached the model": sum(counted.values()),
            "share of the steps that were made": round(sum(counted.values()) / sum(made.values()), 3),
            "share of the steps for which there was time": round(sum(counted.values()) / sum(possible.values()), 3),
            "steps with different anchors": sum(len(each) > 1 for each in anchors_by_step(self.folder).values()),
            "failures": self.failures + twice,
        }


def _kinds(text: str) -> list[str]:
    if unknown := set(text.split(",")) - set(KINDS):
        raise argparse.ArgumentTypeError(f"{', '.join(sorted(unknown))} is none of {', '.join(KINDS)}")
    return text.split(",")


def drill_parser(description: str | None) -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(description=description, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--events", type=int, default=40)
    parser.add_argument("--every", type=float, default=30, help="the seconds between two events")
    parser.add_argument("--bandwidth", default="20mbit")
    parser.add_argument("--seed", type=int, default=0)
    parser.add_argument("--kinds", type=_kinds, default=KINDS)
    return parser


def run_drill(system: type[Drill], options: argparse.Namespace) -> NoReturn:
    """Runs a drill in a network that reaches nothing else, and prints its report."""
    check_machine()

    def work(stop: StopRequest) -> int:
        for number in (signal.SIGINT, signal.SIGTERM):
            signal.signal(number, signal.default_int_handler)
        drill = system(options, Path(tempfile.mkdtemp(prefix="elastic-")))
        print(f"the hosts' output is in {drill.folder}", flush=True)
        drill.run()
        report = drill.report()
        print(json.dumps(report, indent=1), flush=True)
        return int(bool(report["failures"] or report["steps with different anchors"]))

    sys.exit(isolated(work))
