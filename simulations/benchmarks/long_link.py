"""How well a long link that loses packets is used: by one payload on its way to a hub and back, and by two workers that train.

    sudo python -m simulations.benchmarks.long_link [--only payload|training] [--megabytes 17] [--bandwidth 20mbit]
        [--round-trip 200ms] [--loss 0.01] [--fill 0.9] [--rounds 4] [--without-bbr] [strategy.delay=16 ...]

payload: a worker's own code cuts, seals and moves it. The first transfer in each direction is printed apart, since TCP does not
know the link yet.

training: two hosts behind NAT run ``thin_link`` in 8 fragments, with emulated steps. A round's payloads have the same megabytes,
and rounds are so short that these would fill 90 % of the uplink. They are not compressed, so that a small model can stand for a
large one. Downlinks are five times as fast. Prints the share of the time in which the workers compute, after the first round.
"""

import argparse
import math
import os
import sys
import tempfile
import time
from collections.abc import Callable
from pathlib import Path
from statistics import median

from disttrain.cli.emulation.network import CLONE_NEWNET, _call_kernel, check_machine, isolated
from disttrain.core.quantities import parse_bit_rate, parse_duration
from disttrain.hub.protocol.connection import Connection
from disttrain.hub.protocol.pieces import Streams, Transfer
from disttrain.hub.server import serving
from disttrain.hub.store import metering
from disttrain.hub.store.joining import OwnHub, new_line, open_store
from disttrain.recording.run_folder import read_metrics
from disttrain.worlds.process.shutdown import StopRequest
from simulations.shared.wide_area import DISTTRAIN, HUB, Host, Line, WideArea, wait_for

PAUSE_SECONDS = 2.0
STEP_SECONDS, FRAGMENTS, FILL = 0.25, 8, 0.9
CONFIG = f"""
model: {{name: mlp}}
data: {{name: digits}}
objective: {{name: classification}}
optimizer: {{name: sgd, lr: 0.01, momentum: 0}}
strategy: {{name: thin_link, compressor: {{name: identity}}, fragments: {FRAGMENTS}, outer_lr: 1}}
training: {{batch_size: 2, validate_every: 0, clip_norm: null}}
checkpoint: {{every: 0}}
recording: {{log_every: 2, report: false}}
launch: {{threads: 1, emulated_step_time: {STEP_SECONDS}s}}
"""


def enter(host: Host) -> None:
    """Moves this thread, and those that it starts, into a host's network."""
    with open(f"/proc/{host.pid}/ns/net") as namespace:
        _call_kernel("setns", namespace.fileno(), CLONE_NEWNET)


def timed(connection: Connection, size: int, move: Callable[[int, slice], bool]) -> float:
    time.sleep(PAUSE_SECONDS)
    began = time.monotonic()
    transfer = Transfer(Streams(connection), size, move)
    connection.wait_for(lambda: transfer.complete)
    return time.monotonic() - began


def move_payloads(address: str, options: argparse.Namespace) -> None:
    payload = os.urandom(int(options.megabytes * 1e6))
    least_seconds = 8 * len(payload) / options.bandwidth
    connection = Connection(open_store(new_line(address)))
    moves = {
        "up": lambda round: lambda number, place: connection.create(f"{round}/{number}", payload[place]) or True,
        "down": lambda round: lambda number, place: connection.get(f"{round}/{number}") == payload[place],
    }
    for direction, move in moves.items():
        first, *later = (timed(connection, len(payload), move(round)) for round in range(options.rounds))
        print(
            f"{direction}: {median(later):.2f} s ({min(later):.2f} to {max(later):.2f}), "
            f"which fills {least_seconds / median(later):.0%} of the link; the first took {first:.2f} s",
            flush=True,
        )


def train(address: str, sites: list[Host], folder: Path, options: argparse.Namespace) -> None:
    width = round(math.sqrt(options.megabytes * 1e6 / 4 + 38**2)) - 38  # of two hidden layers, between 64 pixels and 10 classes
    payload_seconds = 8e6 * options.megabytes / options.bandwidth
    period = round(payload_seconds / options.fill / STEP_SECONDS)
    steps = period * (options.rounds + 1)
    (folder / "run.yaml").write_text(CONFIG)
    settings = [f"model.hidden=[{width}, {width}]", f"training.steps={steps}", f"strategy.period={period}"]
    settings += [f"strategy.delay={period // 3}", *options.settings, f"run.directory={folder / '0'}"]
    command = [*DISTTRAIN, "train", str(folder / "run.yaml"), "--elastic", "--min-workers=2", "--hub", address, *settings]
    programs = [sites[0].start(command, folder / "0.txt")]
    line = programs[0].says(r"disttrain join (\S+)\n")
    programs.append(sites[1].start([*DISTTRAIN, "join", line, f"run.directory={folder / '1'}"], folder / "1.txt"))
    wait_for(lambda: all(each.process.poll() == 0 for each in programs), programs)
    for worker in range(2):
        first, *_, last = (each for each in read_metrics(folder / f"{worker}/metrics.jsonl") if period <= each["step"] < steps)
        seconds, exposed = (last[key] - first[key] for key in ("seconds", "exposed_seconds"))
        fill = (last["step"] - first["step"]) / period * payload_seconds / seconds
        print(f"worker {worker} computes {1 - exposed / seconds:.1%} of the time, and its payloads fill {fill:.0%} of the uplink")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--only", choices=["payload", "training"])
    parser.add_argument("--megabytes", type=float, default=17)
    parser.add_argument("--bandwidth", type=parse_bit_rate, default="20mbit")
    parser.add_argument("--round-trip", type=parse_duration, default="200ms")
    parser.add_argument("--loss", type=float, default=0.01)
    parser.add_argument("--fill", type=float, default=FILL, help="the share of the uplink that training would need")
    parser.add_argument("--rounds", type=int, default=4)
    parser.add_argument("--without-bbr", action="store_true", help="for the payload: as on a system that does not allow it")
    parser.add_argument("settings", nargs="*")
    options = parser.parse_args()
    check_machine()
    if options.without_bbr:
        metering.prefer_bbr = serving.prefer_bbr = lambda _: None

    def work(stop: StopRequest) -> int:
        even = Line(options.bandwidth, options.bandwidth, options.round_trip, options.loss)
        home = even._replace(down=5 * options.bandwidth, nat=True)
        network = WideArea({"even": even, "home": home, "office": home})
        with tempfile.TemporaryDirectory() as name:
            enter(network.hub)
            with OwnHub(HUB, Path(name, "hub")) as hub:
                enter(network.sites[0])  # the hub's thread stays where it is
                if options.only != "training":
                    move_payloads(hub.address, options)
                if options.only != "payload" and not options.without_bbr:
                    train(hub.address, network.sites[1:], Path(name), options)
        return 0

    sys.exit(isolated(work))


if __name__ == "__main__":
    main()
