"""What a worker settles before it trains: where it listens, and how many threads it has."""

import os
import subprocess
import sys
from types import SimpleNamespace

import pytest
import torch

from disttrain.worlds.process import network, rendezvous
from disttrain.worlds.process.network import listen_on, selected_by
from disttrain.worlds.process.start import start_cpu, threads_asked_for
from tests.launch.launchers import FOREIGN, ROOT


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
    assert os.environ.get("NCCL_SOCKET_IFNAME") == (expected and "=lo")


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


CARDS = {"lo": "127.0.0.1", "eth0": "10.0.0.2", "eth1": "10.1.0.2", "eth10": "10.10.0.2", "ib0": "10.2.0.2"}


@pytest.fixture
def cards(monkeypatch):
    monkeypatch.setattr(network, "addresses", lambda: {name: [address] for name, address in CARDS.items()})
    monkeypatch.setattr(network, "interfaces", lambda: {name: "loopback" if name == "lo" else "network" for name in CARDS})


@pytest.mark.parametrize(("value", "expected"), [
    ("eth1", "eth1 eth10"), ("=eth1", "eth1"), ("ib,eth0", "eth0 ib0"), ("=eth1,eth0,ib", "eth0 eth1"), ("ib0:1,", "ib0"),
    ("^eth,lo", "ib0"), ("^=eth1,eth", "lo eth0 eth10 ib0"), ("wg", ""),
])  # fmt: skip
def test_nccls_filter_selects_by_prefixes_whole_names_or_exclusion(cards, value, expected):
    assert selected_by(value) == expected.split()


def connected(monkeypatch, given, cut_off=()):
    """Returns the interfaces of gloo and nccl on a host whose route to the first one leaves by eth0."""
    os.environ |= {f"{library}_SOCKET_IFNAME": value for library, value in given.items()}
    monkeypatch.setattr(rendezvous, "own_address", lambda *_, **__: CARDS["eth0"])
    monkeypatch.setattr(rendezvous, "_host_of", lambda store: None)
    monkeypatch.setattr(rendezvous, "unreachable", lambda gather, name: "a cannot reach b" if name in cut_off else "")
    rendezvous.connect_hosts(SimpleNamespace(store=None, gather=lambda facts: [facts]))
    return os.environ["GLOO_SOCKET_IFNAME"], os.environ["NCCL_SOCKET_IFNAME"]


@pytest.mark.parametrize(("given", "expected"), [
    ({}, ("eth0", "=eth0")),
    ({"GLOO": "eth1,ib0"}, ("eth1,ib0", "=eth1,ib0")),
    ({"NCCL": "ib"}, ("ib0", "ib")),
    ({"NCCL": "^eth"}, ("ib0", "^eth")),
    ({"NCCL": "ib,eth"}, ("eth0", "ib,eth")),
    ({"NCCL": "wg"}, ("eth0", "wg")),
    ({"NCCL": "ib", "GLOO": "eth1"}, ("eth1", "ib")),
])  # fmt: skip
def test_gloo_and_nccl_take_the_route_or_what_the_user_has_given_either(monkeypatch, cards, given, expected):
    assert connected(monkeypatch, given) == expected


def test_gloo_keeps_the_route_and_says_so_if_nccls_interface_leads_nowhere(monkeypatch, capsys, cards):
    assert connected(monkeypatch, {"NCCL": "ib"}, cut_off=["ib0"]) == ("eth0", "ib")
    assert "selects ib0, but gloo uses the route to the first host, because a cannot reach b" in capsys.readouterr().err


def test_the_import_changes_no_variable():
    """nccl's would reach all communicators of the program, and of its children."""
    program = "import os; before = dict(os.environ); import disttrain; assert os.environ == before"
    subprocess.run([sys.executable, "-c", program], env={"PATH": os.environ["PATH"]}, cwd=ROOT, check=True)
