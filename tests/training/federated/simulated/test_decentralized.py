"""``disttrain federated`` without a server: simulated, and with a process for each member."""

import pytest

from disttrain.config import load_config
from disttrain.recording.run_folder import RunFolder
from disttrain.training.federated.simulated.run import FederatedRun
from disttrain.worlds.process.shutdown import StopRequest
from tests.simulation.commands import PATIENT, config as config, federate
from tests.training.small_run import summary_of


def test_processes_end_with_the_weights_of_the_simulation(config, tmp_path, server):
    assert federate(config, tmp_path / "simulated", PATIENT, "federated.cohort=2", "federated.clients=3") == 0
    assert federate(config, tmp_path / "real", PATIENT, "federated.cohort=2", "--workers", "3") == 0
    simulated, real = summary_of(tmp_path / "simulated"), summary_of(tmp_path / "real")
    assert real["weights_sha256"] == simulated["weights_sha256"]
    assert real["void_rounds"] == 0
    assert real["bytes_up"] == pytest.approx(simulated["bytes_up"], rel=0.2)


@pytest.mark.slow
def test_training_finishes_after_6_of_8_processes_were_killed(config, tmp_path, server):
    folder = RunFolder(tmp_path / "run")
    folder.claim(resume=False)
    overrides = ["federated.clients=8", "federated.decentralized={patience: 10s, forget_after: 6}", "federated.rounds=40"]
    run = FederatedRun(load_config(config, overrides), folder, StopRequest(), processes=True)
    step = run.federation.step

    def kill_most():
        if run.federation.round == 10:
            for process in run.federation.processes[1:7]:
                process.kill()
        return step()

    run.federation.step = kill_most
    summary = run.run()
    assert (summary["status"], summary["steps"]) == ("finished", 40)
    assert summary["void_rounds"] <= 5
    assert summary["validation_accuracy"] > 0.3


ONLY = "decentralized takes fedavg or fedprox"
WRONG = {
    "a deadline": (["federated.waiting.name=deadline"], ONLY),
    "dropout": (["federated.dropout=0.1"], ONLY),
    "SCAFFOLD": (["federated.algorithm.name=scaffold"], ONLY),
    "a server's learning rate": (["federated.algorithm.server_lr=0.5"], ONLY),
    "processes with a server": (["federated.engine=ray", "--workers", "20"], "--workers: is for runs without a server"),
}


@pytest.mark.parametrize("name", WRONG)
def test_what_needs_a_server_is_refused(config, tmp_path, capsys, name):
    overrides, message = WRONG[name]
    assert federate(config, tmp_path / "run", "federated.decentralized={}", *overrides) == 2
    assert message in capsys.readouterr().err
