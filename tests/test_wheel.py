"""A user without a checkout: the package is installed from a wheel or from git, and fine-tunes in an empty folder."""

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = pytest.mark.slow
ROOT = Path(__file__).parents[1]


@pytest.mark.parametrize("source", ["wheel", "git"])
def test_init_and_train_in_an_empty_folder(tmp_path, source):
    """The committed code comes from ``source``, and its dependencies from this environment. Downloads SmolLM2."""
    pip, installed, empty = [sys.executable, "-m", "pip", "--quiet"], tmp_path / "installed", tmp_path / "empty"
    package = f"git+file://{ROOT}"
    if source == "wheel":
        subprocess.run([*pip, "wheel", "--no-deps", "--wheel-dir", tmp_path, package], check=True)
        (package,) = tmp_path.glob("*.whl")
    subprocess.run([*pip, "install", "--no-deps", "--target", installed, package], check=True)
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
    assert (summary["status"], summary["strategy"]) == ("finished", "auto")
