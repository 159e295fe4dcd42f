"""What follows a crash in an elastic run: what the others learn of it, and where ``--max-restarts`` gets the state."""

import json
import logging
import re
import signal
from contextlib import closing, suppress
from functools import partial

import psutil
import pytest

from disttrain.elastic_runs.worlds.entering import start_elastic_world
from disttrain.hub.protocol.announcements import RoundAnnouncer
from disttrain.hub.protocol.messages import Notice, Record
from disttrain.hub.protocol.run_state import RunState, new_spec
from disttrain.hub.store.joining import OwnHub, new_line, open_store
from disttrain.launch.supervision import failure_reason, public_failure_reason
from disttrain.recording.run_folder import RunFolder
from disttrain.worlds.process.rank_info import RankInfo
from disttrain.worlds.process.shutdown import report_failure
from tests.hub.store.memory import MemoryStore
from tests.launch.launchers import ENVIRONMENT
from tests.launch.programs import Program, command_by_forks
from tests.waiting import wait_until

slow = pytest.mark.slow
ROW, STEERING = "Jane Doe has measles", "a\x1b[2J\x9b\u202eb\nc"
CONFIG = """
imports: [crashing]
objective: {name: crashing}
model: {name: gpt, width: 16, layers: 1, heads: 2}
data: {name: text, paths: [../text.txt], sequence_length: 8}
optimizer: {name: sgd, lr: 0.1}
strategy: {name: local_sgd, period: 2}
training: {steps: 12, batch_size: 2, validate_every: 0}
checkpoint: {every: 4}
recording: {report: false}
launch: {threads: 1, timeout: 9}
"""
CRASHING = f"""
import os, pathlib, time
from typing import ClassVar, Literal
from disttrain.tasks.objectives import NextToken, objectives

@objectives.register
class Crashing(NextToken):
    name: Literal["crashing"] = "crashing"
    calls: ClassVar[int] = 0
    def __call__(self, model, inputs, targets):
        Crashing.calls += 1
        time.sleep(0.1 * os.path.exists("../slowly"))
        if (file := pathlib.Path("crash")).exists() and Crashing.calls >= int(file.read_text() or 0):
            file.unlink()
            raise ValueError("{ROW}")
        return super().__call__(model, inputs, targets)
"""


class Host:
    """A command in a folder of its own. Its worker raises once there is a file `crash`, after so many steps as that says."""

    def __init__(self, server, folder, *arguments, crash_at=None):
        self.folder = folder
        folder.mkdir()
        (folder / "run.yaml").write_text(CONFIG)
        (folder / "crashing.py").write_text(CRASHING)
        if crash_at is not None:
            (folder / "crash").write_text(str(crash_at))
        self.program = Program(server, partial(command_by_forks, folder, *arguments, "run.directory=out"), ENVIRONMENT)

    @property
    def line(self):
        return wait_until(lambda: re.findall(r"disttrain join (run-\S+)", self.program.errors_so_far()), 60)[-1]

    @property
    def said(self):
        return self.program.output_so_far() + self.program.errors_so_far()

    def hear(self, words, times=1):
        wait_until(lambda: self.said.count(words) >= times, 90)

    def await_a_checkpoint(self):
        wait_until(RunFolder(self.folder / "out").holds_checkpoints, 60)

    def crash(self):
        (self.folder / "crash").touch()

    def signal(self, number):
        launcher = psutil.Process(self.program.pid)
        for each in (launcher, *launcher.children()):
            each.send_signal(number)

    def end(self, code=0):
        said = "".join(self.program.communicate(120))
        assert self.program.returncode == code, said
        return said

    @property
    def summary(self):
        return json.loads((self.folder / "out/summary.json").read_text())


@pytest.fixture
def host(server, tmp_path):
    (tmp_path / "text.txt").write_text("".join(f"{n} times 7 is {n * 7}.\n" for n in range(500)))
    hosts = []

    def start(name, *arguments, **options):
        hosts.append(Host(server, tmp_path / name, *arguments, "--name", name, **options))
        return hosts[-1]

    yield start
    for each in hosts:
        with suppress(psutil.NoSuchProcess):
            each.signal(signal.SIGKILL)
        print("-----", *each.program.communicate(10), sep="\n")


@pytest.fixture
def two_hosts(host, tmp_path):
    """Starts two that train slowly, until the test calls the third result."""

    def start(first=(), second=(), has_own_hub=False):
        (tmp_path / "slowly").touch()
        north = host("north", *TRAIN, "training.steps=300", *(() if has_own_hub else ("--hub", hub.address)), *first)
        south = host("south", "join", north.line, "--yes", *second)
        south.hear("(south) takes part")
        return north, south, (tmp_path / "slowly").unlink

    with OwnHub("127.0.0.1", tmp_path / "hub") as hub:
        yield start


TRAIN, RESTART = ("train", "run.yaml", "--elastic"), ("--max-restarts", 1)


def test_a_lone_site_continues_from_its_checkpoint(host):
    said = host("north", *TRAIN, *RESTART, crash_at=11).end()
    assert re.search("continuing from step [48] ", said)
    assert "the line for joining stays the same (0 restarts left)" in said


@slow
@pytest.mark.parametrize("crash_at", [1, 11])
def test_a_restart_changes_no_weight(host, crash_at):
    crashed, sound = host("north", *TRAIN, *RESTART, crash_at=crash_at), host("south", *TRAIN)
    assert "begins the run again" in crashed.end()
    sound.end()
    assert crashed.summary["weights_sha256"] == sound.summary["weights_sha256"]


@slow
def test_the_others_learn_only_the_kind_of_error_and_a_host_that_has_joined_restarts_alone(two_hosts, host):
    north, south, hurry = two_hosts(second=RESTART)
    north.crash()
    assert ROW in north.end(1)
    south.await_a_checkpoint()
    south.hear("north is lost: it has failed with ValueError")
    assert ROW not in south.said
    south.crash()
    south.hear("workers can join by")
    late = host("west", "join", north.line, "--yes")
    late.await_a_checkpoint()
    hurry()
    assert "continuing from step" in south.end()
    late.end()
    assert south.summary["weights_sha256"] == late.summary["weights_sha256"]


@slow
def test_if_the_hub_ends_with_the_first_host_the_other_prints_a_new_line(two_hosts):
    north, south, hurry = two_hosts(second=RESTART, has_own_hub=True)
    north.crash()
    north.hear("serves the hub for the others")
    south.await_a_checkpoint()
    south.crash()
    assert south.line != north.line
    hurry()
    assert "the run gets a new line" in south.end()
    assert south.summary["status"] == "finished"


@slow
@pytest.mark.parametrize("fate", ["crashes", "sleeps", "sleeps unnoticed"])
def test_another_host_follows_the_first_into_its_new_attempt(two_hosts, fate):
    north, south, hurry = two_hosts(RESTART, RESTART)
    north.await_a_checkpoint()
    if fate == "crashes":
        south.crash()
    else:
        south.signal(signal.SIGSTOP)
    if fate == "sleeps":
        north.hear("it fell silent")
    psutil.Process(north.program.pid).children()[0].kill()
    north.hear("the line for joining stays the same")
    south.signal(signal.SIGCONT)
    south.hear("this one joins it")
    north.hear("south joins", times=2)
    hurry()
    north.end()
    south.end()
    assert north.summary["weights_sha256"] == south.summary["weights_sha256"]


def test_a_worker_enters_the_attempt_in_which_it_was_enrolled(tmp_path):
    """Its number would be another worker's in the next one, or nobody's."""
    line = new_line(str(tmp_path / "store"))
    with open_store(line) as store, closing(RunState.open(store, None, new_spec(1))) as failed:
        number = failed.enrol("elsewhere")
        variables = RankInfo(number, 1, meeting_point=line.text(), attempt=failed.failed_attempts).variables("", 0)
        failed.end_attempt()
        with open_store(line) as other, closing(RunState.open(other, None, new_spec(2))):
            world = start_elastic_world(RankInfo.from_environment(variables), "gloo", 30)
        with closing(world.log.run_state):
            assert (world.log.run_state.spec.place, world.site_slot.place) == (failed.spec.place, "elsewhere")


@slow
def test_a_host_without_a_checkpoint_says_why_it_does_not_restart(two_hosts):
    north, south, _ = two_hosts(("checkpoint.every=0",), RESTART)
    north.crash()
    north.end(1)
    south.crash()
    assert re.search("--max-restarts cannot help: .* this host has no checkpoint", south.end(1))


@pytest.mark.parametrize(
    ("error", "told"),
    [
        (KeyError(ROW), "it has failed with KeyError"),
        (OSError(28, "No space left", ROW), "its disk cannot be written"),
        (MemoryError(ROW), "it has run out of memory"),
        (None, "it ended with exit code 1"),
    ],
)
def test_an_errors_text_stays_on_its_host(tmp_path, error, told):
    (tmp_path / "logs").mkdir()
    (tmp_path / "logs/rank0.log").write_text(ROW)
    if error is not None:
        report_failure(error, RankInfo(), tmp_path)
    assert ROW in failure_reason(0, 1, tmp_path)
    assert public_failure_reason(0, 1, tmp_path) == told


def test_nothing_in_a_notice_or_a_record_steers_a_terminal_and_the_record_keeps_its_digest(caplog):
    assert Notice.decode(json.dumps({"kind": "gone", "nonce": "", "text": STEERING}).encode()).text == "a [2J  b c"
    record = Record.decode(Record(number=1, members=[0], lost={1: STEERING}).encode())
    assert record.lost == {1: STEERING}
    with closing(RunState.open(MemoryStore(), None, new_spec(2))) as run_state, caplog.at_level(logging.INFO):
        RoundAnnouncer(run_state, 0).announce_others(run_state.newest, record)
    assert "is lost: a [2J  b c;" in caplog.text
