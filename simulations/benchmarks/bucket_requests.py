"""The requests that two sites make through a real S3 server, and how long they wait for it.

    python -m simulations.benchmarks.bucket_requests [--before COMMIT] [--strategy thin_link|auto] [--seconds 30] [--latency 0ms]

It needs the program ``minio`` on PATH, which conda-forge has as minio-server. A relay on the loopback stands before that server.
It counts every request, whatever its answer, and holds it up by ``--latency``.

Each site is a process that calls ``attach``, and sends fragments of 650 kB. Gradients are made up, and steps are filled up to
half a second, give or take 5 %.

- ``thin_link`` has 8 fragments, rounds of 8 steps and a delay of 2: that is two exchanges a second. Fragments are not compressed,
  so that a small model can stand for a large one.
- ``auto`` chooses its own rounds, for a long run. It sends the signs of 40 million parameters, which needs two idle cores.

The count begins some steps after both sites take part. It ends before old payloads are deleted. With ``--before``, the same sites
first run with the package of that commit.
"""

import argparse
import asyncio
import json
import os
import random
import shutil
import socket
import subprocess
import sys
import tempfile
import threading
import time
import urllib.request
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import Any, NamedTuple

from disttrain.core.quantities import parse_duration

ROOT = Path(__file__).parents[2]
KEYS = {"AWS_ACCESS_KEY_ID": "benchmark-key", "AWS_SECRET_ACCESS_KEY": "benchmark-secret"}
STEP_SECONDS, JITTER = 0.5, 0.05
LAYERS, WIDTHS = 8, {"thin_link": 403, "auto": 2245}
ROUNDS = {"thin_link": {"period": 8, "fragments": 8, "delay": 2, "compressor": {"name": "identity"}, "outer_lr": 1}, "auto": {}}
STEPS_TO_SETTLE = 12
START_SECONDS = 180


class Moment(NamedTuple):
    """A site's totals after a step."""

    at: float
    step: int
    members: int
    exchanges: int
    waited_seconds: float
    fragment_seconds: float
    """The time from the start of a fragment's exchange to its result, summed over all that have landed."""


# --- a site ------------------------------------------------------------------------------------------------------------------


def train(line: str, strategy: str, name: str) -> None:
    """Prints a ``Moment`` after every step, until the process is killed."""
    import torch

    import disttrain

    torch.set_num_threads(1)
    torch.manual_seed(0)
    width = WIDTHS[strategy]
    model = torch.nn.Sequential(*(torch.nn.Linear(width, width, bias=False) for _ in range(LAYERS)))
    optimizer = torch.optim.SGD(model.parameters(), lr=1e-5)
    settings: dict[str, Any] = {"steps": 100_000, "join": line, "site_name": name, "pace": "equal", **ROUNDS[strategy]}
    exchange = disttrain.attach(model, optimizer, strategy, **settings)
    running: Any = exchange.attached.strategy
    traffic, log, dice = running.world.traffic, running.world.log, random.Random(name)
    gradient, own_seconds = torch.randn(width, width), 0.0
    while True:
        time.sleep(max(0.0, STEP_SECONDS * dice.uniform(1 - JITTER, 1 + JITTER) - own_seconds))
        began = time.monotonic() - traffic.exposed_seconds
        for parameter in model.parameters():
            parameter.grad = gradient
        optimizer.step()
        in_flight = running.metrics.get("communication_seconds", 0.0)
        totals = exchange.step, len(log.last.contributors), log.last.number, traffic.exposed_seconds, in_flight
        print(json.dumps(Moment(time.monotonic(), *totals)), flush=True)
        own_seconds = time.monotonic() - traffic.exposed_seconds - began


# --- the server --------------------------------------------------------------------------------------------------------------


@contextmanager
def running(command: list[str], **options: Any) -> Iterator[subprocess.Popen[bytes]]:
    with subprocess.Popen(command, **options) as process:
        try:
            yield process
        finally:
            process.kill()


@contextmanager
def minio(folder: Path) -> Iterator[int]:
    """Serves the bucket ``runs``, and yields the port."""
    program = shutil.which("minio") or sys.exit("this needs the program minio on PATH; conda-forge has it as minio-server")
    (folder / "runs").mkdir(parents=True)
    with socket.create_server(("127.0.0.1", 0)) as listener:
        port = listener.getsockname()[1]
    variables = dict(zip(("MINIO_ROOT_USER", "MINIO_ROOT_PASSWORD"), KEYS.values(), strict=True)) | {"HOME": str(folder.parent)}
    variables |= dict.fromkeys(("MINIO_UPDATE", "MINIO_CALLHOME_ENABLE", "MINIO_BROWSER"), "off")
    command = [program, "server", "--quiet", "--address", f"127.0.0.1:{port}", str(folder)]
    with running(command, env=variables, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL) as server:
        direct = urllib.request.build_opener(urllib.request.ProxyHandler({}))
        while server.poll() is None:
            with suppress(OSError):
                direct.open(f"http://127.0.0.1:{port}/minio/health/cluster", timeout=5).close()
                break
            time.sleep(0.1)
        else:
            sys.exit("minio has not started")
        yield port


class CountingRelay:
    """Passes HTTP on to a port. ``requests`` has the time of each, and whether it reads an object."""

    def __init__(self, target: int, latency_seconds: float) -> None:
        self._target, self._latency_seconds = target, latency_seconds
        self.requests: list[tuple[float, bool]] = []
        loop = asyncio.new_event_loop()
        server = loop.run_until_complete(asyncio.start_server(self._serve, "127.0.0.1", 0))
        self.port = server.sockets[0].getsockname()[1]
        threading.Thread(target=loop.run_forever, daemon=True).start()

    async def _serve(self, client: asyncio.StreamReader, to_client: asyncio.StreamWriter) -> None:
        server, to_server = await asyncio.open_connection("127.0.0.1", self._target)
        answers = asyncio.ensure_future(self._pass_on(server, to_client))
        with suppress(OSError, asyncio.IncompleteReadError):
            while True:
                head = await client.readuntil(b"\r\n\r\n")
                self.requests.append((time.monotonic(), head.startswith(b"GET") and b"list-type" not in head))
                length = int(head.lower().partition(b"content-length:")[2].partition(b"\r")[0] or 0)
                body = await client.readexactly(length)
                await asyncio.sleep(self._latency_seconds)
                to_server.write(head + body)
        to_server.close()
        await answers

    async def _pass_on(self, server: asyncio.StreamReader, to_client: asyncio.StreamWriter) -> None:
        with suppress(OSError):
            while chunk := await server.read(2**20):
                to_client.write(chunk)
        to_client.close()


# --- a measurement -----------------------------------------------------------------------------------------------------------


def moments_in(path: Path) -> list[Moment]:
    return [Moment(*json.loads(line)) for line in path.read_text().splitlines(keepends=True) if line.endswith("\n")]


def run_sites(code: Path, folder: Path, bucket: str, options: argparse.Namespace) -> list[list[Moment]]:
    """Trains with the package in ``code``; returns each site's moments in the time that counts."""
    inherited = {key: value for key, value in os.environ.items() if not key.upper().startswith(("AWS_", "HTTP_PROXY"))}
    how: dict[str, Any] = {"cwd": folder, "env": inherited | KEYS | {"PYTHONPATH": str(code), "OMP_NUM_THREADS": "1"}}
    line = subprocess.check_output([sys.executable, "-m", "disttrain", "new-run", bucket, "--min-workers=2"], text=True, **how)
    outputs = [folder / "one", folder / "other"]
    with ExitStack() as stack:
        sites = []
        for path in outputs:
            command = [sys.executable, __file__, "--site", line.strip(), options.strategy, path.name]
            sites.append(stack.enter_context(running(command, stdout=stack.enter_context(path.open("w")), **how)))
        deadline = time.monotonic() + START_SECONDS
        while sum(each.members == 2 for each in moments_in(outputs[0])) < STEPS_TO_SETTLE:
            if time.monotonic() > deadline or any(site.poll() is not None for site in sites):
                sys.exit("the sites have not met")
            time.sleep(0.2)
        began = time.monotonic()
        time.sleep(options.seconds)
    counted = [[each for each in moments_in(path) if each.at >= began] for path in outputs]
    if not all(len(moments) > 1 and all(each.members == 2 for each in moments) for moments in counted):
        sys.exit("a site was left out, so the run does not count")
    return counted


def report(title: str, sites: list[list[Moment]], requests: list[tuple[float, bool]]) -> tuple[float, float]:
    """Prints the figures; returns the requests in an exchange and in an hour."""
    first, last = sites[0][0], sites[0][-1]
    kinds = [is_read for at, is_read in requests if first.at <= at < last.at]
    exchanges, seconds, reads = last.exchanges - first.exchanges, last.at - first.at, sum(kinds)
    each, hourly = len(kinds) / exchanges, 3600 * len(kinds) / seconds
    waiting = max((own[-1].waited_seconds - own[0].waited_seconds) / (own[-1].at - own[0].at) for own in sites)
    duration = sum(own[-1].fragment_seconds - own[0].fragment_seconds for own in sites) / len(sites) / exchanges
    print(
        f"{title}: {exchanges} exchanges in {seconds:.0f} s. {each:.1f} requests in each ({reads / exchanges:.1f} reads), "
        f"{hourly:,.0f} an hour. An exchange takes {1000 * duration:.0f} ms, and a site waits for {waiting:.1%} of the time",
        flush=True,
    )
    return each, hourly


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--before", metavar="COMMIT", help="measure this commit first, and compare")
    parser.add_argument("--strategy", choices=list(ROUNDS), default="thin_link")
    parser.add_argument("--seconds", type=float, default=30, help="the length of each count")
    parser.add_argument("--latency", type=parse_duration, default="0ms", help="added to every request")
    parser.add_argument("--site", nargs=3, help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.site:
        train(*options.site)
    with tempfile.TemporaryDirectory() as name, minio(Path(name, "server")) as port:
        relay, codes, figures = CountingRelay(port, options.latency), {"now": ROOT}, []
        if options.before:
            archive = subprocess.check_output(["git", "archive", "--prefix=code/", options.before, "disttrain"], cwd=ROOT)
            subprocess.run(["tar", "-x"], input=archive, cwd=name, check=True)
            codes = {options.before: Path(name, "code")} | codes
        for title, code in codes.items():
            folder = Path(tempfile.mkdtemp(dir=name))
            sites = run_sites(code, folder, f"s3://runs,endpoint=http://127.0.0.1:{relay.port}", options)
            figures.append(report(title, sites, relay.requests))
    if options.before:
        each, hourly = (now / before for before, now in zip(*figures, strict=True))
        print(f"now: {each:.1%} of the requests in an exchange, and {hourly:.1%} of those in an hour")


if __name__ == "__main__":
    main()
