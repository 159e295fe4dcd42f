"""What a hub costs when many sites and a coordinator use it. One minute.

    python -m simulations.benchmarks.bench_hub_crowd [--sites 8 32 128] [--rounds 5] [--period 2] [--mean-bytes 260000]

The hub is a process of its own, and syncs each object to the disk of the temporary folder. The sites are scripted, in one event
loop. In each round, a site uploads 64 kB, and downloads a mean of 260 kB and a record. It keeps six requests waiting meanwhile.
The coordinator fetches all payloads, and deletes old rounds. With `--period 0`, rounds follow each other at once.
"""

import argparse
import asyncio
import os
import subprocess
import sys
import tempfile
import time
from statistics import median

import aiohttp
import psutil

from disttrain.hub.store.hub_requests import ROOT
from disttrain.hub.store.joining import JoinLine, new_line
from disttrain.hub.store.places import HubPlace
from simulations.shared.tables import markdown

PAYLOAD = os.urandom(64_000)
RECORD_BYTES_PER_SITE = 200
IDLE_REQUESTS = 4
WAIT_SECONDS = 5


class Crowd:
    def __init__(self, session: aiohttp.ClientSession, num_sites: int, mean_bytes: int) -> None:
        self._session, self._num_sites = session, num_sites
        self._mean = os.urandom(mean_bytes)

    async def put(self, name: str, data: bytes) -> None:
        async with self._session.put(name, data=data) as answer:
            assert answer.status == 201, await answer.text()

    async def get(self, name: str) -> bytes:
        while True:
            async with self._session.get(f"{name}?wait={WAIT_SECONDS}") as answer:
                if answer.status == 200:
                    return await answer.read()
                assert answer.status == 404, await answer.text()

    async def site(self, round: int, number: int) -> None:
        upload = self.put(f"round/{round}/from/{number}/head", PAYLOAD)
        await asyncio.gather(upload, self.get(f"round/{round}/mean/0/0"), self.get(f"record/{round}"))

    async def coordinator(self, round: int) -> None:
        await asyncio.gather(*(self.get(f"round/{round}/from/{number}/head") for number in range(self._num_sites)))
        await self.put(f"round/{round}/mean/0/0", self._mean)
        await self.put(f"record/{round}", bytes(RECORD_BYTES_PER_SITE * self._num_sites))

    async def round(self, round: int) -> float:
        """Returns the seconds until all sites have the mean."""
        start = time.monotonic()
        await asyncio.gather(self.coordinator(round), *(self.site(round, number) for number in range(self._num_sites)))
        seconds = time.monotonic() - start
        async with self._session.delete(f"round/{round - 1}/" if round else "nothing/") as answer:
            assert answer.status == 204
        return seconds


async def measure(line: JoinLine, hub: psutil.Process, num_sites: int, options: argparse.Namespace) -> list[str]:
    assert isinstance(line.place, HubPlace)
    assert line.place.pin is not None
    connector = aiohttp.TCPConnector(limit=0, ssl=aiohttp.Fingerprint(line.place.pin))
    headers = {"Authorization": f"Bearer {line.secret.token}"}
    async with aiohttp.ClientSession(f"{line.place}{ROOT}{line.secret.run}/", connector=connector, headers=headers) as session:
        crowd = Crowd(session, num_sites, options.mean_bytes)
        idle = [asyncio.create_task(crowd.get(f"notice/{each}")) for each in range(IDLE_REQUESTS) for _ in range(num_sites)]
        await crowd.round(0)  # which opens the connections
        before, seconds = sum(hub.cpu_times()[:2]), []
        for round in range(1, options.rounds + 1):
            seconds.append(await crowd.round(round))
            await asyncio.sleep(options.period - seconds[-1])
        cpu_ms = 1000 * (sum(hub.cpu_times()[:2]) - before) / options.rounds / num_sites
        row = [str(num_sites), f"{median(seconds):.2f} s", f"{cpu_ms:.1f} ms", f"{hub.memory_info().rss / 1e6:.0f} MB"]
        assert not any(each.done() for each in idle)
        for each in idle:
            each.cancel()
    return row


def with_a_hub(num_sites: int, options: argparse.Namespace) -> list[str]:
    with tempfile.TemporaryDirectory() as folder:
        command = [sys.executable, "-m", "disttrain", "hub", "--listen", "127.0.0.1:0", "--folder", folder]
        with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL, text=True) as hub:
            try:
                assert hub.stdout is not None
                line = new_line(hub.stdout.readline())
                return asyncio.run(measure(line, psutil.Process(hub.pid), num_sites, options))
            finally:
                hub.terminate()


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--sites", type=int, nargs="+", default=[8, 32, 128])
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--period", type=float, default=2.0)
    parser.add_argument("--mean-bytes", type=int, default=260_000)
    options = parser.parse_args()
    rows = [with_a_hub(num_sites, options) for num_sites in options.sites]
    print(markdown(["sites", "a round takes", "the hub's CPU for a site and round", "the hub's memory"], rows))


if __name__ == "__main__":
    main()
