"""`disttrain attach` before real Ray programs. Two nodes have different names, and share the loopback of `make test-ray`."""

import os
import re
import secrets
import subprocess
import sys
from contextlib import contextmanager
from functools import cache
from pathlib import Path

import pytest

from tests.launch.launchers import ROOT

pytestmark = [pytest.mark.slow, pytest.mark.ray]

PROGRAM = str(Path(__file__).with_name("program.py"))
RAY = Path(sys.executable).with_name("ray")
ATTACH = [sys.executable, "-m", "disttrain", "attach", "strategy.name=quantized"]
HEAD = "127.0.0.1:6380"
SEARCH_PATH = os.pathsep.join([*os.environ.get("PYTHONPATH", "").split(os.pathsep), str(ROOT)])
VARIABLES = {"PYTHONPATH": SEARCH_PATH, "PROGRAMS_PATH": SEARCH_PATH, "GLOO_SOCKET_IFNAME": "lo", "OMP_NUM_THREADS": "1"}
VARIABLES |= {"RAY_USAGE_STATS_ENABLED": "0", "TORCHDYNAMO_DISABLE": "1"}
VARIABLES |= {"RAY_AUTH_MODE": "token", "RAY_AUTH_TOKEN": secrets.token_hex(32)}
DRIVE = "from tests.programs.on_ray.program import drive\n"


def start(*command, host=None, **variables):
    named = ["unshare", "--uts", "sh", "-c", f'hostname {host} && exec "$@"', "sh"] if host else []
    environment = os.environ | VARIABLES | variables
    return subprocess.Popen([*named, *command], env=environment, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True)


def output_of(process):
    output = process.communicate(timeout=200)[0]
    assert process.returncode == 0, output
    return output


def bits_in(output):
    return float(re.search(r"bits: (\S+)", output)[1])


@contextmanager
def two_nodes(*before, dashboard=False):
    """Yields what their start has printed."""
    os.environ.pop("RAY_ENABLE_WINDOWS_OR_OSX_CLUSTER", None)  # an earlier test's local Ray has set it, to keep other nodes out
    common = [*before, RAY, "start", "--num-cpus=0", "--object-store-memory=100000000", "--node-ip-address=127.0.0.1"]
    head = ["--head", "--port=6380", f"--include-dashboard={dashboard}", '--resources={"a": 8}']
    try:
        said = output_of(start(*common, *head, host="a"))
        other = [f"--address={HEAD}", '--resources={"b": 8}', "--dashboard-agent-listen-port=0"]
        yield said + output_of(start(*common, *other, "--min-worker-port=20000", "--max-worker-port=20999", host="b"))
    finally:
        output_of(start(RAY, "stop", "--force"))


@cache
def bits_under_torchrun(library):
    torchrun = [*ATTACH, "torchrun", "--nnodes=2", "--nproc-per-node=2", "--master-addr=127.0.0.1", "--master-port=29511"]
    hosts = [start(*torchrun, f"--node-rank={number}", PROGRAM, library) for number in range(2)]
    return bits_in("".join(map(output_of, hosts)))


def closing_lines_of(output):
    assert output.count("between hosts") == 1, output
    assert "it has trained neither" not in output
    assert "without disttrain" not in output
    lines = output[output.rindex("disttrain: in Ray's actor Learner:") :]
    assert re.search(r"between hosts .* less", lines), output
    return lines.splitlines()


class TestOnARunningCluster:
    @pytest.fixture(scope="class", autouse=True)
    @staticmethod
    def cluster():
        with two_nodes(dashboard=True):
            yield

    @pytest.mark.parametrize(("library", "hosts"), [("fsdp2", "aabb"), ("zero3", "aabb"), ("fsdp2", "abba")])
    def test_a_driver_that_joins_sends_what_torchrun_sends(self, library, hosts):
        output = output_of(start(*ATTACH, PROGRAM, library, hosts, RAY_ADDRESS=HEAD))
        assert bits_in(output) == pytest.approx(bits_under_torchrun(library), rel=0.03)
        assert bits_in(output) < 7
        assert "4 processes in 2 hosts" in output
        assert "repeated" not in "".join(line for line in output.splitlines() if "in 2 hosts" in line), "one actor speaks"
        assert all(line.startswith("disttrain: ") for line in closing_lines_of(output))

    def test_a_job_gets_the_strategy_beside_a_search_path_of_its_own(self):
        submit = ["ray", "job", "submit", "--address=http://127.0.0.1:8265"]
        submit.append(f'--runtime-env-json={{"env_vars": {{"PYTHONPATH": "{SEARCH_PATH}"}}}}')
        output = output_of(start(*ATTACH, *submit, "--", sys.executable, PROGRAM, "fsdp2", "aabb"))
        assert bits_in(output) == pytest.approx(bits_under_torchrun("fsdp2"), rel=0.03)
        assert closing_lines_of(output)

    def test_an_actor_that_is_not_reached_is_named_before_it_works(self):
        program = f"""
import ray, sys, time
class Critic:
    def work(self): time.sleep(1)
options = {{"num_cpus": 0, "resources": {{"b": 1}}, "runtime_env": {{"py_executable": "{sys.executable} -E"}}}}
critic = ray.remote(Critic).options(**options).remote()
ray.get(critic.work.remote())
print("has worked", flush=True)
"""
        output = output_of(start(*ATTACH, sys.executable, "-c", program, RAY_ADDRESS=HEAD))
        assert output.index("Ray's actor Critic on b runs without disttrain") < output.index("has worked")


def test_the_command_before_ray_start_reaches_a_plain_drivers_actors():
    with two_nodes(*ATTACH) as said:
        program = DRIVE + "print('bits:', drive('fsdp2', 'aabb', own_path=False))"
        output = output_of(start(sys.executable, "-c", program, RAY_ADDRESS=HEAD))
    assert said.count("get the strategy until `ray stop`") == 2
    assert "it has trained neither" not in said
    assert bits_in(output) == pytest.approx(bits_under_torchrun("fsdp2"), rel=0.03)


def test_a_driver_that_starts_ray_has_one_host():
    program = DRIVE + "drive('fsdp2', 'aa', address='local', num_cpus=0, resources={'a': 2}, include_dashboard=False)"
    alone = output_of(start(*ATTACH, sys.executable, "-c", program))
    assert "one host" in alone
    assert "ray stop" not in alone
    assert "it has trained neither" not in alone
    compressed = output_of(start(*ATTACH, "strategy.group_size=1", sys.executable, "-c", program))
    assert re.search(r"in Ray's actor Learner:\n.*trained.*\n.*sent per worker .* less", compressed), compressed
