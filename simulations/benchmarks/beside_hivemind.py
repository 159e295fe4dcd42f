"""disttrain or hivemind through the same NAT and outages.

    sudo python -m simulations.benchmarks.beside_hivemind [--hivemind PYTHON] [--outages 2,30,60] [--pause 45]

``PYTHON`` is that of an environment with hivemind 1.1.12; without it, disttrain runs. Three sites train a small model with steps
of a quarter of a second, and exchange after 8. Two are behind NAT, and lose their links in turn. Links have 20 Mbit/s and 100 ms.
A fourth host has the hub, or hivemind's first peer. None of them can reach anything else.

Prints the share of the steps that reach the model, of those for which the sites had time while their links were up. For hivemind,
a step counts unless its site loads another's state before it has averaged again.
"""

import argparse
import json
import os
import sys
import tempfile
import time
from contextlib import closing
from itertools import pairwise
from pathlib import Path
from statistics import median

from disttrain.elastic.protocol.run_state import RunState
from disttrain.elastic.store.joining import JoinLine, open_store
from disttrain.emulation.network import check_machine, isolated
from disttrain.process.shutdown import StopRequest
from simulations.benchmarks.elastic_diary import CONFIG, VARIABLE, read_diaries
from simulations.shared.wide_area import DISTTRAIN, HUB, Line, Program, WideArea, wait_for

LINE = Line(20e6, 20e6, 0.1, nat=True)
LINES = {"public": LINE._replace(nat=False), "home": LINE, "office": LINE}


class Ours:
    def __init__(self, network: WideArea, folder: Path) -> None:
        self._folder, self._full = folder, 0
        os.environ[VARIABLE] = str(folder)
        (folder / "run.yaml").write_text(CONFIG)
        command = ["train", str(folder / "run.yaml"), "--elastic", "--hub", network.start_hub(folder)]
        self.programs: list[Program] = []
        for site in network.sites:
            command = [*DISTTRAIN, *command, f"run.directory={folder / site.name}"]
            self.programs.append(site.start(command, folder / f"{site.name}.txt"))
            line = self.programs[0].says(r"disttrain join (\S+)\n")
            command = ["join", line, "--yes"]
        self._run_state = RunState.open(open_store(JoinLine.parse(line)))

    def count_full_rounds(self) -> int:
        """Returns a number that grows with every round of all three sites."""
        newest = self._run_state.newest
        self._full = newest.number if len(newest.contributors) == len(LINES) else self._full
        return self._full

    def steps(self) -> tuple[list[list[float]], list[float]]:
        """Returns the times of each site's steps, and those of the steps that have reached the model."""
        diaries = read_diaries(self._folder)
        made = [[each["trained"] for each in diary if "trained" in each] for diary in diaries.values()]
        with closing(self._run_state) as run_state:
            parts = [part for number in range(run_state.newest.number) for part in run_state.record(number + 1).contributions]
        counted = {(part.worker, part.step - back) for part in parts for back in range(part.progress.steps)}
        entries = ((worker, each) for worker, diary in diaries.items() for each in diary if "trained" in each)
        return made, [each["trained"] for worker, each in entries if (worker, each["step"]) in counted]


class Hivemind:
    def __init__(self, network: WideArea, folder: Path, python: str) -> None:
        script = [python, str(Path(__file__).with_name("hivemind_peer.py"))]
        peer = network.hub.start([*script, "dht", HUB], folder / "dht.txt").says(r"peer (/ip4/\S+)\n")
        self.programs = [
            site.start([*script, "train", peer, "nat" if line.nat else address, str(folder)], folder / f"{site.name}.txt")
            for site, line, address in zip(network.sites, LINES.values(), network.addresses, strict=True)
        ]

    def _diary(self, program: Program) -> list[dict[str, float]]:
        return [json.loads(line[6:]) for line in program.output.read_text().split("\n")[:-1] if line.startswith("diary ")]

    def count_full_rounds(self) -> int:
        return sum(each.get("averaged") == len(LINES) for each in self._diary(self.programs[0]))

    def steps(self) -> tuple[list[list[float]], list[float]]:
        diaries, counted = list(map(self._diary, self.programs)), []
        for diary in diaries:
            pending: list[float] = []
            for entry in diary:
                if "trained" in entry:
                    pending.append(entry["time"])
                else:
                    counted += pending if "averaged" in entry else []
                    pending = []
            counted += pending
        return [[each["time"] for each in diary if "trained" in each] for diary in diaries], counted


def drill(network: WideArea, system: Ours | Hivemind, folder: Path, options: argparse.Namespace) -> None:
    def await_a_full_round(patience: float) -> float:
        before, began = system.count_full_rounds(), time.time()
        wait_for(lambda: system.count_full_rounds() > before or time.time() > began + patience, system.programs)
        return time.time() - began

    await_a_full_round(600)
    began = time.time()
    time.sleep(options.pause)
    for number, seconds in enumerate(options.outages):
        network.cut(1 + number % 2)
        time.sleep(seconds)
        network.cut(1 + number % 2, False)
        waited = await_a_full_round(options.pause)
        back = f"after {waited:.0f} s" if waited < options.pause else f"not within {options.pause:g} s"
        print(f"an outage of {seconds:g} s: the next round of all three came {back}", flush=True)
        time.sleep(max(0.0, options.pause - waited))
    ended = time.time()
    (folder / "enough").touch()
    time.sleep(10)
    made, counted = system.steps()
    step_seconds = median(later - sooner for times in made for sooner, later in pairwise(times))
    possible = (len(LINES) * (ended - began) - sum(options.outages)) / step_seconds
    print(
        f"{sum(began < each < ended for each in counted) / possible:.0%} of {possible:.0f} possible steps have reached the model"
    )


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--hivemind", metavar="PYTHON")
    parser.add_argument("--outages", type=lambda text: [float(each) for each in text.split(",")], default="2,30,60")
    parser.add_argument("--pause", type=float, default=45, help="the seconds before and after each outage")
    options = parser.parse_args()
    check_machine()

    def work(stop: StopRequest) -> int:
        folder, network = Path(tempfile.mkdtemp(prefix="outages-")), WideArea(LINES)
        print(f"the hosts' output is in {folder}", flush=True)
        drill(
            network, Hivemind(network, folder, options.hivemind) if options.hivemind else Ours(network, folder), folder, options
        )
        return 0

    sys.exit(isolated(work))


if __name__ == "__main__":
    main()
