"""Whether a long run's memory, threads and disk stay level, and what `status` costs after many notices.

    python -m simulations.benchmarks.long_run [--parts federated elastic status] [--rounds 20000] [--notices 20000]

All are the real commands, with tiny models and a hub on the loopback. `federated` has an owner and two sites. `elastic` has two
scripts under `local_sgd` with a round in every step, and a coordinator. Both are measured after a tenth of the rounds, and after
all. The hub's disk is the median of some looks, since old records are deleted in batches. A process's memory is without the
libraries' pages: the kernel takes those back at will, which would hide a leak.

`status` posts so many notices of pauses, and times the command through a relay that adds 20 ms to a round trip.
"""

import argparse
import asyncio
import json
import os
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Callable
from contextlib import ExitStack, closing, suppress
from pathlib import Path
from statistics import median

import psutil

from disttrain.hub.protocol.run_state import RunState
from disttrain.hub.store.joining import JoinLine, open_store
from disttrain.hub.store.places import HubPlace
from simulations.shared.tables import markdown

LATENCY_SECONDS = 0.02
LOOKS = 9
STUDY = """
model: {name: gpt, width: 8, layers: 1, heads: 1}
data: {name: answers, paths: [ours.jsonl], sequence_length: 16}
federated: {clients: 2, cohort: 2, rounds: 1000000, local_steps: 1, batch_size: 1, lr: 0.01, min_sites: 2}
training: {validate_every: 50}
recording: {report: false}
"""
SCRIPT = """
import sys, torch, disttrain
torch.manual_seed(0)
model = torch.nn.Linear(32, 8)
optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
exchange = disttrain.attach(model, optimizer, "local_sgd", period=1, steps=int(sys.argv[2]), join=sys.argv[1], pace="equal")
while not exchange.should_stop:
    (model(torch.randn(8, 32)) - torch.randn(8, 8)).square().mean().backward()
    optimizer.step()
    optimizer.zero_grad()
exchange.finish()
"""


class Hosts:
    """Processes in folders of their own below ``folder``, with a hub among them. ``stack`` kills them."""

    def __init__(self, folder: Path, stack: ExitStack) -> None:
        self.folder, self._stack = folder, stack
        self.processes: dict[str, subprocess.Popen[str]] = {}
        self.address = self.first_line(self.start("hub", "-m", "disttrain", "hub", "--listen", "127.0.0.1:0"))

    def place(self, name: str) -> Path:
        (path := self.folder / name).mkdir(exist_ok=True)
        return path

    def start(self, name: str, *arguments: str) -> str:
        place, variables = self.place(name), os.environ | {"OMP_NUM_THREADS": "1"}
        with (place / "output").open("w") as output, (place / "errors").open("w") as errors:
            command = [sys.executable, *arguments]
            self.processes[name] = subprocess.Popen(command, cwd=place, env=variables, stdout=output, stderr=errors, text=True)
        self._stack.enter_context(self.processes[name])
        self._stack.callback(self.processes[name].kill)
        return name

    def first_line(self, name: str) -> str:
        self.wait_until(lambda: "\n" in (self.folder / name / "output").read_text())
        return (self.folder / name / "output").read_text().partition("\n")[0]

    def command(self, *arguments: str) -> str:
        command = [sys.executable, "-m", "disttrain", *arguments]
        return subprocess.check_output(command, cwd=self.place("owner"), text=True).strip()

    def wait_until(self, condition: Callable[[], bool]) -> None:
        while not condition():
            for name, process in self.processes.items():
                if process.poll():
                    sys.exit(f"{name} has failed:\n{(self.folder / name / 'errors').read_text()[-2000:]}")
            time.sleep(0.5)

    @property
    def rounds(self) -> int:
        return max((int(path.name) for path in self.folder.glob("hub/runs/hub/runs/*/record/*")), default=0)

    def disk_bytes(self) -> int:
        total = 0
        for parent, folders, files in os.walk(self.folder / "hub/runs/hub/runs"):
            for name in (*folders, *files):
                with suppress(FileNotFoundError):
                    total += 512 * os.stat(Path(parent, name)).st_blocks
        return total

    def measure(self, rounds: int) -> dict[str, float]:
        looks = []
        for look in range(LOOKS):
            self.wait_until(lambda look=look: self.rounds >= rounds + 8 * look)  # type: ignore[misc]
            looks.append({"the hub's disk, MB": self.disk_bytes() / 1e6})
            for name, process in self.processes.items():
                facts = psutil.Process(process.pid)
                memory = facts.memory_info()
                looks[-1] |= {f"{name}, MB": (memory.rss - memory.shared) / 1e6, f"{name}, threads": facts.num_threads()}
        return {name: median(each[name] for each in looks) for name in looks[0]}


def federated(hosts: Hosts) -> None:
    (hosts.place("owner") / "study.yaml").write_text(STUDY)
    hosts.start("owner", "-m", "disttrain", "federated", "study.yaml", "--hub", hosts.address)
    owner = hosts.first_line("owner").removeprefix("OWNER=").strip("'")
    for factor, name in enumerate(("north", "south"), 2):
        rows = (json.dumps({"prompt": f"{n}*{factor}=", "completion": str(n * factor)}) + "\n" for n in range(60))
        (hosts.place(name) / "ours.jsonl").write_text("".join(rows))
        hosts.start(name, "-m", "disttrain", "join", hosts.command("invite", owner, name), "data.paths=[ours.jsonl]")


def elastic(hosts: Hosts) -> None:
    line = hosts.command("new-run", hosts.address, "--min-workers", "2")
    hosts.start("coordinator", "-m", "disttrain", "coordinate", line)
    for name in ("north", "south"):
        hosts.start(name, "-c", SCRIPT, line, str(10**6))


def growth(hosts: Hosts, rounds: int) -> str:
    early, late = hosts.measure(rounds // 10), hosts.measure(rounds)
    rows = [[name, f"{early[name]:.1f}", f"{late[name]:.1f}", f"{late[name] / early[name] - 1:+.1%}"] for name in early]
    return markdown(["", f"round {rounds // 10:,}", f"round {rounds:,}", "growth"], rows)


def slow_port(target: int) -> int:
    """Returns the port of a relay to ``target`` that holds up what clients send. It lasts as long as this process."""

    async def pass_on(reader: asyncio.StreamReader, writer: asyncio.StreamWriter, seconds: float) -> None:
        with closing(writer):
            while data := await reader.read(2**16):
                await asyncio.sleep(seconds)
                writer.write(data)

    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        answers, requests = await asyncio.open_connection("127.0.0.1", target)
        await asyncio.gather(pass_on(reader, requests, LATENCY_SECONDS), pass_on(answers, writer, 0), return_exceptions=True)

    loop = asyncio.new_event_loop()
    server = loop.run_until_complete(asyncio.start_server(serve, "127.0.0.1", 0))
    threading.Thread(target=loop.run_forever, daemon=True).start()
    return int(server.sockets[0].getsockname()[1])


def status(hosts: Hosts, notices: int) -> str:
    text = hosts.command("new-run", hosts.address)
    hosts.processes[hosts.start("north", "-c", SCRIPT, text, "200")].wait()
    line = JoinLine.parse(text)
    assert isinstance(line.place, HubPlace)
    assert line.place.port is not None
    far, rows = text.replace(f":{line.place.port},", f":{slow_port(line.place.port)},"), []
    with closing(RunState.open(open_store(line))) as run_state:
        for count in (notices // 100, notices):
            while len(run_state.notices) < count or (len(run_state.notices) + 1) % 32:  # the most that no summary has
                run_state.post("pause" if len(run_state.notices) % 2 else "ready", 0)
            began_at = time.monotonic()
            hosts.command("status", far)
            rows.append(
                [f"{len(run_state.notices):,}", f"{time.monotonic() - began_at:.1f} s", f"{hosts.disk_bytes() / 1e6:.1f}"]
            )
    return markdown(["notices", "`status` takes", "the hub's disk, MB"], rows)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    runs = {"federated": federated, "elastic": elastic}
    parser.add_argument("--parts", nargs="+", choices=[*runs, "status"], default=[*runs, "status"])
    parser.add_argument("--rounds", type=int, default=20_000)
    parser.add_argument("--notices", type=int, default=20_000)
    options = parser.parse_args()
    for part in options.parts:
        with tempfile.TemporaryDirectory() as folder, ExitStack() as stack:
            hosts = Hosts(Path(folder), stack)
            if part in runs:
                runs[part](hosts)
            print(f"{part}\n\n{growth(hosts, options.rounds) if part in runs else status(hosts, options.notices)}\n", flush=True)


if __name__ == "__main__":
    main()
