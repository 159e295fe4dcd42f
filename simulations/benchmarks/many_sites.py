"""What many sites move and how much of the time they compute, with a coordinator and without, through a hub on the loopback.

    python -m simulations.benchmarks.many_sites real [--sites 8 32] [--without]
    python -m simulations.benchmarks.many_sites scripted [--sites 8 32 128] [--without]

real      Processes under `attach` with `thin_link`, rounds of 8 steps and 0.5 M parameters. A step sleeps for 0.25 s.
scripted  Processes that speak the protocol, and send the same signs of 2 M parameters in each round without a pause. Also tells
          how many payloads the hub and the coordinator pass in a second of one core.

Hub and coordinator are the commands, in processes of their own. Bytes are the sockets', with TLS, over the middle of the run.
"""

import argparse
import gc
import multiprocessing
import os
import re
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any, NamedTuple

import psutil
import torch

import disttrain
from disttrain.compression import ScaledSign
from disttrain.compression.means.codecs import VectorRun
from disttrain.core.hashes import sha256_of
from disttrain.core.log import logger
from disttrain.hub.averaging.coordinator_mean import codec_spec_for
from disttrain.hub.protocol.guards import Guard
from disttrain.hub.protocol.log import Log
from disttrain.hub.protocol.messages import Progress, RunSpec
from disttrain.hub.protocol.run_state import RunState, new_spec
from disttrain.hub.store.joining import JoinLine, open_store
from simulations.shared.tables import markdown

COMMAND = [sys.executable, "-m", "disttrain"]
STEPS, STEP_SECONDS, PERIOD, WIDTH = 192, 0.25, 8, 512
TIMED_STEPS, LAST_STEPS = 64, 8
ENTRIES, ROUNDS, FIRST_ROUNDS = 2**21, 8, 2


class Mark(NamedTuple):
    seconds: float
    bytes: int

    @classmethod
    def of(cls, log: Log) -> "Mark":
        traffic = log.connection.store.traffic
        return cls(time.monotonic(), traffic.sent_bytes + traffic.received_bytes)


@contextmanager
def running(*arguments: str, until: str) -> Iterator[tuple[psutil.Process, str]]:
    """Yields a command's process, and the first of its words that match ``until``."""
    with tempfile.NamedTemporaryFile("w+") as said:
        process = subprocess.Popen([*COMMAND, *arguments], stdout=said, stderr=said)
        try:
            while not (found := re.search(until, Path(said.name).read_text())):
                if process.poll() is not None:
                    raise SystemExit(f"disttrain {arguments[0]} has failed")
                time.sleep(0.1)
            yield psutil.Process(process.pid), found[0]
        finally:
            process.terminate()
            process.wait()


def real_site(line: str, number: int, results: Any) -> None:
    torch.set_num_threads(1)
    torch.manual_seed(0)
    model = torch.nn.Sequential(*(torch.nn.Linear(WIDTH, WIDTH, bias=False) for _ in range(2)))
    optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
    exchange = disttrain.attach(model, optimizer, "thin_link", period=PERIOD, delay=PERIOD, steps=STEPS, join=line, pace="equal")
    torch.manual_seed(number)
    marks = []
    while not exchange.should_stop:
        x = torch.randn(4, WIDTH)
        (model(x) - x).square().mean().backward()
        time.sleep(STEP_SECONDS)
        optimizer.step()
        optimizer.zero_grad()
        marks.append(Mark.of(exchange.attached.strategy.world.log))
    exchange.finish()
    results.put((marks[-TIMED_STEPS - LAST_STEPS - 1 : -LAST_STEPS], sha256_of(model.state_dict())))


def real(line: str, sites: int, _: list[psutil.Process]) -> dict[str, str]:
    context = multiprocessing.get_context("fork")
    results = context.Queue()
    for number in range(sites):
        context.Process(target=real_site, args=(line, number, results), daemon=True).start()
    marks, digests = zip(*(results.get(timeout=900) for _ in range(sites)), strict=True)
    timed = [each for each in marks if len(each) > TIMED_STEPS]
    moved = statistics.mean(each[-1].bytes - each[0].bytes for each in timed) * PERIOD / TIMED_STEPS
    seconds = statistics.mean(each[-1].seconds - each[0].seconds for each in timed)
    return {
        "payloads a round, up and down": f"{moved / (2 * ScaledSign().payload_bytes(WIDTH**2)):.2f}",
        "computing": f"{TIMED_STEPS * STEP_SECONDS / seconds:.0%}",
        "sites in all timed steps": str(len(timed)),
        "models": str(len(set(digests))),
    }


def scripted_site(line: str, spec: RunSpec, number: int, payload: bytes, barrier: Any, results: Any) -> None:
    os.nice(19)  # as if the servers had their own host; otherwise the hub gets a 128th of the processors
    recipe, guard = codec_spec_for(ScaledSign(), [VectorRun(1, ENTRIES)], torch.float32), Guard(0, 100.0, lambda _: 1.0)
    progress = Progress(steps=PERIOD, span=PERIOD, tokens=65536, loss=2.345678, fragment=0, lag=1, anchor=(1.234567, 7.654321))
    log = Log(RunState.open(open_store(JoinLine.parse(line)), proposal=spec), number)
    log.connection.wait_for(lambda: log.run_state.coordinator is not None, log.connection.timeouts.poll)
    barrier.wait()
    marks, fewest = [], spec.founders
    for round in range(1, ROUNDS + 1):
        outcome = log.receive(log.send(round * PERIOD, payload, progress, 0, guard, recipe), guard)
        fewest = min(fewest, len(outcome.contributors) if outcome else 0)
        if round in (FIRST_ROUNDS, ROUNDS):
            marks.append(Mark.of(log))
            barrier.wait()
    results.put((marks[1].bytes - marks[0].bytes, fewest))


def scripted(line: str, sites: int, servers: list[psutil.Process]) -> dict[str, str]:
    payload = ScaledSign().encode(1e-3 * torch.randn(ENTRIES)).numpy().tobytes()
    context, spec = multiprocessing.get_context("fork"), new_spec(sites)
    barrier, results = context.Barrier(sites + 1, timeout=300), context.Queue()
    for number in range(sites):
        context.Process(target=scripted_site, args=(line, spec, number, payload, barrier, results), daemon=True).start()

    def times() -> list[float]:
        barrier.wait()
        return [time.monotonic(), *(sum(each.cpu_times()[:2]) for each in servers)]

    barrier.wait()
    counted = ROUNDS - FIRST_ROUNDS
    seconds, *used = ((last - first) / counted for first, last in zip(times(), times(), strict=True))
    moved, contributors = zip(*(results.get(timeout=60) for _ in range(sites)), strict=True)
    return {
        "payloads a round, up and down": f"{statistics.mean(moved) / counted / len(payload):.2f}",
        "a round": f"{seconds:.2f} s",
        "fewest in a round": str(min(contributors)),
    } | {name: f"{sites / each:.0f}" for name, each in zip(["hub, payloads a second", "coordinator"], used, strict=False)}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("kind", choices=["real", "scripted"])
    parser.add_argument("--sites", type=int, nargs="+")
    parser.add_argument("--without", action="store_true", help="no coordinator")
    options = parser.parse_args()
    gc.freeze()  # or each fork would copy all of torch's objects
    logger.setLevel("WARNING")
    measure, usual = {"real": (real, [8, 32]), "scripted": (scripted, [8, 32, 128])}[options.kind]
    rows = []
    for sites in options.sites or usual:
        with ExitStack() as held:
            os.chdir(held.enter_context(tempfile.TemporaryDirectory()))
            hub, address = held.enter_context(running("hub", "--listen", "127.0.0.1:0", until=r"hub-\S+@https:\S+"))
            line = subprocess.run([*COMMAND, "new-run", address], capture_output=True, text=True, check=True).stdout.strip()
            others = [] if options.without else [held.enter_context(running("coordinate", line, until="waiting for"))[0]]
            rows.append({"sites": str(sites)} | measure(line, sites, [hub, *others]))
    print(markdown(list(rows[0]), [list(row.values()) for row in rows]))


if __name__ == "__main__":
    main()
