"""A federated study of a tiny model. Its owner and sites are real commands, each in a process and a folder of its own."""

import json
import os
import shutil
import time
from contextlib import chdir
from functools import partial
from pathlib import Path

import pytest

from disttrain.cli import main
from disttrain.hub.private.owner import invite, revoke
from disttrain.hub.protocol.connection import Connection
from disttrain.hub.store.joining import JoinLine, OwnHub
from disttrain.recording.run_folder import read_metrics
from disttrain.training.federated.consortium.site import FederatedSite
from tests.hosts import ENVIRONMENT
from tests.hub.store.backups import back_up, put_back
from tests.launch.programs import Program
from tests.waiting import wait_until

NAMES = ("east", "north", "south")
TINY = """
model: {name: gpt, width: 16, layers: 1, heads: 2, dropout: 0.1}
data: {name: answers, paths: [east.jsonl, north.jsonl, south.jsonl], sequence_length: 16}
federated: {clients: 3, cohort: 3, rounds: 5, local_steps: 2, batch_size: 4}
training: {validate_every: 2}
recording: {report: false}
"""
COMPRESSED = ("federated.up.name=sign", "federated.down.name=low_bit")
TWO_SUFFICE, ONE_SUFFICES = "federated.min_sites=2", "federated.min_sites=1"
CRASHED = 9


def rows_of(site):
    return "".join(json.dumps({"prompt": f"{n}*{site}=", "completion": str(n * site)}) + "\n" for n in range(20 + 3 * site))


def command(folder, arguments, faults=()):
    os.chdir(folder)
    for fault in faults:
        fault()
    main(list(map(str, arguments)))


def crash_at(prefix, is_after):
    """Ends the process just before or after it creates an object."""
    create = Connection.create

    def crashing(self, name, *more):
        created = create(self, name, *more) if is_after or not name.startswith(prefix) else None
        return os._exit(CRASHED) if name.startswith(prefix) else created

    Connection.create = crashing


def answering(change, *arguments):
    """Lets a site call ``change`` with the round and its answer, before it sends that."""
    send = FederatedSite._send

    def changed(self, call, answer):
        change(call.round, answer, *arguments)
        send(self, call, answer)

    FederatedSite._send = changed


def held_up(round, answer, which, until):
    if round == which:
        wait_until(Path(until).exists, 600)


def slowly(round, answer, seconds):
    time.sleep(seconds)


def ended(program, code=0, seconds=120):
    """Returns all that a program has said."""
    said = "".join(program.communicate(seconds))
    assert program.returncode == code, said
    assert "Traceback" not in said, said
    return said


def owners_line(folder):
    (path,) = folder.glob(".disttrain/owner/*")
    return path.read_text().strip()


def summary_in(folder):
    (path,) = folder.glob("runs/*/summary.json")
    return json.loads(path.read_text())


def rounds_in(folder):
    path = folder / "runs/study/rounds.jsonl"
    return list({line["round"]: line["contributors"] for line in read_metrics(path)}.values()) if path.exists() else []


class Study:
    def __init__(self, server, folder):
        self.server, self.folder, self.hub_folder = server, folder, folder / "hub"
        self.hub = OwnHub("127.0.0.1", self.hub_folder)
        self.settings, self.programs, self.lines = (), [], {}
        for name in ("owner", "simulation"):
            (folder / name).mkdir()
            (folder / name / "study.yaml").write_text(TINY)
        for number, name in enumerate([*NAMES, "west", "yonder"]):
            (folder / name).mkdir()
            (folder / name / "ours.jsonl").write_text(rows_of(number))
            shutil.copy(folder / name / "ours.jsonl", folder / "simulation" / f"{name}.jsonl")

    def start(self, place, *arguments, faults=()):
        environment = ENVIRONMENT | {"XDG_CACHE_HOME": str(self.folder / place / "cache")}
        self.programs.append(Program(self.server, partial(command, self.folder / place, arguments, faults), environment))
        return self.programs[-1]

    def own(self, *settings, faults=()):
        self.settings = settings or self.settings
        owner = self.start("owner", "federated", "study.yaml", *self.settings, "--hub", self.hub.address, faults=faults)
        wait_until(lambda: "Invite" in owner.errors_so_far() or owner.poll() is not None)
        return owner

    @property
    def owner(self):
        return JoinLine.parse(owners_line(self.folder / "owner"))

    def join(self, name, *more, faults=()):
        if name not in self.lines:
            with chdir(self.folder / "owner"):
                self.lines[name] = invite(self.owner, name).text()
        return self.start(
            name, "join", self.lines[name], "data.paths=[ours.jsonl]", "recording.report=false", *more, faults=faults
        )

    def revoke(self, name):
        with chdir(self.folder / "owner"):
            revoke(self.owner, name)

    def back_up(self, is_atomic=True):
        return back_up(self.hub, self.hub_folder, self.folder / f"backup{time.monotonic_ns()}", is_atomic)

    def put_back(self, backup):
        self.hub = put_back(self.hub, self.hub_folder, backup)

    def simulate(self, *more):
        ended(self.start("simulation", "federated", "study.yaml", *self.settings, *more))

    def repeat(self, *more):
        self.simulate(*more, "--repeat", self.folder / "owner/runs/study")

    def hold(self, round, name="released"):
        """Returns a fault by which a site keeps its answer in that round until :meth:`release`."""
        return partial(answering, held_up, round, self.folder / name)

    def release(self, name="released"):
        (self.folder / name).touch()

    @property
    def rounds(self):
        return rounds_in(self.folder / "owner")

    def summary(self, place):
        return summary_in(self.folder / place)

    def assert_one_model(self, *sites):
        hashes = {place: self.summary(place)["weights_sha256"] for place in ("owner", "simulation", *sites)}
        assert len(set(hashes.values())) == 1, hashes


@pytest.fixture
def study(server, tmp_path):
    made = Study(server, tmp_path)
    yield made
    for program in made.programs:
        program.kill()
        print("-----", *program.communicate(10), sep="\n")
    made.hub.close()


def finish(*programs):
    return [ended(each) for each in programs]
