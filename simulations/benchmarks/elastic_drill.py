"""What faults cost an elastic run: five emulated hosts and a hub, which fail and come back at random while they train.

    sudo python -m simulations.benchmarks.elastic_drill [--events 40] [--every 30] [--bandwidth 20mbit] [--seed 0]
        [--kinds join,kill,cut,sleep,hub] [strategy.period=16 ...]

A small classifier under ``thin_link``, whose steps are stretched to a quarter of a second. Every host runs the command that a
user would: the first ``disttrain train --elastic``, the others ``disttrain join``. Latency is not emulated. The events:

- join, kill: a new host comes, or one dies with all its processes. There are three to five.
- cut, sleep: a host loses its link, or is also frozen, for 2 to 60 seconds.
- hub: the hub is away for 2 seconds.

Prints two shares of the steps in the log's records: of the steps that were made, and of those for which the hosts had time. A
host has time from its first step to its last, unless it is cut off or asleep. Waiting for others counts against the second.
"""

import argparse
import json
import os
import random
import re
import signal
import subprocess
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Callable
from contextlib import closing
from itertools import pairwise
from pathlib import Path
from statistics import median

import psutil

from disttrain.elastic.protocol.run_state import RunState
from disttrain.elastic.store.joining import JoinLine, OwnHub, open_store
from disttrain.emulation.network import BRIDGE, Network, check_machine, isolated, parse_link
from disttrain.process.shutdown import StopRequest
from simulations.benchmarks.elastic_diary import CONFIG, VARIABLE, anchors_by_step, read_diaries

HOSTS, FEWEST = 5, 3
DISTTRAIN = [sys.executable, "-m", "disttrain"]
ABSENCES = (2, 10, 30, 60)
"""The seconds for which a host may be cut off or asleep."""
LONGEST_WAIT_SECONDS = 600


class Host:
    """One host's launcher, and the worker that it has started."""

    def __init__(self, network: Network, place: int, folder: Path, command: list[str]) -> None:
        self.folder, self.output = folder, folder.with_suffix(".txt")
        self.away_until: float | None = None
        self.absences: list[tuple[float, float]] = []
        environment = os.environ | {VARIABLE: str(folder.parent)}
        with self.output.open("wb") as output:
            inside = network.inside(place, [*DISTTRAIN, *command, f"run.directory={folder}"])
            self.launcher = subprocess.Popen(inside, env=environment, stdout=output, stderr=output, stdin=subprocess.DEVNULL)

    @property
    def worker(self) -> int | None:
        """The number of its worker, once that has been started."""
        return next((int(re.sub(r"\D", "", path.stem)) for path in self.folder.glob("logs/*")), None)

    def signal(self, number: int) -> None:
        launcher = psutil.Process(self.launcher.pid)
        for process in (*launcher.children(), launcher):
            process.send_signal(number)


class Drill:
    def __init__(self, options: argparse.Namespace, folder: Path) -> None:
        self.options, self.folder, self.draw = options, folder, random.Random(options.seed)
        self.network = Network([parse_link(options.bandwidth)] * HOSTS)
        self.hub = OwnHub(BRIDGE, folder / "hub")
        self.hosts: dict[int, Host] = {}
        self.all_hosts: list[Host] = []
        self.events: Counter[str] = Counter()
        self.line = ""

    def run(self) -> None:
        self.begin()
        for _ in range(self.options.events):
            self.event()
            self.pass_time(self.options.every)
        self.wait_until(lambda: all(host.away_until is None for host in self.hosts.values()))
        self.wait_until(self.all_train)
        (self.folder / "enough").touch()
        self.wait_until(lambda: all(host.launcher.poll() is not None for host in self.hosts.values()))

    def begin(self) -> None:
        config = self.folder / "drill.yaml"
        config.write_text(CONFIG)
        self.start(0, ["train", str(config), "--elastic", "--hub", self.hub.address, *self.options.settings])
        self.wait_until(lambda: "disttrain join" in self.hosts[0].output.read_text())
        self.line = re.findall(r"disttrain join (\S+)", self.hosts[0].output.read_text())[0]
        for place in range(1, HOSTS):
            self.start(place, ["join", self.line, "--yes"])
        self.wait_until(self.all_train)

    def start(self, place: int, command: list[str]) -> None:
        self.hosts[place] = Host(self.network, place, self.folder / f"host{len(self.all_hosts)}", command)
        self.all_hosts.append(self.hosts[place])

    def all_train(self) -> bool:
        with closing(RunState.open(open_store(JoinLine.parse(self.line)))) as run_state:
            return {host.worker for host in self.hosts.values()} <= set(run_state.newest.contributors)

    def event(self) -> None:
        free = sorted(set(range(HOSTS)) - self.hosts.keys())
        here = sorted(place for place, host in self.hosts.items() if host.away_until is None)
        impossible = {"join": not free, "kill": len(here) <= FEWEST, "cut": len(here) < 2, "sleep": len(here) < 2}
        kind = self.draw.choice([each for each in self.options.kinds.split(",") if not impossible.get(each)])
        place = self.draw.choice(free if kind == "join" else here)
        self.events[kind] += 1
        print(time.strftime("%T"), kind, "" if kind == "hub" else f"at place {place}", flush=True)
        if kind == "join":
            self.start(place, ["join", self.line, "--yes"])
        elif kind == "kill":
            self.hosts.pop(place).signal(signal.SIGKILL)
        elif kind == "hub":
            self.hub.close()
            self.pass_time(2)
            self.hub = OwnHub(BRIDGE, self.folder / "hub")
        else:
            self.send_away(place, self.draw.choice(ABSENCES), is_asleep=kind == "sleep")

    def send_away(self, place: int, seconds: float, is_asleep: bool) -> None:
        host = self.hosts[place]
        self.network.cut(place)
        if is_asleep:
            host.signal(signal.SIGSTOP)
        host.away_until = time.time() + seconds
        host.absences.append((time.time(), host.away_until))

    def pass_time(self, seconds: float) -> None:
        """Sleeps, and brings back the hosts whose absence is over."""
        end = time.monotonic() + seconds
        while time.monotonic() < end:
            time.sleep(0.1)
            for place, host in self.hosts.items():
                if host.away_until is not None and time.time() > host.away_until:
                    self.network.restore(place)
                    host.signal(signal.SIGCONT)
                    host.away_until = None

    def wait_until(self, condition: Callable[[], bool]) -> None:
        for _ in range(LONGEST_WAIT_SECONDS // 2):
            if condition():
                return
            self.pass_time(2)
        raise RuntimeError(f"the run does not get on; the hosts' output is in {self.folder}")

    @property
    def failures(self) -> list[str]:
        """The output of the hosts that were to finish, and have not."""
        return [str(host.output) for host in self.hosts.values() if host.launcher.returncode]

    def report(self) -> dict[str, object]:
        with closing(RunState.open(open_store(JoinLine.parse(self.line)))) as run_state:
            records = [run_state.record(number + 1) for number in range(run_state.newest.number)]
        counted = sum(part.progress.steps for record in records for part in record.contributions)
        diaries = read_diaries(self.folder)
        times = {worker: [entry["trained"] for entry in diary if "trained" in entry] for worker, diary in diaries.items()}
        step_seconds = median(later - sooner for each in times.values() for sooner, later in pairwise(each))
        seconds_up = sum(_seconds_up(times[host.worker], host.absences) for host in self.all_hosts if times.get(host.worker))
        anchors = anchors_by_step(self.folder)
        return {
            "events": dict(self.events),
            "seconds of a step": round(step_seconds, 3),
            "rounds": len(records),
            "steps that reached the model": counted,
            "share of the steps that were made": round(counted / sum(map(len, times.values())), 3),
            "share of the steps for which there was time": round(counted * step_seconds / seconds_up, 3),
            "steps with different anchors": sum(len(each) > 1 for each in anchors.values()),
            "failures": self.failures,
        }


def _seconds_up(steps: list[float], absences: list[tuple[float, float]]) -> float:
    first, last = steps[0], steps[-1]
    return last - first - sum(max(0.0, min(end, last) - max(start, first)) for start, end in absences)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--events", type=int, default=40)
    parser.add_argument("--every", type=float, default=30, help="the seconds between two events")
    parser.add_argument("--bandwidth", default="20mbit")
    parser.add_argument("--seed", type=int, default=0)
    parser.add_argument("--kinds", default="join,kill,cut,sleep,hub")
    parser.add_argument("settings", nargs="*")
    options = parser.parse_args()
    check_machine()

    def work(stop: StopRequest) -> int:
        drill = Drill(options, Path(tempfile.mkdtemp(prefix="elastic-")))
        print(f"the hosts' output is in {drill.folder}", flush=True)
        drill.run()
        report = drill.report()
        print(json.dumps(report, indent=1), flush=True)
        return int(bool(report["failures"] or report["steps with different anchors"]))

    sys.exit(isolated(work))


if __name__ == "__main__":
    main()
