"""Blocks on Ray: the bits of one process, whatever happens to Ray's processes; and no hang."""

import os
import shutil
import signal
import socket
import subprocess
import sys
import tempfile
import time
import uuid
from contextlib import contextmanager, suppress
from importlib.util import find_spec
from pathlib import Path

import pytest
import torch

from disttrain.compression import compressors
from disttrain.core.errors import UserError
from disttrain.federated.algorithms.fedamd import FedAMD
from disttrain.federated.algorithms.fedavg import FedAvg
from disttrain.federated.algorithms.scallion import SCAFCOM
from disttrain.federated.curriculum import EasyFirstConfig, Ordered, PacingConfig
from disttrain.federated.ray_engine import RayEngine
from disttrain.federated.rounds import EngineFailed, SerialEngine
from disttrain.worlds.process import ray_cluster as ray_cluster
from tests.federated.faults import Faulty
from tests.federated.quadratics import federation, run
from tests.federated.states import equal
from tests.simulation.commands import CONFIG, algorithm, federate
from tests.training.small_run import summary_of

pytestmark = [pytest.mark.ray, pytest.mark.skipif(find_spec("ray") is None, reason="needs Ray")]
ALGORITHMS = [
    FedAvg(),
    SCAFCOM(compressor=compressors["top_k"](ratio=0.2)),
    FedAMD(),
    Ordered(FedAvg(), EasyFirstConfig(), reports=PacingConfig()),
]
N, D, BLOCK = 14, 5, 3


@pytest.fixture(scope="module")
def cluster():
    """Two processes, which take seconds to start and serve all tests."""
    with ray_cluster.joined(None, "", 300.0, cpus=2) as joined:
        yield joined


@pytest.fixture(scope="module")
def problem(cluster, tmp_path_factory):
    return Faulty(tmp_path_factory.mktemp("faults"), N, D)


@pytest.fixture
def fault(problem):
    """Let a client have a fault in its next round."""
    yield lambda kind, client: (problem.folder / f"{kind}{client}").touch()
    assert not list(problem.folder.iterdir()), "it happened"


def serial(problem, number):
    return federation(ALGORITHMS[number], problem, cohort=11, serial=True, block_size=BLOCK, seed=number)


def on_ray(problem, number):
    fed = serial(problem, number)
    fed.engine = RayEngine(SerialEngine(ALGORITHMS[number], problem))
    return fed


@pytest.mark.parametrize("number", range(len(ALGORITHMS)))
def test_it_gives_the_bits_of_one_process(problem, number):
    equal(run(serial(problem, number), 5), run(on_ray(problem, number), 5))


def test_a_process_that_dies_in_mid_round_does_not_show_in_one_bit(problem, fault):
    plain, fed = run(serial(problem, 1), 2), run(on_ray(problem, 1), 1)
    fault("die", int(plain.config.participation.cohort(plain.clients, plain.sizes, 11, 1, 1)[4]))
    run(fed, 1)
    equal(plain, fed)


def test_a_block_whose_process_dies_too_often_is_lost(problem, fault, monkeypatch):
    monkeypatch.setattr("disttrain.federated.ray_engine.RETRIES", 0)
    fed = on_ray(problem, 1)
    cohort = fed.config.participation.cohort(fed.clients, fed.sizes, 11, 1, 0)
    fault("die", int(cohort[4]))
    report = fed.step()
    assert (report.clients_used, report.clients_lost, report.clients_dropped) == (8, 3, 3)
    assert not fed.kept["control"][cohort[3:6]].any()
    torch.testing.assert_close(fed.server["c"], fed.kept["control"].mean(0))


def test_a_client_that_never_answers_is_dropped_at_the_deadline_and_nothing_hangs(problem, fault):
    fed = run(on_ray(problem, 1), 1)
    cohort = fed.config.participation.cohort(fed.clients, fed.sizes, 11, 1, 1)
    before = fed.kept["control"][cohort[6:9]].clone()
    fault("hang", int(cohort[7]))
    fed.engine.timeout, start = 5.0, time.monotonic()
    report = fed.step()
    assert time.monotonic() - start < 100
    assert (report.clients_used, report.clients_dropped) == (8, 3)
    assert torch.equal(fed.kept["control"][cohort[6:9]], before)
    fed.engine.timeout = 300.0
    assert fed.step().clients_used == 11, "a new process has taken the place of the busy one"


def test_what_clients_raise_ends_the_run_with_a_reason(problem, fault):
    fed = on_ray(problem, 0)
    first = int(fed.config.participation.cohort(fed.clients, fed.sizes, 11, 0, 0)[0])
    fault("raise", first)
    with pytest.raises(EngineFailed, match=r"ZeroDivisionError: no such luck \(faults.py, line \d+, in boom\); in the block of"):
        fed.step()
    fault("mistake", first)
    with pytest.raises(UserError, match=r"^only you can mend this$"):
        fed.step()
    assert fed.step().clients_used == 11, "the processes are none the worse"


def test_what_cannot_be_sent_is_said(problem):
    fed = serial(problem, 0)
    fed.engine = RayEngine(SerialEngine(FedAvg(), (x for x in "a generator")))
    with pytest.raises(EngineFailed, match="cannot be sent to Ray"):
        fed.step()


def test_an_address_where_somebody_else_listens():
    with socket.create_server(("127.0.0.1", 0)) as server:
        address = f"127.0.0.1:{server.getsockname()[1]}"
        with pytest.raises(UserError, match=r"^there: somebody listens there, but no Ray cluster answered within 1 s"):
            ray_cluster._try_out(address, "there: ", 1.0)


OWN = """
from torch import nn
def model():
    layers = [nn.Flatten(), nn.Linear(64, 16), nn.ReLU(), nn.Dropout(0.2), nn.Linear(16, 10)]
    class Own(nn.Module):  # which no other process can import
        def __init__(self):
            super().__init__()
            self.layers, self.scale = nn.Sequential(*layers), lambda x: 0.9 * x
        def forward(self, x):
            return self.scale(self.layers(x))
    return Own()
"""


@pytest.fixture
def config(tmp_path):
    path = tmp_path / "small.yaml"
    path.write_text(CONFIG)
    return path


def test_a_run_of_the_users_own_model_has_the_bits_of_one_process_and_resumes(cluster, config, tmp_path, monkeypatch):
    (tmp_path / "own_model_of_a_test.py").write_text(OWN)
    monkeypatch.syspath_prepend(str(tmp_path))
    options = ("model={name: import, target: own_model_of_a_test:model}", *algorithm("scafcom", "compressor={name: top_k}"))
    assert federate(config, tmp_path / "whole", *options, "federated.engine=serial") == 0
    for setting in ("training.stop_after=5", "training.resume=auto"):
        assert federate(config, tmp_path / "halves", *options, "federated.engine=ray", setting) == 0
    whole, halves = summary_of(tmp_path / "whole"), summary_of(tmp_path / "halves")
    assert whole["weights_sha256"] == halves["weights_sha256"]
    assert (halves["engine"], halves["clients_dropped"], halves["bytes_up"]) == ("ray", 0, whole["bytes_up"])


def descendants(mark):
    """Processes whose environment has the mark."""
    found = []
    for path in Path("/proc").glob("[0-9]*/environ"):
        with suppress(OSError):
            if mark.encode() in path.read_bytes():
                found.append(int(path.parent.name))
    return found


@contextmanager
def running(config, folder):
    """The command on a Ray of its own, after some rounds; it would go on for very long."""
    mark = f"DISTTRAIN_TEST_MARK={uuid.uuid4()}"
    settings = ["federated.engine=ray", "federated.rounds=1000000", "recording.log_every=1"]
    command = [sys.executable, "-m", "disttrain.cli", "federated", str(config), f"run.directory={folder}", *settings]
    environment = os.environ | dict([mark.split("=")])
    process = subprocess.Popen(command, env=environment, text=True, stdout=subprocess.DEVNULL, stderr=subprocess.PIPE)
    try:
        end = time.monotonic() + 240
        while not (folder / "metrics.jsonl").exists() or not (folder / "metrics.jsonl").read_text():
            assert process.poll() is None, process.stderr.read()
            assert time.monotonic() < end
            time.sleep(0.5)
        assert len(descendants(mark)) > 4
        yield process, mark
    finally:
        for pid in descendants(mark):
            with suppress(OSError):
                os.kill(pid, signal.SIGKILL)
        process.wait(10)
        process.stderr.close()


def gone(mark):
    """Whether nothing is left before long. Ray's agents would end by themselves after about a minute."""
    end = time.monotonic() + 40
    while descendants(mark) and time.monotonic() < end:
        time.sleep(0.5)
    return not descendants(mark)


def test_ctrl_c_saves_and_leaves_no_process(config, tmp_path):
    with running(config, tmp_path / "run") as (process, mark):
        process.send_signal(signal.SIGINT)
        assert process.wait(120) == 143
        assert gone(mark)
    assert summary_of(tmp_path / "run")["status"] == "stopped"


def test_a_killed_driver_leaves_no_process(config, tmp_path):
    with running(config, tmp_path / "run") as (process, mark):
        process.kill()
        assert process.wait(10) == -signal.SIGKILL
        assert gone(mark)


def test_a_ray_that_dies_ends_the_run(config, tmp_path):
    with running(config, tmp_path / "run") as (process, mark):
        raylet = [pid for pid in descendants(mark) if "raylet/raylet" in Path(f"/proc/{pid}/cmdline").read_text()]
        os.kill(raylet[0], signal.SIGKILL)
        assert process.wait(200) == 1
        assert gone(mark)


def test_a_cluster_that_was_there_before_is_joined_and_left_running(config, tmp_path):
    """Ray's own command starts it, and the run is the same as in one process."""
    ray = str(Path(sys.executable).with_name("ray"))
    mark = f"DISTTRAIN_TEST_MARK={uuid.uuid4()}"
    environment = os.environ | dict([mark.split("=")]) | {"RAY_AUTH_MODE": "token", "RAY_AUTH_TOKEN": uuid.uuid4().hex}
    place = tempfile.mkdtemp(prefix="disttrain-ray-", dir="/tmp")  # elsewhere others' `ray.init()` would look for it later
    head = [ray, "start", "--head", f"--port={free_port()}", "--num-cpus=4", "--include-dashboard=false", f"--temp-dir={place}"]
    command = [sys.executable, "-m", "disttrain.cli", "federated", str(config), "launch.threads=1"]
    address = ["federated.engine=ray", f"federated.ray.address=127.0.0.1:{head[3].rpartition('=')[2]}"]
    try:
        started = subprocess.run(head, env=environment, timeout=200, capture_output=True, text=True)
        assert started.returncode == 0, started.stdout + started.stderr
        for name, settings in (("one", []), ("two", address), ("three", address)):
            line = [*command, f"run.directory={tmp_path / name}", *settings]
            subprocess.run(line, env=environment, check=True, timeout=300, capture_output=True)
        one, *others = (summary_of(tmp_path / name)["weights_sha256"] for name in ("one", "two", "three"))
        assert others == [one, one]
        lines = [Path(f"/proc/{pid}/cmdline").read_text() for pid in descendants(mark)]
        assert any("gcs_server" in line for line in lines), "the cluster is somebody else's"
    finally:
        marked = set(descendants(mark))
        for pid in marked | children(marked):  # Ray's agents have written over their environment
            with suppress(OSError):
                os.kill(pid, signal.SIGKILL)
        shutil.rmtree(place, ignore_errors=True)


def children(parents):
    """Processes whose parent is one of these."""
    found = set()
    for path in Path("/proc").glob("[0-9]*/stat"):
        with suppress(OSError):
            if int(path.read_text().rpartition(")")[2].split()[1]) in parents:
                found.add(int(path.parent.name))
    return found


def free_port():
    """One that was free a moment ago."""
    with socket.create_server(("127.0.0.1", 0)) as server:
        return server.getsockname()[1]
