"""Hosts as people have them: names that resolve to the loopback, other cards, IPv6, NAT, and links that break."""

import json
import os
import re
import sys
import time
from functools import partial

import pytest
import torch
import torch.distributed as dist

import disttrain
from disttrain import cli
from disttrain.config.templates import FILES
from disttrain.launch import worker
from disttrain.worlds.process import reachability, waiting
from disttrain.worlds.process.network import gloo_on, interfaces
from disttrain.worlds.process.rendezvous import prepare_gloo
from tests.hosts import PORT, workers_on
from tests.launch.launchers import digest, write_config
from tests.waiting import wait_until

pytestmark = pytest.mark.slow
A, B = "198.18.1.2", "198.18.2.2"
ROUNDS = ("strategy.name=thin_link", "training.steps=16")
LONG = ("strategy.name=thin_link", "training.steps=100000", "training.validate_every=0", "checkpoint.every=0")


def impatient(main, *arguments):
    reachability.PROBE_SECONDS = 3.0
    waiting.WARN_AFTER_SECONDS = 4.0
    main(arguments)


def has_finished_together(host):
    summary = json.loads((host.folder / "run/summary.json").read_text())
    return (summary["status"], summary["workers"]) == ("finished", 2)


def train(*overrides):
    return partial(impatient, worker.main, "small.yaml", "run.directory=run", *overrides)


def two_hosts(internet, addresses=(A, B), on_b=None, **options):
    hosts = [internet.host("a", addresses[0], **options), internet.host("b", addresses[1], **options | (on_b or {}))]
    for host in hosts:
        write_config(host.folder)
    return hosts


def errors_of(programs, code):
    errors = [program.communicate(150)[1] for program in programs]
    assert [program.returncode for program in programs] == [code] * len(programs), errors
    return errors


@pytest.mark.parametrize(
    ("options", "first"),
    [
        pytest.param({}, A, id="names resolve to the loopback"),
        pytest.param({"on_b": {"card": "enp3s0", "known": f"{A} a"}}, "a", id="other cards, and the first is called by name"),
        pytest.param({"docker": True, "resolves": "172.17.0.1", "on_b": {"known": f"{A} a"}}, "a", id="names of docker0"),
        pytest.param({"addresses": ("2001:db8:1::2", "2001:db8:2::2")}, None, id="IPv6"),
        pytest.param({"addresses": ("192.0.2.2", "192.168.2.2"), "on_b": {"nat": True}}, None, id="NAT that gloo calls from"),
    ],
)
def test_hosts_find_the_way_to_each_other(internet, options, first):
    hosts = two_hosts(internet, **options)
    errors_of(workers_on(hosts, train(*ROUNDS), first=first), 0)
    assert has_finished_together(hosts[0])


def test_the_command_of_the_docs_trains_on_two_debian_hosts(internet):
    hosts = two_hosts(internet)
    torchrun = [sys.executable, "-m", "torch.distributed.run", "--nnodes", 2, "--nproc-per-node", 1, "--master-addr", A]
    rest = ["--master-port", PORT, "-m", "disttrain", "train", "small.yaml", "run.directory=run", *ROUNDS]
    errors_of([host.run(*torchrun, "--node-rank", node, *rest) for node, host in enumerate(hosts)], 0)
    assert has_finished_together(hosts[0])


def test_each_host_may_name_its_own_card_and_folder_and_the_run_continues_there(internet):
    hosts = two_hosts(internet, on_b={"card": "enp3s0"})
    own = (["launch.interface=eth0", "run.directory=here"], ["launch.interface=enp3s0", "run.directory=there"])
    for more in ("training.stop_after=8", "training.resume=auto"):
        programs = [partial(impatient, worker.main, "small.yaml", *ROUNDS, *each, more) for each in own]
        errors_of(workers_on(hosts, *programs), 0)
    assert (hosts[1].folder / "there/checkpoints/step_00000016").is_dir()
    errors_of(workers_on(hosts, train(*ROUNDS)), 0)
    assert digest(hosts[0].folder / "here") == digest(hosts[0].folder / "run")


def test_a_host_behind_nat_is_named_on_both(internet):
    hosts = two_hosts(internet, (A, "192.168.2.2"), on_b={"nat": True})
    for error in errors_of(workers_on(hosts, train(*ROUNDS)), 2):
        assert re.search(r"a cannot reach b at 192\.168\.2\.2, port \d+ \(no answer in 3 s\)\. Probably b is behind NAT", error)


def test_a_firewall_that_opens_only_the_launchers_port_is_named_by_the_doctor(internet):
    hosts = two_hosts(internet)
    rule = f"iifname eth0 ct state new tcp dport != {PORT} reject with tcp reset;"
    hosts[0].nft(f"table inet wall {{ chain in {{ type filter hook input priority 0; {rule} }}; }}")
    doctors = workers_on(hosts, partial(impatient, cli.main, "doctor"))
    errors_of(doctors, 1)
    for doctor in doctors:
        assert re.search(rf"NO  network +b cannot reach a at {A}, .*connection refused.*firewall", doctor.communicate()[0])


def test_the_doctor_measures_between_cards_of_different_names(internet):
    hosts = two_hosts(internet, docker=True, on_b={"card": "enp3s0"})
    doctors = workers_on(hosts, partial(impatient, cli.main, "doctor", "--json"))
    errors_of(doctors, 0)
    told = json.loads(doctors[0].communicate()[0])
    assert [link["interface"] for link in told["links"]] == ["eth0/enp3s0"]
    assert [each["ok"] for each in told["findings"] if each["name"] == "interface docker0"] == [False]


def script_with_a_group_for_gpus_only():
    """As with nccl, the script's own group works, and sends nothing from a CPU."""
    with gloo_on("eth0"):
        dist.init_process_group("cuda:gloo")
    model = torch.nn.Linear(4, 1)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    exchange = disttrain.attach(model, optimizer, "local_sgd", period=2)
    for _ in range(4):
        model(torch.full((1, 4), float(os.environ["RANK"]))).sum().backward()
        optimizer.step()
    exchange.finish()
    print(model.weight.tolist())


def test_attach_finds_the_way_for_its_own_lanes(internet):
    scripts = workers_on(two_hosts(internet), script_with_a_group_for_gpus_only)
    errors_of(scripts, 0)
    assert scripts[0].communicate()[0].splitlines()[-1] == scripts[1].communicate()[0].splitlines()[-1]


def script_that_names_nccls_interface():
    os.environ["NCCL_SOCKET_IFNAME"] = "^eth,lo"
    wait_until(lambda: len(interfaces()) == 3)  # the kernel reports a new link's carrier up to a second late
    script_whose_group_comes_later()
    print(os.environ["GLOO_SOCKET_IFNAME"])


def test_gloo_follows_nccl_to_a_second_network(internet):
    hosts = two_hosts(internet)
    hosts[0].do(f"ip link add fast0 type veth peer name fast1 netns {hosts[1].holder.pid}")
    for number, host in enumerate(hosts):
        host.do(f"ip address add 198.18.9.{number + 1}/24 dev fast{number}", f"ip link set fast{number} up")
    scripts = workers_on(hosts, script_that_names_nccls_interface)
    errors_of(scripts, 0)
    assert [script.communicate()[0].splitlines()[-1] for script in scripts] == ["fast0", "fast1"]


def script_whose_group_comes_later():
    """As under Lightning, which makes a gloo group after attach(). The first host has a store, as torchrun would."""
    os.environ["TORCHELASTIC_USE_AGENT_STORE"] = "True"
    store = dist.TCPStore(A, PORT, is_master=os.environ["RANK"] == "0", wait_for_workers=False)
    prepare_gloo()
    dist.init_process_group("gloo")
    dist.barrier()
    del store


def test_a_group_that_is_made_later_finds_the_way_too(internet):
    errors_of(workers_on(two_hosts(internet), script_whose_group_comes_later), 0)


def test_the_template_of_a_trainer_connects_two_debian_hosts(internet):
    """Runs it up to its arguments, which make the process group. What follows them needs the hub."""
    opening = (FILES / "trainer.py").read_text().partition("trainer = SFTTrainer(")[0]
    hosts = two_hosts(internet)
    for host in hosts:
        (host.folder / "opening.py").write_text(f"{opening}torch.distributed.barrier()\n")
    torchrun = [sys.executable, "-m", "torch.distributed.run", "--nnodes", 2, "--nproc-per-node", 1, "--master-addr", A]
    errors_of([host.run(*torchrun, "--master-port", PORT, "--node-rank", n, "opening.py") for n, host in enumerate(hosts)], 0)


def test_hosts_whose_link_breaks_say_for_whom_they_wait_and_save(internet):
    hosts = two_hosts(internet)
    programs = workers_on(hosts, train(*LONG, "launch.timeout=12s"))
    metrics, deadline = hosts[0].folder / "run/metrics.jsonl", time.monotonic() + 120
    while not metrics.exists() or '"step": 30,' not in metrics.read_text():
        assert time.monotonic() < deadline
        time.sleep(0.05)
    hosts[1].cut()
    first, second = errors_of(programs, 1)
    assert re.search(r"worker 0 has waited \d+ s for worker 1 on b: slow, stuck, or cut off; it gives up after 12 s", first)
    assert re.search(r"worker 1 has waited \d+ s for worker 0 on a: the first host does not answer", second)
    for host, error in zip(hosts, (first, second), strict=True):
        assert "saved the weights after" in error
        assert (host.folder / "run/rescued.safetensors").exists()
