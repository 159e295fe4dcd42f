"""A user without a checkout: the package is installed from a wheel or from git, and fine-tunes in an empty folder."""

import json
import os
import subprocess
import sys
from pathlib import Path
from urllib.parse import unquote

import pytest

from tests import core_program

pytestmark = pytest.mark.slow
ROOT = Path(__file__).parents[1]


def test_init_and_train_in_an_empty_folder(tmp_path):
    """pip builds a wheel of the committed code. The dependencies are this environment's. Downloads SmolLM2."""
    pip, installed, empty = [sys.executable, "-m", "pip", "--quiet"], tmp_path / "installed", tmp_path / "empty"
    subprocess.run([*pip, "install", "--no-deps", "--target", installed, f"git+file://{ROOT}"], check=True)
    empty.mkdir()

    def python(*arguments):
        environment = os.environ | {"PYTHONPATH": str(installed)}
        return subprocess.run([sys.executable, *arguments], cwd=empty, env=environment, stdout=subprocess.PIPE, check=True).stdout

    assert python("-c", "import disttrain; print(disttrain.__file__)").startswith(bytes(installed))
    for name in ("quickstart", "finetune", "preference", "trainer", "launchers"):
        python("-m", "disttrain", "init", name)
    assert (empty / "launchers" / "slurm.sbatch").is_file()
    python("-m", "disttrain", "config", "show", "configs/plm/1_pretrain.yaml")
    python("-m", "disttrain", "train", "finetune.yaml", "--workers", "2", "training.steps=8", "training.validation_batches=1")
    summary = json.loads((empty / "runs" / "finetune" / "summary.json").read_text())
    assert (summary["status"], summary["strategy"]) == ("finished", "quantized")


def test_the_small_installation_of_the_manual_trains(tmp_path):
    """A new environment gets only the packages that the page names."""
    subprocess.run([sys.executable, "-m", "venv", tmp_path / "small"], check=True)
    python = tmp_path / "small" / "bin" / "python"
    pip = [python, "-m", "pip", "--quiet", "install", "--constraint", ROOT / "constraints.txt"]
    subprocess.run([*pip, *core_program.small_installation()], check=True)
    subprocess.run([*pip, "--no-deps", f"git+file://{ROOT}"], check=True)
    report = core_program.run([python, "-I"], tmp_path)
    assert report["package"].startswith(str(tmp_path))
    assert max(report["loss ratios"].values()) < 0.9


def test_a_folder_of_wheels_has_all_that_a_host_without_internet_needs(tmp_path):
    pip, wheels, report = [sys.executable, "-m", "pip", "--quiet"], tmp_path / "wheels", tmp_path / "report.json"
    package = f"disttrain[hf] @ git+file://localhost{ROOT}"  # pip 23 refuses a URL without a host here.
    subprocess.run([*pip, "wheel", "-w", wheels, "--constraint", ROOT / "constraints.txt", package], check=True)
    on_a_new_host = ["--dry-run", "--ignore-installed", "--report", report]
    subprocess.run([*pip, "install", "--no-index", "--find-links", wheels, *on_a_new_host, "disttrain[hf]"], check=True)
    chosen = {each["metadata"]["name"]: each["download_info"]["url"] for each in json.loads(report.read_text())["install"]}
    assert {"disttrain", "torch", "transformers", "trl"} <= set(chosen)
    assert all((wheels / Path(unquote(url)).name).is_file() for url in chosen.values())
