"""A federated run without a server, whose members are divided among the processes of torchrun."""

import os
import signal
import sys
from contextlib import suppress
from functools import partial

import psutil
import pytest

from disttrain.cli import main
from disttrain.core.errors import UserError
from disttrain.recording.run_folder import read_metrics
from disttrain.training.federated.simulated.member_start import config_of_process
from disttrain.worlds.process.rank_info import RankInfo
from tests.hosts import ENVIRONMENT, PORT, internet as internet
from tests.hub.store.servers import free_port
from tests.launch.programs import Program
from tests.simulation.commands import PATIENT, config as config, federate
from tests.training.small_run import summary_of
from tests.waiting import wait_until


def launched_here(server, *arguments):
    """Starts a process for each list of arguments, with a launcher's variables. Returns their exit codes and errors."""
    size, port = str(len(arguments)), str(free_port())
    shared = ENVIRONMENT | {"WORLD_SIZE": size, "LOCAL_WORLD_SIZE": size, "MASTER_ADDR": "127.0.0.1", "MASTER_PORT": port}
    programs = [
        Program(server, partial(main, ["federated", *map(str, own)]), shared | {"RANK": str(rank), "LOCAL_RANK": str(rank)})
        for rank, own in enumerate(arguments)
    ]
    errors = [each.communicate(180)[1] for each in programs]
    return [each.returncode for each in programs], errors


def test_every_process_ends_with_the_weights_of_the_simulation(config, tmp_path, server):
    assert federate(config, tmp_path / "simulated", PATIENT, "federated.cohort=2", "federated.clients=3") == 0
    arguments = config, PATIENT, "federated.cohort=2", "--workers", 3, f"run.directory={tmp_path / 'real'}", "launch.threads=1"
    codes, errors = launched_here(server, arguments, arguments)
    assert codes == [0, 0], errors
    simulated, *real = (summary_of(tmp_path / name) for name in ("simulated", "real", "real-1"))
    assert [each["weights_sha256"] for each in real] == [simulated["weights_sha256"]] * 2
    assert [each["void_rounds"] for each in real] == [0, 0]
    assert sum(each["clients_used"] for each in real) == simulated["clients_used"]


def test_processes_with_other_settings_are_refused(config, tmp_path, server):
    arguments = config, PATIENT, "federated.cohort=2", f"run.directory={tmp_path / 'run'}"
    codes, errors = launched_here(server, arguments, (*arguments, "federated.lr=0.5"))
    assert codes == [2, 2]
    assert all("and 0.5 at rank 1: give all hosts the same config" in each for each in errors)
    assert not list(tmp_path.glob("run*"))


SECOND_OF_THREE = RankInfo(rank=1, world_size=3)


@pytest.mark.parametrize(
    ("typed", "workers", "members"),
    [((), None, 3), ((), 5, 5), (["federated.clients=6"], None, 6), (["federated.clients=6"], 6, 6)],
)
def test_the_command_line_counts_the_members_or_else_the_run_says_that_the_launcher_does(config, typed, workers, members):
    loaded = config_of_process(config, [PATIENT, "federated.cohort=2", "run.directory=run", *typed], workers, SECOND_OF_THREE)
    assert (loaded.config.federated.clients, str(loaded.config.run.directory)) == (members, "run-1")
    assert ("federated.clients is 3, and not" in str(loaded.notices)) == (members == 3)


@pytest.mark.parametrize(("typed", "workers", "cause"), [((), 2, "too few"), (["federated.clients=6"], 5, "both count")])
def test_numbers_of_members_that_do_not_fit_are_refused(config, typed, workers, cause):
    with pytest.raises(UserError, match=cause):
        config_of_process(config, [PATIENT, "federated.cohort=2", *typed], workers, SECOND_OF_THREE)


def test_a_launchers_processes_repeat_no_run(config, tmp_path, monkeypatch, capsys):
    monkeypatch.setenv("WORLD_SIZE", "2")
    assert federate(config, tmp_path / "run", PATIENT, "--repeat", str(tmp_path)) == 2
    assert "start without a launcher" in capsys.readouterr().err


@pytest.mark.slow
@pytest.mark.parametrize("lost", [0, 2], ids=["the first", "the last"])
def test_three_hosts_outlive_one_of_them(internet, config, lost):
    hosts = [internet.host(name, f"198.18.{number + 1}.2") for number, name in enumerate("abc")]
    torchrun = sys.executable, "-m", "torch.distributed.run", "--nnodes=3", f"--master-addr={hosts[0].address}"
    settings = "federated.decentralized={patience: 5s, forget_after: 6}", "federated.cohort=2", "federated.rounds=400"
    command = "-m", "disttrain", "federated", config, *settings, "partition={name: iid}", "run.directory=run"
    programs = [host.run(*torchrun, f"--master-port={PORT}", f"--node-rank={rank}", *command) for rank, host in enumerate(hosts)]
    folders = [host.folder / name for host, name in zip(hosts, ("run", "run-1", "run-2"), strict=True)]
    log = folders[lost] / "metrics.jsonl"
    wait_until(lambda: log.exists() and log.stat().st_size, 180)
    hosts[lost].cut()
    for process in psutil.Process(programs[lost].pid).children(recursive=True):
        with suppress(ProcessLookupError):
            os.kill(process.pid, signal.SIGKILL)
    programs[lost].kill()
    assert list(read_metrics(log))[-1]["step"] < 300
    del folders[lost]
    wait_until(lambda: all((folder / "summary.json").exists() for folder in folders), 240)
    one, other = map(summary_of, folders)
    assert (one["status"], one["steps"]) == ("finished", 400)
    assert one["weights_sha256"] == other["weights_sha256"]
    assert one["validation_accuracy"] > 0.85
