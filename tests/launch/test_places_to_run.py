"""The Dockerfile, the notebook, the example for Ray Train, and a spot instance's notice."""

import json
import os
import re
import shlex
import shutil
import signal
import subprocess
import sys
import time
import venv
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

import pytest
import torch
from safetensors.torch import load_file

from disttrain.hub.protocol.run_state import has_begun
from disttrain.hub.store.joining import JoinLine, OwnHub, open_store
from tests.launch.launchers import ROOT, TORCHRUN, Launched, finished
from tests.swaps import swap_to
from tests.tasks.models.pretrained import save_model
from tests.waiting import wait_until

STEPS = [line.split(" ", 1) for line in (ROOT / "Dockerfile").read_text().splitlines() if line and not line.startswith("#")]
NOTICE_SECONDS = 30


def summary_of(folder):
    return json.loads((folder / "summary.json").read_text())


def test_the_dockerfile_copies_files_that_exist_and_builds_the_pods_image():
    copied = [name for kind, words in STEPS if kind == "COPY" for name in words.split()[:-1]]
    assert "pyproject.toml" in copied
    assert [name for name in copied if not (ROOT / name).exists()] == []
    image = re.search(r"--tag (\S+)", (ROOT / "Dockerfile").read_text())[1]
    for name in ("kubernetes", "trainjob"):
        assert f"image: {image} " in (ROOT / f"launchers/{name}.yaml").read_text()


def test_the_image_finds_the_driver_that_kubernetes_mounts():
    assert ["ENV", "LD_LIBRARY_PATH=/usr/local/nvidia/lib64"] in STEPS


def test_the_notebook_upgrades_a_peft_that_fails_on_colab(monkeypatch):
    cells = json.loads((ROOT / "launchers/two_gpus.ipynb").read_text())["cells"]
    commands = []
    monkeypatch.setattr(subprocess, "Popen", lambda command, **_: commands.append(command) or sys.exit())
    with pytest.raises(SystemExit):
        exec("".join(next(cell["source"] for cell in cells if cell["id"] == "install")), {"SOURCE": "disttrain.whl"})
    assert commands[0][3:] == ["pip", "install", "--quiet", "disttrain.whl[hf]", "peft>=0.22"]


@pytest.mark.slow
@pytest.mark.timeout(1800)
def test_the_dockerfiles_steps_give_an_environment_that_trains(tmp_path):
    """No engine is used. A new virtual environment stands for the base image, and apt only says what it would install."""
    venv.create(tmp_path / "python", with_pip=True)
    variables = {name: value for name, value in os.environ.items() if name != "PYTHONPATH"}
    variables["PATH"] = f"{tmp_path}/python/bin:/usr/bin:/bin"
    folder = tmp_path

    def run(command):
        return subprocess.run(
            command, shell=True, cwd=folder, env=variables, check=True, stdout=subprocess.PIPE, text=True
        ).stdout

    for kind, words in STEPS[1:]:
        if kind == "WORKDIR":
            (folder := tmp_path / words.lstrip("/")).mkdir(parents=True)
        elif kind in ("ARG", "ENV"):
            variables.update([words.split("=")])
        elif kind == "COPY":
            *sources, target = words.split()
            for source in (ROOT / each for each in sources):
                if source.is_dir():
                    shutil.copytree(source, folder / target, symlinks=True)
                else:
                    shutil.copy(source, folder / target)
        elif kind == "RUN" and words.startswith("apt-get"):
            if shutil.which("apt-get"):
                run(f"{words.split('&&')[1]} --simulate")
        elif kind == "RUN":
            run(words)
        else:
            assert "Begin with" in run(shlex.join(json.loads(words)))
    shutil.rmtree(tmp_path / "opt")
    launch = "python -m torch.distributed.run --standalone --nproc-per-node 2 -m disttrain train"
    run(f"{launch} configs/econtrol.yaml training.steps=4 training.validation_batches=1 run.directory=run")
    assert summary_of(folder / "run")["status"] == "finished"


def executed(folder, **parameters):
    """Runs the notebook in ``folder`` with these values in its first cell of code, and returns what each cell has printed."""
    import nbformat
    from nbclient import NotebookClient

    notebook = nbformat.read(ROOT / "launchers/two_gpus.ipynb", as_version=4)
    given = next(cell for cell in notebook.cells if cell.id == "parameters")
    given.source += "".join(f"\n{name} = {value!r}" for name, value in parameters.items())
    folder.mkdir()
    NotebookClient(notebook, timeout=600, resources={"metadata": {"path": folder}}).execute()
    return {cell.id: "".join(each.get("text", "") for each in cell.get("outputs", ())) for cell in notebook.cells}


@pytest.fixture
def small(tmp_path):
    return [f"model.path={save_model(tmp_path / 'base')}", "training.steps=6", "training.validation_batches=1"]


@pytest.mark.slow
def test_one_notebook_checks_its_gpus_and_trains_with_two_workers(tmp_path, small):
    said = executed(tmp_path / "notebook", SETTINGS=small)
    assert "GPU" in said["check"]
    assert summary_of(tmp_path / "notebook/runs/finetune")["workers"] == 2
    assert "a LoRA adapter" in said["export"]


@pytest.mark.slow
def test_two_notebooks_end_with_one_adapter(tmp_path, small):
    with closing(OwnHub("127.0.0.1", tmp_path / "hub")) as hub, ThreadPoolExecutor() as threads:
        line = finished([sys.executable, "-m", "disttrain", "new-run", hub.address])[1].strip()

        def is_open():
            with open_store(JoinLine.parse(line)) as store:
                return first.done() or has_begun(store)

        first = threads.submit(executed, tmp_path / "first", HUB=line, SETTINGS=small)
        wait_until(is_open, 300)
        executed(tmp_path / "second", LINE=line)
        assert line in first.result()["train"]
    one, other = (load_file(path) for path in tmp_path.glob("*/runs/*/adapter/adapter_model.safetensors"))
    torch.testing.assert_close(one, other, rtol=0, atol=0)
    assert any(tensor.any() for name, tensor in one.items() if "lora_B" in name)


@pytest.mark.ray
def test_ray_trains_workers_learn_with_a_fraction_of_ddps_bytes(tmp_path, monkeypatch):
    pytest.importorskip("ray.train.torch")
    monkeypatch.chdir(tmp_path)
    code, output, errors = finished([sys.executable, ROOT / "launchers/ray_train.py"], 400, {"RAY_USAGE_STATS_ENABLED": "0"})
    assert code == 0, errors
    loss, sent = re.search(r"last loss ([\d.]+); each worker has sent ([\d,]+) bytes", output).groups()
    steps, weights = 5 * 29, torch.load(next(tmp_path.rglob("model.pt")))
    assert float(loss) < 0.5
    assert int(sent.replace(",", "")) < 0.2 * steps * sum(tensor.nbytes for tensor in weights.values())


@pytest.mark.slow
@pytest.mark.timed
@pytest.mark.parametrize(("strategy", "width"), [("econtrol", 5760), ("auto, link: 10mbit", 4352)])
def test_a_notice_of_thirty_seconds_is_enough_for_a_checkpoint_of_a_gigabyte(tmp_path, strategy, width):
    """The machine gets SIGTERM, and is gone 30 seconds later. Another one then runs the same command.

    The slow link makes ``auto`` take rounds, which store far more for each parameter than its gradients do.
    """
    folder, model = tmp_path / "run", f"model={{name: mlp, hidden: [{width}, {width}]}}"
    command = [*TORCHRUN, ROOT / "configs/digits.yaml", model, f"strategy={{name: {strategy}}}", *swap_to("adamw")]
    command += [f"run.directory={folder}", "training.resume=auto", "recording={log_every: 1, report: false}"]
    machine = Launched(command)
    machine.wait_for_step(folder, 2)
    machine.process.send_signal(signal.SIGTERM)
    noticed = time.monotonic()
    machine.end(NOTICE_SECONDS)
    size = sum(path.stat().st_size for path in (folder / "checkpoints").rglob("*") if path.is_file())
    print(f"{size / 1e9:.1f} GB in {time.monotonic() - noticed:.1f} s")
    stopped = summary_of(folder)
    assert stopped["status"] == "stopped"
    assert size > 1e9
    _, output, errors = finished([*command, f"training.stop_after={stopped['steps'] + 1}"])
    assert summary_of(folder)["steps"] == stopped["steps"] + 1, errors
    assert f"step {stopped['steps']}" in output + errors
    shutil.rmtree(folder)
