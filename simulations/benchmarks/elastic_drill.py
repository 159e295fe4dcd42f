"""What faults cost an elastic run: five emulated hosts and a hub, which fail and come back at random while they train.

    sudo python -m simulations.benchmarks.elastic_drill [--events 40] [--every 30] [--bandwidth 20mbit] [--seed 0]
        [--kinds join,kill,cut,sleep,hub] [--strategy auto] [strategy.waits=true ...]

A small classifier, whose steps are stretched to a quarter of a second. Every host runs the command that a user would: the first
``disttrain train --elastic``, the others ``disttrain join``. Latency is not emulated. The events:

- join, kill: a new host comes, or one dies with all its processes. There are three to five.
- cut, sleep: a host loses its link, or is also frozen, for 2 to 60 seconds.
- hub: the hub is away for 2 seconds.

Prints two shares of the steps in the log's records: of the steps that were made, and of those for which the hosts had time. A
host has time for four steps a second, from its first step until it is killed or the drill ends, unless it is asleep. A host that
is cut off has time. Every wait counts against the second share, also one for the processor: use an idle machine.

A step counts with the first record that has it. So the last steps of a killed host may have reached only some fragments.
"""

import re
import sys
from collections import Counter
from contextlib import closing
from pathlib import Path

import yaml

from disttrain.cli.emulation.network import BRIDGE
from disttrain.hub.protocol.run_state import RunState
from disttrain.hub.store.joining import JoinLine, OwnHub, open_store
from simulations.benchmarks.elastic_diary import CONFIG
from simulations.shared.faults import Drill, Host, drill_parser, run_drill

JOIN_LINE = re.compile(r"disttrain join (\S+)\s")


class ElasticDrill(Drill):
    line = ""

    def begin(self) -> None:
        self.hub = OwnHub(BRIDGE, self.folder / "hub")
        config = yaml.safe_load(CONFIG) | {"strategy": {"name": self.options.strategy}}
        (self.folder / "drill.yaml").write_text(yaml.safe_dump(config))
        self.start(0)
        output = self.hosts[0].output
        self.wait_until(lambda: bool(JOIN_LINE.search(output.read_text())))
        self.line = JOIN_LINE.findall(output.read_text())[0]

    def command(self, place: int, folder: Path) -> list[str]:
        train = ["train", str(self.folder / "drill.yaml"), "--elastic", "--hub", self.hub.address, *self.options.settings]
        arguments = ["join", self.line, "--yes"] if self.line else train
        return [sys.executable, "-m", "disttrain", *arguments, f"run.directory={folder}"]

    def worker_of(self, host: Host) -> int | None:
        return next((int(re.sub(r"\D", "", path.stem)) for path in host.folder.glob("logs/*")), None)

    def all_train(self) -> bool:
        with closing(self._run_state()) as run_state:
            return set(map(self.worker_of, self.hosts.values())) <= set(run_state.newest.contributors)

    def interrupt_the_hub(self, seconds: float) -> None:
        self.hub.close()
        self.pass_time(seconds)
        self.hub = OwnHub(BRIDGE, self.folder / "hub")

    def finish(self) -> None:
        (self.folder / "enough").touch()

    def counted_steps(self) -> Counter[int]:
        steps: Counter[int] = Counter()
        with closing(self._run_state()) as run_state:
            for number in range(run_state.newest.number):
                steps.update({part.worker: part.progress.steps for part in run_state.record(number + 1).contributions})
        return steps

    def _run_state(self) -> RunState:
        return RunState.open(open_store(JoinLine.parse(self.line)))


def main() -> None:
    parser = drill_parser(__doc__)
    parser.add_argument("--strategy", default="auto")
    parser.add_argument("settings", nargs="*")
    run_drill(ElasticDrill, parser.parse_args())


if __name__ == "__main__":
    main()
