"""What a worker settles before it trains: where it listens, and how many threads it has."""

import os
import subprocess
from types import SimpleNamespace

import pytest
import torch

from disttrain.worlds.process import rendezvous
from disttrain.worlds.process.network import listen_on
from disttrain.worlds.process.start import start_cpu, threads_asked_for
from tests.cli.launch.launchers import FOREIGN


@pytest.fixture(autouse=True)
def fresh(monkeypatch):
    """No launcher, no choice of the user's; what a test sets is forgotten."""
    environment = {name: value for name, value in os.environ.items() if not name.startswith((*FOREIGN, "OMP", "GLOO", "NCCL"))}
    monkeypatch.setattr(os, "environ", environment)
    threads = torch.get_num_threads()
    yield
    torch.set_num_threads(threads)


@pytest.mark.parametrize(
    ("interface", "one_host", "users", "expected"),
    [(None, True, None, "lo"), (None, False, None, None), (None, True, "eth7", "eth7"), ("lo", False, "eth7", "lo")],
)
def test_workers_of_one_host_listen_on_the_loopback_unless_told_otherwise(interface, one_host, users, expected):
    os.environ |= {"GLOO_SOCKET_IFNAME": users} if users else {}
    listen_on(interface, one_host)
    assert os.environ.get("GLOO_SOCKET_IFNAME") == expected
    assert os.environ.get("NCCL_SOCKET_IFNAME") == (expected if expected != "eth7" else "lo")


def test_threads_are_the_configs_else_the_users_else_a_share_of_the_cores():
    cores = len(os.sched_getaffinity(0))
    assert start_cpu(None, local_world_size=1) == cores
    assert start_cpu(None, local_world_size=cores + 1) == 1
    os.environ["OMP_NUM_THREADS"] = "3,1"
    assert start_cpu(None, local_world_size=1) == 3
    assert start_cpu(2, local_world_size=1) == 2


@pytest.mark.parametrize("users", [{}, {"OMP_NUM_THREADS": "1"}])
def test_torchruns_own_choice_of_one_thread_is_not_taken_for_the_users(monkeypatch, users):
    os.environ |= {"TORCHELASTIC_RUN_ID": "7", "OMP_NUM_THREADS": "1"}
    with subprocess.Popen(["cat"], env=users, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True, bufsize=1) as torchrun:
        print("it has its environment once it answers", file=torchrun.stdin)
        torchrun.stdout.readline()
        monkeypatch.setattr(os, "getppid", lambda: torchrun.pid)
        assert threads_asked_for() == (1 if users else None)


@pytest.mark.parametrize(("named", "expected"), [({}, "wg0"), ({"NCCL_SOCKET_IFNAME": "ib0"}, "ib0")])
def test_nccl_takes_the_way_to_the_other_hosts_too(monkeypatch, named, expected):
    monkeypatch.setattr(os, "environ", dict(named))
    for name, answer in {"_host_of": None, "own_address": "10.0.0.2", "interface_of": "wg0", "unreachable": None}.items():
        monkeypatch.setattr(rendezvous, name, lambda *_, answer=answer, **__: answer)
    rendezvous.connect_hosts(SimpleNamespace(store=None, gather=lambda facts: [facts]))
    assert os.environ["NCCL_SOCKET_IFNAME"] == expected
