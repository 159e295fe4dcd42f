"""torchft's DiLoCo in the drill of `elastic_drill`: the same hosts, events, model, steps and shares.

    pip install --target FOLDER --no-deps torchft==0.2.0
    pip install --target FOLDER opentelemetry-sdk==1.39.1 opentelemetry-exporter-otlp-proto-http==1.39.1
    sudo PYTHONPATH=FOLDER python -m simulations.benchmarks.beside_torchft [--events 40] [--seed 0] [--period 8] [--silence 10]

Each host is one replica, and a lighthouse stands in the hub's place. They can reach nothing else, and telemetry is switched off.
Rounds have the 8 steps with which ``auto`` begins, and an exchange overlaps with two of them. Heartbeats, collectives and
connections time out after our 10 seconds of silence. A request for a quorum may take three times as long.

A step counts if its round is committed, unless its host has loaded another's state in between. Where the systems differ, the
drill favours torchft:

- The lighthouse never fails: nothing happens in the event "hub".
- A host whose manager raises gets a new one at once, without the start of a new process.
- A host's time begins after its first committed round, because a newcomer's earlier steps are always lost.
- The steps during an exchange count fully, though the mean replaces half of their work.
"""

import os
import sys
from collections import Counter
from importlib.util import find_spec
from pathlib import Path
from typing import Any

from disttrain.cli.emulation.network import INTERFACE
from simulations.benchmarks.elastic_diary import read_diaries
from simulations.benchmarks.torchft_peer import DELAY
from simulations.shared.faults import Drill, Host, drill_parser, run_drill

PEER = [sys.executable, "-m", "simulations.benchmarks.torchft_peer"]


class TorchftDrill(Drill):
    def begin(self) -> None:
        for name in list(os.environ):  # these would override the timeouts, or name other hosts
            if name.startswith(("TORCHFT_", "OTEL_")) or name.lower().endswith("_proxy"):
                del os.environ[name]
        os.environ.update(TORCHFT_USE_OTEL="false", OTEL_SDK_DISABLED="true", GLOO_SOCKET_IFNAME=INTERFACE, OMP_NUM_THREADS="1")
        self.peer = [*PEER, f"--period={self.options.period}", f"--silence={self.options.silence}"]
        self.lighthouse = Host(self.peer, self.folder / "lighthouse")
        self.start(0)

    def command(self, place: int, folder: Path) -> list[str]:
        """Makes the host's address its name, because replicas find each other by their names."""
        named = ["unshare", "--uts", "sh", "-ec", f'hostname 10.77.0.{place + 1}; exec "$@"', "sh"]
        return [*named, *self.peer, f"--worker={len(self.all_hosts)}"]

    def worker_of(self, host: Host) -> int:
        return self.all_hosts.index(host)

    def all_train(self) -> bool:
        return self._last_round()["participants"] == len(self.hosts)

    def interrupt_the_hub(self, seconds: float) -> None:
        self.pass_time(seconds)

    def finish(self) -> None:
        """Names a last round, or the later hosts would wait for those that have left."""
        (self.folder / f"enough{self._last_round()['step'] + 2}").touch()

    def counted_steps(self) -> Counter[int]:
        diaries = read_diaries(self.folder)
        return Counter({worker: sum(entry.get("counted", 0) for entry in diary) for worker, diary in diaries.items()})

    def _last_round(self) -> dict[str, Any]:
        rounds = [entry for diary in read_diaries(self.folder).values() for entry in diary if "anchor" in entry]
        return max(rounds, key=lambda entry: entry["step"], default={"step": 0, "participants": 0})


def main() -> None:
    parser = drill_parser(__doc__)
    parser.add_argument("--period", type=int, default=8, help="the steps of a round")
    parser.add_argument("--silence", type=float, default=10, help="the seconds after which a host is given up")
    options = parser.parse_args()
    if options.period <= DELAY:
        parser.error(f"--period must be more than the {DELAY} steps of an exchange")
    if find_spec("torchft") is None:
        parser.error("torchft is not installed; --help has the commands")
    run_drill(TorchftDrill, options)


if __name__ == "__main__":
    main()
