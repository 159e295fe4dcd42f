"""`disttrain train` as a user sees it: exit codes, first lines, killed and stopped workers, restarts."""

import json
import os
import random
import shutil
import signal
import subprocess
import sys
import time
from functools import partial
from pathlib import Path

import pytest

from disttrain.cli import main
from tests.launch.launchers import ENVIRONMENT, alive, write_broken_config
from tests.launch.programs import Program, train_by_forks
from tests.sockets import assert_out_of_reach
from tests.swaps import swap_to
from tests.training.small_run import train, write_config

LONG = ("training.steps=2000", "training.validate_every=0", "recording.log_every=1")


@pytest.fixture
def config(tmp_path):
    return write_config(tmp_path)


def summary(folder):
    return json.loads((folder / "summary.json").read_text())


EVERY_KIND = [
    pytest.param(name, precision, marks=() if (name, precision) == ("muon", "fp32") else pytest.mark.slow)
    for name in ("adamw", "sgd", "muon")
    for precision in ("fp32", "bf16")
]


@pytest.mark.slow
@pytest.mark.parametrize(("optimizer", "precision"), EVERY_KIND)
def test_a_killed_worker_is_restarted_and_the_result_is_the_same(start, launched, config, tmp_path, optimizer, precision):
    options = (
        "training.steps=60", "recording.log_every=1", "checkpoint.every=7", *swap_to(optimizer),
        f"training.precision={precision}",
    )  # fmt: skip
    launched(2, train, config, tmp_path / "straight", *options)
    training = start(config, tmp_path / "killed", *options, "--max-restarts", "2")
    step, rank = random.randint(2, 40), random.randint(0, 1)
    training.wait_for_step(step)
    os.kill(training.workers()[rank], signal.SIGKILL)
    code, output, error = training.end(90)
    assert code == 0, error
    assert f"rank {rank} failed: it was killed by SIGKILL; starting all workers again, 2 restarts left" in error
    assert step <= 14 or "continuing from step" in output  # a thread completes the first checkpoint; the second waits for it
    assert summary(tmp_path / "killed")["weights_sha256"] == summary(tmp_path / "straight")["weights_sha256"]


@pytest.mark.slow
@pytest.mark.parametrize("rank", [0, pytest.param(1, marks=pytest.mark.slow)])
def test_without_restarts_a_killed_worker_ends_everything_with_its_rank_first(start, config, tmp_path, rank):
    training = start(config, tmp_path / "run", *LONG)
    training.wait_for_step(3)
    pids = training.workers()
    started = time.monotonic()
    os.kill(pids[rank], signal.SIGKILL)
    code, _, error = training.end()
    assert code == 1
    assert error.splitlines()[0] == f"disttrain: rank {rank} failed: it was killed by SIGKILL"
    assert time.monotonic() - started < 45
    assert not any(alive(pid) for pid in pids.values())


def test_a_worker_that_raises_is_named_first_with_its_reason(start, tmp_path):
    code, _, error = start(write_broken_config(tmp_path), tmp_path / "run").end()
    assert code == 1
    assert error.splitlines()[0] == "disttrain: rank 1 failed: ArithmeticError: the moon is in the seventh house"
    assert "ArithmeticError" in (tmp_path / "run" / "logs" / "rank1.log").read_text()
    assert json.loads((tmp_path / "run" / "failure.rank1.json").read_text())["rank"] == 1


@pytest.mark.slow
@pytest.mark.parametrize(
    ("stop", "strategy"), [(signal.SIGTERM, "ddp"), pytest.param(signal.SIGINT, "local", marks=pytest.mark.slow)]
)
def test_a_stopped_run_is_saved_and_continues_to_the_same_result(start, launched, config, tmp_path, stop, strategy):
    options = ("training.steps=150", "recording.log_every=1", "training.validate_every=0", f"strategy.name={strategy}")
    training = start(config, tmp_path / "run", *options)
    training.wait_for_step(8)
    training.process.send_signal(stop)
    code, _, error = training.end()
    assert code == 143, error
    assert summary(tmp_path / "run")["status"] == "stopped"
    assert 8 <= summary(tmp_path / "run")["steps"] < 150
    launched(2, train, config, tmp_path / "run", *options, "training.resume=auto")
    launched(2, train, config, tmp_path / "straight", *options)
    assert summary(tmp_path / "run")["weights_sha256"] == summary(tmp_path / "straight")["weights_sha256"]


def test_a_stop_signal_to_one_worker_stops_all(start, config, tmp_path):
    training = start(config, tmp_path / "run", *LONG)
    training.wait_for_step(3)
    os.kill(training.workers()[1], signal.SIGTERM)
    assert training.end()[0] == 143
    assert summary(tmp_path / "run")["status"] == "stopped"


ELASTIC = pytest.param(("--elastic", "strategy.name=local_sgd"), marks=pytest.mark.slow)


@pytest.mark.parametrize("more", [(), ELASTIC], ids=["ordinary", "elastic"])
def test_a_run_is_out_of_reach_from_outside_and_ends_with_its_launcher(start, config, tmp_path, more):
    training = start(config, tmp_path / "run", *LONG, *more)
    training.wait_for_step(3)
    pids = training.workers().values()
    assert_out_of_reach([training.process.pid, *pids])
    training.process.kill()
    training.process.communicate()
    deadline = time.monotonic() + 30
    while any(map(alive, pids)) and time.monotonic() < deadline:
        time.sleep(0.05)
    assert len(pids) == 2
    assert not any(map(alive, pids))


def test_a_mistake_is_reported_before_anything_starts(disttrain, config, tmp_path):
    done = disttrain("train", config, "--workers", 2, "optimizer.lrr=1", "trainin.steps=3", f"run.directory={tmp_path / 'run'}")
    assert done.returncode == 2
    assert 'did you mean "lr"' in done.stderr
    assert 'did you mean "training"' in done.stderr
    assert "Traceback" not in done.stderr
    assert not (tmp_path / "run").exists()


@pytest.mark.parametrize(
    ("arguments", "words"),
    [
        (("training.batch_size=7",), "training.batch_size"),
        (("--worker", "2"), "Unknown option: --worker. Did you mean --workers?"),
        (("--max-restarts", "-1"), "Invalid value -1 for --max-restarts. Must be >= 0."),
        (("data.name=text", 'data.paths=["/nowhere"]'), "/nowhere"),
        (("--elastic", "strategy.name=ddp"), "--elastic: strategy: name=ddp needs the same workers from beginning to end"),
        (("--elastic", "strategy.name=gradient_tracking"), "--elastic: strategy: name=gradient_tracking needs the same workers"),
        (
            ("--elastic", "strategy.name=co2", "strategy.group_size=2"),
            "group_size=2 needs the same workers from beginning to end",
        ),
        (("--elastic", "strategy.name=local_sgd", "--listen", "192.0.2.1"), "cannot listen on 192.0.2.1"),
    ],
)
def test_mistakes_in_what_was_asked_end_with_code_2_and_one_message(config, tmp_path, monkeypatch, capsys, arguments, words):
    monkeypatch.setattr(subprocess, "Popen", None)  # they are found before anything is started
    with pytest.raises(SystemExit) as end:
        main(["train", str(config), "--workers", "2", f"run.directory={tmp_path / 'run'}", *arguments])
    assert end.value.code == 2
    error = capsys.readouterr().err
    assert words in error.replace('"', "")  # the versions of cyclopts quote differently
    assert "Traceback" not in error
    assert not (tmp_path / "run").exists()


@pytest.mark.parametrize("program", ["small.yaml", "script.py"])
def test_a_url_is_refused_as_the_runs_folder(tmp_path, monkeypatch, capsys, program):
    monkeypatch.chdir(tmp_path)
    (tmp_path / program).write_text("{}")
    with pytest.raises(SystemExit) as end:
        main(["train", program, "run.directory=s3://bucket/run"])
    assert (end.value.code, (tmp_path / "s3:").exists()) == (2, False)
    assert "s3://bucket/run is a URL, but a run's folder must be on a disk" in capsys.readouterr().err


@pytest.mark.parametrize(
    ("arguments", "words"),
    [
        pytest.param(("launch.interface=wan7",), "launch.interface=wan7 does not exist", marks=pytest.mark.slow),
        pytest.param(("launch.backend=nccl",), "needs a GPU", marks=pytest.mark.slow),
        pytest.param(("launch.device=cuda",), "launch.device=cuda", marks=pytest.mark.slow),
        (("data.sequence_length=4096",), "tokens, but data.sequence_length=4096 needs 4097"),
    ],
)
def test_mistakes_that_only_workers_find_do_too(disttrain, config, tmp_path, arguments, words):
    done = disttrain("train", config, "--workers", 2, f"run.directory={tmp_path / 'run'}", *arguments)
    assert done.returncode == 2, done.stderr
    assert words in done.stderr
    assert "Traceback" not in done.stderr
    assert not (tmp_path / "run").exists()


@pytest.mark.slow
def test_a_resume_with_nothing_whole_exits_2(start, launched, config, tmp_path):
    launched(2, train, config, tmp_path / "run", "training.stop_after=5")
    next((tmp_path / "run" / "checkpoints").glob("*/manifest.json")).write_text("{")
    files = [path for path in (tmp_path / "run").rglob("*") if path.is_file() and path.parent.name != "logs"]
    before = {path: path.read_bytes() for path in files}
    code, _, error = start(config, tmp_path / "run", "training.resume=auto").end()
    assert code == 2
    assert "nothing was changed" in error
    assert "Traceback" not in error
    assert {path: path.read_bytes() for path in before} == before


@pytest.mark.slow
def test_torchrun_and_disttrain_train_lead_to_the_same_weights(start, config, tmp_path):
    torchrun = [sys.executable, "-m", "torch.distributed.run", "--standalone", "--nproc-per-node", "2"]
    script = Path(__file__).parents[2] / "launchers" / "train.py"
    done = subprocess.run(
        [*torchrun, script, config, f"run.directory={tmp_path / 'torchrun'}"],
        env=ENVIRONMENT, capture_output=True, text=True, timeout=120,
    )  # fmt: skip
    assert done.returncode == 0, done.stderr
    assert start(config, tmp_path / "ours").end()[0] == 0
    assert summary(tmp_path / "torchrun")["weights_sha256"] == summary(tmp_path / "ours")["weights_sha256"]


@pytest.mark.slow
@pytest.mark.timed
def test_the_quickstart_learns_in_time(disttrain, tmp_path):
    quickstart = Path(__file__).parents[2] / "configs" / "quickstart.yaml"
    done = disttrain("train", quickstart, "--workers", 2, f"run.directory={tmp_path / 'run'}", timeout=280)
    assert done.returncode == 0, done.stderr
    assert summary(tmp_path / "run")["validation_loss"] < 1.45
    for words in ("tokens/s", "sent per worker", "of the time for the network", f"run folder       {tmp_path / 'run'}"):
        assert words in done.stdout.replace("\n", " ")


@pytest.mark.skipif(os.geteuid() != 0, reason="mounting a small file system needs root")
@pytest.mark.slow
def test_a_full_disk_leaves_the_older_checkpoint_whole_and_says_so(start, launched, config, tmp_path):
    options = ("model.width=96", *swap_to("adamw"), "checkpoint.every=10", "run.name=full")
    launched(2, train, config, tmp_path / "measure", *options, "training.stop_after=10")
    one = sum(path.stat().st_size for path in (tmp_path / "measure" / "checkpoints").rglob("*") if path.is_file())
    disk = tmp_path / "disk"
    disk.mkdir()
    if subprocess.run(["mount", "-t", "tmpfs", "-o", f"size={one * 8 // 5}", "tmpfs", disk], capture_output=True).returncode:
        pytest.skip("this sandbox does not let root mount a tmpfs")
    try:
        code, _, error = start(config, disk / "run", *options).end()
        assert code == 1
        assert "checkpoint of step 20 not saved: No space left on device" in error
        assert "the one of step 10 is whole" in error
        kept = tmp_path / "kept"
        shutil.copytree(disk / "run" / "checkpoints", kept / "checkpoints")
        launched(2, train, config, kept, *options, "training.resume=auto")
        assert summary(kept)["steps"] == 20
    finally:
        subprocess.run(["umount", disk], check=True)


DYING = """
import os, signal, sys
import torch
import disttrain

run = disttrain.Run.from_config(sys.argv[1])
model, optimizer = run.prepare(torch.nn.Linear(3, 1))
generator = torch.Generator().manual_seed(0)
for (inputs,) in run.shard(torch.utils.data.TensorDataset(torch.randn(64, 3, generator=generator))):
    loss = model(inputs).square().mean()
    loss.backward()
    optimizer.step()
    optimizer.zero_grad()
    run.record(loss=loss)
    if run.step == 9 and run.world.rank == 1 and os.environ["TORCHELASTIC_RESTART_COUNT"] == "0" and len(sys.argv) > 2:
        os.kill(os.getpid(), signal.SIGKILL)
    if run.should_stop:
        break
run.finish()
"""


SLEEPING = "import os, time; open(os.environ['RANK'], 'w').write(str(os.getpid())); time.sleep(60)"


def test_any_script_ends_with_its_launcher(tmp_path):
    (tmp_path / "sleeping.py").write_text(SLEEPING)
    launcher = subprocess.Popen([sys.executable, "-m", "disttrain.cli", "train", "sleeping.py", "--workers", "2"], cwd=tmp_path)
    ranks, deadline = [tmp_path / "0", tmp_path / "1"], time.monotonic() + 60
    while not all(rank.exists() and rank.read_text() for rank in ranks) and time.monotonic() < deadline:
        time.sleep(0.05)
    launcher.kill()
    launcher.wait()
    pids = [int(rank.read_text()) for rank in ranks]
    while any(map(alive, pids)) and time.monotonic() < deadline:
        time.sleep(0.05)
    assert not any(map(alive, pids))


def test_a_users_own_script_is_restarted_like_a_config(server, tmp_path):
    (tmp_path / "dying.py").write_text(DYING)
    settings = "training: {steps: 12, batch_size: 8}\ncheckpoint: {every: 5}\nlaunch: {threads: 1}\n"
    (tmp_path / "run.yaml").write_text(settings)
    for arguments in ([], ["once"]):
        command = ["dying.py", "run.yaml", *arguments, "--workers", 2, "--max-restarts", 1]
        program = Program(server, partial(train_by_forks, tmp_path, *command), ENVIRONMENT)
        _, error = program.communicate(timeout=120)
        assert program.returncode == 0, error
    assert "rank 1 failed: it was killed by SIGKILL; starting all workers again, 1 restart left" in error
    straight, restarted = (summary(tmp_path / "runs" / name) for name in ("dying", "dying-2"))
    assert straight["weights_sha256"] == restarted["weights_sha256"]
