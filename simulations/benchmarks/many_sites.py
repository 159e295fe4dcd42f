"""What many sites move and how much of the time they compute, with a coordinator and without, through a hub on the loopback.

    python -m simulations.benchmarks.many_sites real [--sites 8 32] [--without]
    python -m simulations.benchmarks.many_sites scripted [--sites 8 32 128] [--without]

real      Processes under `attach` with `thin_link`, rounds of 8 steps and 0.5 M parameters. A step sleeps for 0.25 s.
scripted  Threads that speak the protocol, and send the same signs of 2 M parameters in each round without a pause. Also tells how
          many payloads the hub and the coordinator pass in a second of one core.

Hub and coordinator are the commands, in processes of their own. Bytes are the sockets', with TLS, over the middle of the run.
"""

import argparse
import multiprocessing
import os
import re
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any, NamedTuple

import psutil
import torch

import disttrain
from disttrain.compression import ScaledSign
from disttrain.compression.averaging import recipe_for
from disttrain.elastic.protocol.guards import Guard
from disttrain.elastic.protocol.log import Log
from disttrain.elastic.protocol.messages import Progress
from disttrain.elastic.protocol.run_state import RunState, new_spec
from disttrain.elastic.store.joining import JoinLine, open_store
from disttrain.log import logger
from disttrain.parameters import sha256_of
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
        marks.append(Mark.of(exchange.strategy.world.log))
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


def scripted(line: str, sites: int, servers: list[psutil.Process]) -> dict[str, str]:
    sign, proposal = ScaledSign(), new_spec(sites)
    payload = sign.encode(1e-3 * torch.randn(ENTRIES)).numpy().tobytes()
    recipe, guard = recipe_for(sign, [ENTRIES], torch.float32), Guard(0, 100.0, lambda _: 1.0)
    progress = Progress(steps=PERIOD, span=PERIOD, tokens=65536, loss=2.345678, fragment=0, lag=1, anchor=(1.234567, 7.654321))
    logs = [Log(RunState.open(open_store(JoinLine.parse(line)), proposal=proposal), worker) for worker in range(sites)]
    logs[0].connection.wait_for(lambda: len(servers) == 1 or logs[0].run_state.coordinator is not None)
    time.sleep(1)

    def rounds(log: Log, numbers: range) -> Mark:
        for number in numbers:
            outcome = log.receive(log.send(number * PERIOD, payload, progress, 0, guard, recipe), guard)
            if outcome is None or len(outcome.contributors) < sites:
                raise SystemExit(f"round {number} has lost a site")
        return Mark.of(log)

    def phase(numbers: range) -> tuple[list[Mark], list[float]]:
        with ThreadPoolExecutor(sites) as threads:
            marks = list(threads.map(rounds, logs, [numbers] * sites))
        return marks, [sum(each.cpu_times()[:2]) for each in servers]

    (before, used_before), (after, used) = phase(range(1, FIRST_ROUNDS + 1)), phase(range(FIRST_ROUNDS + 1, ROUNDS + 1))
    for log in logs:
        log.run_state.close()
    counted = ROUNDS - FIRST_ROUNDS
    moved = statistics.mean(last.bytes - first.bytes for first, last in zip(before, after, strict=True)) / counted
    rates = [f"{sites * counted / (last - first):.0f}" for first, last in zip(used_before, used, strict=True)]
    return {
        "payloads a round, up and down": f"{moved / len(payload):.2f}",
        "a round": f"{(after[0].seconds - before[0].seconds) / counted:.2f} s",
    } | dict(zip(["hub, payloads a second", "coordinator"], rates, strict=False))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("kind", choices=["real", "scripted"])
    parser.add_argument("--sites", type=int, nargs="+")
    parser.add_argument("--without", action="store_true", help="no coordinator")
    options = parser.parse_args()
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
