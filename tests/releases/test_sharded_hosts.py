"""Sharded hosts of 0.3.0 kept states of whole parameters. Each process now cuts out its own."""

import os
import subprocess
import sys
from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file

from disttrain.config import load_config
from disttrain.training.checkpoint.shards import CheckpointParts
from tests.history import ROOT, HistoryError, extract
from tests.releases.archives import folder_of
from tests.releases.processes import succeed
from tests.releases.results import CUT_ANEW

pytestmark = pytest.mark.multiprocess
RELEASE = "3c59eab"


def reassembled(pieces_of_processes):
    names = {name for pieces in pieces_of_processes for name in pieces if not name.startswith("norm_limit")}  # 0.3.0 had none
    return {name: torch.cat([pieces[name] for pieces in pieces_of_processes if name in pieces], dim=1) for name in names}


def write_the_restored_pieces():
    read = CheckpointParts.read

    def read_and_write(self, *arguments):
        read(self, *arguments)
        torch.save(
            {name: each.clone() for name, each in self.weights.parameter_states().items()}, f"pieces_{os.environ['RANK']}.pt"
        )

    CheckpointParts.read = read_and_write


def validation_loss(config, weights):
    corpus = config.build_corpus()
    model = config.model.build_for(corpus.task, torch.device("cpu"))
    model.load_state_dict(load_file(weights))
    with torch.no_grad():
        return float(config.objective(model, *corpus.validation.batch(torch.arange(len(corpus.validation)))))


@pytest.mark.parametrize("name", [name for _, name in CUT_ANEW])
def test_a_checkpoint_resumes_with_equal_states_and_ends_at_its_loss(server, copy_of, name):
    folder = copy_of(RELEASE, f"stopped/{name}")
    command = [
        "-m",
        "disttrain.launch.worker",
        f"configs/{name}.yaml",
        f"run.directory=stopped/{name}",
        "training.resume=auto",
    ]
    succeed(server, folder, [*command, "recording.report=false"], 4, write_the_restored_pieces, 2)
    for host in range(2):
        files = sorted((folder_of(RELEASE) / f"stopped/{name}/checkpoints").glob(f"*/part{host:05d}-*.pt"))
        stored = reassembled([torch.load(file, weights_only=True)["strategy"] for file in files])
        restored = reassembled([torch.load(folder / f"pieces_{2 * host + place}.pt", weights_only=True) for place in range(2)])
        assert len(files) == 2
        assert any(each.any() for each in stored.values())
        torch.testing.assert_close(restored, stored, rtol=0, atol=0)
    config = load_config(folder / f"configs/{name}.yaml").config
    weights = (folder_of(RELEASE) / f"stopped/{name}/model.safetensors", folder_of(RELEASE) / f"expected/{name}.safetensors")
    begun, expected = (validation_loss(config, each) for each in weights)
    assert abs(validation_loss(config, folder / f"stopped/{name}/model.safetensors") - expected) < 0.1 * (begun - expected)


def on_three_hosts(code, mode, folder):
    """Returns each host's reassembled states, with its error as a server folded into its estimate, and the last loss."""
    program = Path(__file__).with_name("sharded_hosts_program.py")
    command = [
        sys.executable,
        "-m",
        "torch.distributed.run",
        "--standalone",
        "--local-addr",
        "127.0.0.1",
        "--nproc-per-node",
        "6",
    ]
    variables = os.environ | {"PYTHONPATH": str(code), "OMP_NUM_THREADS": "1", "CUDA_VISIBLE_DEVICES": ""}
    done = subprocess.run([*command, program, mode], cwd=folder, env=variables, capture_output=True, text=True)
    assert done.returncode == 0, done.stderr
    results = [torch.load(folder / f"{mode}_{rank}.pt", weights_only=True) for rank in range(6)]
    hosts = [reassembled([each["pieces"] for each in results[first : first + 2]]) for first in range(0, 6, 2)]
    for states in hosts:
        errors = {name: states.pop(name) for name in list(states) if name.startswith("server_error_spread")}
        assert any(each.any() for each in errors.values())
        for name, error in errors.items():
            states[name.replace("server_error_spread", "estimate")] -= 3 * error
    return hosts, results[0]["loss"]


@pytest.mark.slow
def test_the_state_of_attach_is_cut_anew_and_no_servers_error_is_lost(tmp_path):
    try:
        old_code = extract(RELEASE, tmp_path / "code")
    except HistoryError as error:
        pytest.skip(str(error))
    stored, expected = on_three_hosts(old_code, "save", tmp_path)
    restored, loss = on_three_hosts(ROOT, "load", tmp_path)
    torch.testing.assert_close(restored, stored, rtol=0, atol=1e-7)
    assert loss == pytest.approx(expected, rel=0.1)
