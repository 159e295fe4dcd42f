"""Names of folders and metrics are a user's text: no shell, YAML or markup reads a meaning into them."""

import re
import subprocess
import sys
from dataclasses import fields
from pathlib import Path

import pytest
import torch

from disttrain.config import load_config
from disttrain.federated.rounds import Counts
from disttrain.recording.display import Display
from disttrain.recording.recorder import IN_SOME_RECORDS, Recorder
from disttrain.recording.run_folder import RunFolder, read_metrics, step_folder
from disttrain.worlds.process.memory import peak_memory_bytes
from tests.training.small_run import train, write_config

ROOT = Path(__file__).parents[2]
CONFIG = {"recording": {"report": False}}
RECORD = {"step": 5, "loss": 1.0, "seconds": 2.0, "tokens_per_second": 0.0, "wire_bytes": 0}
SUMMARY = {
    "status": "stopped", "steps": 5, "tokens": 0, "seconds": 1.0, "validation_loss": None, "wire_bytes": 0, "ddp_wire_bytes": 0,
    "exposed_seconds": None,
}  # fmt: skip
FOLDERS = ["runs/a-1", "runs/my run <b>(2) & $HOME", 'runs/it\'s #1: "x"', "[a]", "2024", "null", "runs/größe `id` \\n"]


def recorder_in(folder):
    return Recorder(RunFolder(folder), Display(10, True), CONFIG)


@pytest.mark.parametrize("name", FOLDERS)
@pytest.mark.parametrize("elastic", [False, True])
def test_the_printed_command_names_the_run_s_folder(tmp_path, monkeypatch, capsys, name, elastic):
    monkeypatch.chdir(tmp_path)
    (RunFolder(Path(name)).checkpoints / step_folder(5)).mkdir(parents=True)
    recorder_in(Path(name)).finish(SUMMARY | ({"lost_workers": {}} if elastic else {}), None)
    command = re.search("to continue +(.*)", capsys.readouterr().out)[1]
    words = subprocess.run(
        ["sh", "-c", f"printf '%s\\n' {command}"], capture_output=True, text=True, check=True
    ).stdout.splitlines()
    assert words[:-2] == (
        ["disttrain", "train", f"{name}/config.yaml", "--elastic"] if elastic else ["the", "same", "command", "with"]
    )
    assert load_config(write_config(tmp_path), words[-2:]).config.run.directory == name


@pytest.mark.parametrize("name", ["runs/[bold]a", "runs/plm[old]", "runs/x[/b]", "runs/a:100:b"])
def test_tables_and_lines_show_names_as_they_are(capsys, name):
    display = Display(10, True)
    display.table((name,), [(name,)])
    display.say(name)
    assert capsys.readouterr().out.split() == 3 * [name]


def test_a_bar_shows_text_as_it_is(monkeypatch, capsys):
    monkeypatch.setenv("FORCE_COLOR", "1")
    monkeypatch.setenv("TERM", "xterm")
    monkeypatch.setenv("COLUMNS", "200")
    display = Display(10, True)
    display.step(RECORD | {"validation_loss": "[/b]"}, None)
    display.close()
    assert "validation [/b]" in capsys.readouterr().out


def test_a_metric_with_one_of_our_names_gets_another_and_one_warning(tmp_path, capsys):
    recorder, metrics = recorder_in(tmp_path), {"step": 100, "own_step": 7, "seconds": 9, "bytes_up": 1, "accuracy": 0.5}
    recorder.log(RECORD, None, metrics)
    recorder.log(RECORD, None, metrics)
    renamed = {"own_own_step": 100, "own_step": 7, "own_seconds": 9, "own_bytes_up": 1, "accuracy": 0.5}
    assert list(read_metrics(tmp_path / "metrics.jsonl")) == 2 * [RECORD | renamed]
    assert capsys.readouterr().out.count("the metric seconds is recorded as own_seconds") == 1


def test_text_is_shown_in_place_of_any_number(tmp_path, capsys):
    recorder, texts = recorder_in(tmp_path), {f"validation_{name}": "n/a" for name in ("loss", "accuracy", "margin")}
    recorder.log(RECORD, None, texts)
    recorder.finish(SUMMARY | texts, "token")
    shown = capsys.readouterr().out
    assert "validation n/a  accuracy n/a  margin n/a" in shown
    assert "validation loss  n/a\n" in shown


def with_a_metric_called_step(config, folder):
    def add_metric(session):
        record = session.record
        session.record = lambda *arguments, **metrics: record(*arguments, **metrics, step=100)

    options = ["strategy.name=co2", "strategy.period=2", "training.steps=6", "recording.log_every=2"]
    train(config, folder, *options, before_fit=add_metric)


def test_a_run_keeps_its_steps_and_the_manual_lists_its_keys(launched, tmp_path):
    launched(2, with_a_metric_called_step, write_config(tmp_path), tmp_path / "run")
    records = list(read_metrics(tmp_path / "run" / "metrics.jsonl"))
    assert [(each["step"], each["own_step"]) for each in records] == [(2, 100), (4, 100), (6, 100)]
    keys = {key for each in records for key in each} | IN_SOME_RECORDS
    keys |= {each.name for each in fields(Counts)} - {"evaluations", "scored"}
    for file in (*ROOT.glob("disttrain/strategies/**/*.py"), *ROOT.glob("disttrain/simulation/*.py")):
        for method in re.findall(r"    def (?:metrics|numbers)\(.*?(?=\n\n|\Z)", file.read_text(), re.DOTALL):
            keys |= set(re.findall(r'"(\w+)"(?:: |\] =)', method))
    manual = (ROOT / "docs/monitor.md").read_text()
    assert {"penalty", "peer_distance", "loss_min"} <= keys
    assert not {key for key in keys if f"`{key}`" not in manual}


def test_peak_memory_is_unknown_without_the_module_resource(monkeypatch):
    monkeypatch.setitem(sys.modules, "resource", None)
    assert peak_memory_bytes(torch.device("cpu")) is None


LIKE_WINDOWS = """
import os, signal, sys
import psutil, torch.distributed, torch.optim  # which look at sys.platform, not at what is missing
for name in ("resource", "fcntl", "pwd", "termios"):
    sys.modules[name] = None
for name in ("SIGHUP", "SIGUSR1", "SIGKILL", "SIGSTOP"):
    delattr(signal, name)
del os.fork, os.register_at_fork
import disttrain.cli
from disttrain import Run, attach
from disttrain.worlds.process.shutdown import StopRequest
StopRequest().listen()
"""


@pytest.mark.slow
def test_the_package_imports_without_what_windows_lacks():
    subprocess.run([sys.executable, "-c", LIKE_WINDOWS], check=True, timeout=120)
