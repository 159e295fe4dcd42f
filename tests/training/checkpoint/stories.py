"""Draws what may happen to a cluster whose hosts have their own disks, and lets real workers go through it."""

import errno
import os
import random
import shutil
import signal
from contextlib import suppress
from itertools import count
from pathlib import Path
from typing import NamedTuple

from disttrain.core.hashes import sha256_of
from disttrain.launch.worker import work
from disttrain.training.checkpoint import store
from disttrain.training.checkpoint.tally import Tally
from disttrain.training.worker.session import Session
from disttrain.worlds.process.shutdown import StopRequest
from tests.kit import WorkerFailed

STEPS, EVERY = 20, 3
CONFIG = f"""\
model: {{name: mlp, hidden: [32]}}
data: {{name: digits}}
objective: {{name: classification}}
optimizer: {{name: adamw, lr: 0.01}}
training: {{steps: {STEPS}, batch_size: 72, validate_every: 0, resume: auto, shares: equal, pace: equal}}
checkpoint: {{every: {EVERY}}}
recording: {{report: false}}
launch: {{threads: 1, timeout: 60s}}
run: {{directory: run}}
"""
MOMENTS = {
    "a step": (Session, "record", STEPS - 2),
    "writing": (store, "write", 5),
    "syncing": (store, "seal", 5),
    "reporting": (Tally, "report", 5),
    "removing": (store.CheckpointStore, "conclude", 5),
}
"""Where a worker may be killed: before one of the first so many calls of a function."""
KEEP_THE_HOSTS = ("nothing", "swapped disks")
CHANGES = (*KEEP_THE_HOSTS, "a lost disk", "a copied disk", "a host more", "a host fewer", "other workers")


class Start(NamedTuple):
    """One start of the command. A host is a working folder."""

    hosts: tuple[Path, ...]
    per_host: int
    settings: tuple[str, ...] = ()
    kill: tuple[int, str, int] | None = None
    """A process, a moment, and the number of the call."""
    full: tuple[int, int] | None = None
    """A host, and the first step whose checkpoint it has no room for."""

    @property
    def size(self):
        return len(self.hosts) * self.per_host


def in_a_worker(start):
    rank = int(os.environ["RANK"])
    host, place = divmod(rank, start.per_host)
    os.environ.update(LOCAL_RANK=str(place), LOCAL_WORLD_SIZE=str(start.per_host), GLOO_SOCKET_IFNAME="lo")
    os.chdir(start.hosts[host])
    if start.full is not None and start.full[0] == host:
        fill_the_disk(start.full[1])
    if start.kill is not None and start.kill[0] == rank:
        die_in(*MOMENTS[start.kill[1]][:2], start.kill[2])
    note_the_result(Path(f"result of {place}"))
    return work([str(start.hosts[0].parent / "run.yaml"), *start.settings], StopRequest())


def note_the_result(path):
    write = Session._write_results

    def noting(session, module):
        session.attached.weights.reshard()
        path.write_text(sha256_of({name: each.detach() for name, each in module.named_parameters()}))
        return write(session, module)

    Session._write_results = noting


def results(start):
    """Returns the hashes of the models with which the workers have ended."""
    return {(host / f"result of {place}").read_text() for host in start.hosts for place in range(start.per_host)}


def fill_the_disk(first_step):
    write = store.write

    def without_room(path, content):
        if int(path.parent.name.removeprefix("step_").partition(".")[0]) >= first_step:
            raise OSError(errno.ENOSPC, "No space left on device", str(path))
        write(path, content)

    store.write = without_room


def die_in(owner, name, number):
    original, calls = getattr(owner, name), count(1)

    def dying(*arguments, **options):
        if next(calls) == number:
            os.kill(os.getpid(), signal.SIGKILL)
        return original(*arguments, **options)

    setattr(owner, name, dying)


def begin(launched, start):
    """Runs one start. Returns the workers' outcomes, none after a kill, and what the first host has printed in it."""
    (start.hosts[0].parent / "run.yaml").write_text(CONFIG)
    for host in start.hosts:
        host.mkdir(exist_ok=True)
    console = start.hosts[0] / "run" / "logs" / "console.log"
    before, outcomes = len(console.read_text()) if console.exists() else 0, []
    with suppress(*[WorkerFailed] * (start.kill is not None)):
        outcomes = launched(start.size, in_a_worker, start)
    return outcomes, console.read_text()[before:] if console.exists() else ""


def with_trouble(start, draw: random.Random):
    """Returns a start that ends early, by a kill or else by a stop."""
    moment = draw.choice(list(MOMENTS))
    process = draw.randrange(start.size)
    if moment != "a step":  # these happen in a folder's first process
        process -= process % start.per_host
    full = (draw.randrange(len(start.hosts)), draw.randrange(STEPS)) if draw.random() < 0.3 else None
    kill = process, moment, draw.randint(1, MOMENTS[moment][2])
    return start._replace(settings=(*start.settings, f"training.stop_after={STEPS - 2}"), kill=kill, full=full)


def changed(start, change, draw: random.Random):
    """Does something to the hosts' disks, and returns the next start."""
    hosts = list(start.hosts)
    if change == "a host more" or (len(hosts) == 1 and change != "nothing"):
        names = (hosts[0].with_name(f"new {number}") for number in count())
        hosts.insert(draw.randint(0, len(hosts)), next(each for each in names if not each.exists()))
        return start._replace(hosts=tuple(hosts))
    one, other = draw.sample(hosts, 2) if len(hosts) > 1 else (None, None)
    if change == "swapped disks":
        first, second = hosts.index(one), hosts.index(other)
        hosts[first], hosts[second] = other, one
    if change in ("a lost disk", "a copied disk"):
        shutil.rmtree(one)
    if change == "a copied disk":
        shutil.copytree(other, one)
    if change == "a host fewer":
        hosts.remove(one)
    return start._replace(hosts=tuple(hosts), per_host=3 - start.per_host if change == "other workers" else start.per_host)
