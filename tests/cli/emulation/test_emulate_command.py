"""`disttrain emulate` as a user sees it: links as fast as they should be, bytes as counted, clear ends, nothing left behind."""

import json
import os
import signal
import statistics
import subprocess
import sys
import time
from itertools import pairwise

import pytest

from disttrain.cli import main
from disttrain.cli.emulation.network import check_machine
from disttrain.core.errors import UserError
from disttrain.core.quantities import PAYLOAD_SHARE
from tests.cli.emulation.emulated import CONFIG, Emulation, needs_root

EMULATED = ("--step-time", "50ms")
LONG = ("training.steps=100000", *EMULATED)


def assert_links_explain_the_steps(emulation, nominal):
    """A step is compute and bytes by bandwidth; the interface agrees with ``wire_bytes``."""
    report, records = emulation.report(), emulation.records()
    steps = records[-1]["step"] - records[0]["step"]
    optimizer = (records[-1]["optimizer_seconds"] - records[0]["optimizer_seconds"]) / steps
    communication = (records[-1]["wire_bytes"] - records[0]["wire_bytes"]) / steps * 8 / (PAYLOAD_SHARE * nominal)
    step = statistics.median(b["seconds"] - a["seconds"] for a, b in pairwise(records))
    assert step == pytest.approx(0.050 + optimizer + communication, rel=0.15)
    assert report["median_step_seconds"] == pytest.approx(step)
    for sent_or_received in ("interface_sent_bytes", "interface_received_bytes"):
        assert emulation.summary()[sent_or_received] == pytest.approx(records[-1]["wire_bytes"], rel=0.03)


@needs_root
@pytest.mark.slow  # it measures, and one run of two failed on a busy machine
@pytest.mark.timed
def test_links_are_as_fast_as_they_should_be_and_nothing_is_left(tmp_path):
    emulation = Emulation(tmp_path, *EMULATED, events="- {at: 0s, bandwidth: 100mbit}\n- {at: 1h, kill: 0}\n")
    emulation.wait_for_event()
    assert emulation.notice_namespaces() == 3  # the bridge's and two workers'
    code, output, error = emulation.end()
    assert code == 0, error
    emulation.assert_nothing_left()
    assert_links_explain_the_steps(emulation, 100e6)
    assert "compute is emulated" in output
    assert "warning: the run ended before this could happen: 1h: kill worker 0" in error
    assert json.loads((tmp_path / "run" / "events.jsonl").read_text())["bandwidth"] == "100mbit"


@needs_root
@pytest.mark.parametrize("workers", [1, pytest.param(2, marks=pytest.mark.slow)])  # one needs no measurement of the network
@pytest.mark.slow
def test_kill_9_of_the_command_leaves_nothing_even_with_a_frozen_worker(tmp_path, workers):
    emulation = Emulation(tmp_path, *LONG, workers=workers, events="- {at: 200ms, freeze: 0}")
    emulation.wait_for_event()
    assert emulation.notice_namespaces() == 1 + workers
    emulation.process.kill()
    emulation.process.communicate()
    emulation.assert_nothing_left()


@pytest.mark.parametrize(
    ("arguments", "words"),
    [
        (("--bandwidth", "100mb"), "--bandwidth: must be a bit rate such as 100mbit"),
        (("--workers", "3"), "training.batch_size: must be a multiple of 3"),
        (("--workers", "4000"), "a bridge has ports for 1000"),
        (("--step-time", "0s"), "launch.emulated_step_time: must be greater than 0"),
        (("--step-time", "50mbit"), "--step-time: must be a duration such as 50ms"),
        (("--step-time", "50"), "--step-time: must be a duration such as 50ms"),
        (("--events", "/nowhere"), "/nowhere: cannot be read"),
        (("--hosts", "3"), "--hosts 3 does not divide --workers 2"),
        (("--hosts", "0"), "--hosts"),
        (("launch.interface=eth1",), "launch.interface: given twice"),
        (("recording.wandb={project: p, mode: online}",), "recording.wandb.mode=online: emulated workers have no way"),
    ],
)
def test_mistakes_are_told_before_anything_is_made(tmp_path, capsys, arguments, words):
    (tmp_path / "small.yaml").write_text(CONFIG)
    options = {"--workers": "2", "--bandwidth": "1mbit"}
    needed = [word for option, value in options.items() if option not in arguments for word in (option, value)]
    with pytest.raises(SystemExit) as exit_:
        main(["emulate", f"{tmp_path}/small.yaml", f"run.directory={tmp_path}/run", *needed, *arguments])
    assert exit_.value.code == 2
    assert words in capsys.readouterr().err
    assert not (tmp_path / "run").exists()


def test_a_strategy_is_not_silently_passed_to_a_script(capsys, monkeypatch):
    words = ["emulate", "missing.py", "--workers", "2", "--bandwidth", "1mbit"]
    for more, is_refused in ((["strategy.name=quantized"], True), (["--", "strategy.name=quantized"], False)):
        monkeypatch.setattr("sys.argv", ["disttrain", *words, *more])
        with pytest.raises(SystemExit, match="2"):
            main()
        assert ("write `disttrain attach strategy.name=quantized` before" in capsys.readouterr().err) == is_refused


def test_what_a_script_computes_is_not_emulated(capsys):
    with pytest.raises(SystemExit) as exit_:
        main(["emulate", "train.py", "--workers", "2", "--bandwidth", "1mbit", *EMULATED])
    assert exit_.value.code == 2
    assert "--step-time takes a config: what a script computes in its own loop is not emulated" in capsys.readouterr().err


@pytest.mark.slow
def test_without_the_capabilities_of_root_it_says_what_to_do():
    weaken = ["setpriv", "--bounding-set=-sys_admin"] if sys.platform == "linux" and os.geteuid() == 0 else []
    check = "from disttrain.cli.emulation.network import check_machine; check_machine()"
    done = subprocess.run([*weaken, sys.executable, "-c", check], capture_output=True, text=True)
    expected = "needs root, to make network namespaces: run it by sudo" if sys.platform == "linux" else "needs Linux"
    assert f"disttrain emulate {expected}" in done.stderr


def test_missing_tools_are_named_with_their_packages(monkeypatch):
    monkeypatch.setenv("PATH", "/nowhere")
    with pytest.raises(UserError, match="needs " + ("ip, tc, unshare, nsenter" if sys.platform == "linux" else "Linux")):
        check_machine()


@needs_root
@pytest.mark.slow
@pytest.mark.timed
def test_a_slow_link_is_as_slow_as_it_should_be(tmp_path):
    emulation = Emulation(tmp_path, *EMULATED, bandwidth="10mbit")
    assert emulation.end()[0] == 0
    assert_links_explain_the_steps(emulation, 10e6)


@needs_root
@pytest.mark.slow
@pytest.mark.timed
def test_of_unequal_links_the_slowest_direction_governs(tmp_path):
    emulation = Emulation(
        tmp_path, *EMULATED, "training.batch_size=9", bandwidth="100mbit,100mbit,100mbit/20mbit", workers=3
    )  # fmt: skip
    code, output, error = emulation.end()
    assert code == 0, error
    assert "over the slowest link" in output
    assert_links_explain_the_steps(emulation, 20e6)


@needs_root
@pytest.mark.slow
@pytest.mark.timed
def test_a_change_of_bandwidth_changes_the_steps(tmp_path):
    emulation = Emulation(tmp_path, *EMULATED, "training.steps=80", events="- {at: 3s, bandwidth: 20mbit}")
    assert emulation.end()[0] == 0
    records = emulation.records()
    seconds = [b["seconds"] - a["seconds"] for a, b in pairwise(records)]
    communication = emulation.report()["wire_bytes_per_step"] * 8 / 20e6
    assert statistics.median(seconds[1:15]) < 0.12
    assert statistics.median(seconds[-15:]) == pytest.approx(0.055 + communication, rel=0.15)


@needs_root
@pytest.mark.slow
def test_a_mistake_that_workers_find_leaves_nothing(tmp_path):
    emulation = Emulation(tmp_path, "data.sequence_length=4096")
    code, _, error = emulation.end()
    assert code == 2
    assert "tokens, but data.sequence_length=4096 needs 4097" in error
    assert not (tmp_path / "run").exists()
    emulation.assert_nothing_left()


@needs_root
@pytest.mark.slow
@pytest.mark.parametrize("stop", [signal.SIGINT, signal.SIGTERM, signal.SIGHUP])
def test_a_stopped_run_is_saved_and_leaves_nothing(tmp_path, stop):
    emulation = Emulation(tmp_path, *LONG)
    emulation.wait_for_step(5)
    assert emulation.notice_namespaces() == 3
    emulation.process.send_signal(stop)
    code, _, error = emulation.end()
    assert code == 143, error
    assert f"stopped by {stop.name} and saved" in error
    assert emulation.summary()["status"] == "stopped"
    emulation.assert_nothing_left()


@needs_root
@pytest.mark.slow
def test_a_signal_before_training_ends_it_soon_and_leaves_nothing(tmp_path):
    emulation = Emulation(tmp_path, *LONG)
    while not emulation.process.stdout.readline().startswith("network"):
        assert emulation.process.poll() is None
    started = time.monotonic()
    emulation.process.send_signal(signal.SIGINT)
    code, _, error = emulation.end()
    assert code in (1, 143)  # 143: the workers had begun in the meantime, and saved
    assert "stopped by SIGINT" in error
    assert time.monotonic() - started < 40
    emulation.assert_nothing_left()


@needs_root
@pytest.mark.slow
def test_a_second_interrupt_ends_a_run_that_cannot_save(tmp_path):
    emulation = Emulation(tmp_path, *LONG, events="- {at: 200ms, freeze: 1}")
    emulation.wait_for_event()
    emulation.process.send_signal(signal.SIGINT)
    time.sleep(1.0)
    emulation.process.send_signal(signal.SIGINT)
    started = time.monotonic()
    code, _, error = emulation.end()
    assert code == 1
    assert "the emulation was killed, and everything in it" in error
    assert time.monotonic() - started < 5
    emulation.assert_nothing_left()


@needs_root
@pytest.mark.slow
@pytest.mark.timed
def test_a_run_goes_on_after_its_link_was_cut_for_5_seconds(tmp_path):
    emulation = Emulation(
        tmp_path, *EMULATED, "training.steps=100", "launch.timeout=30s", events="- {at: 1s, cut: 1}\n- {at: 6s, restore: 1}\n"
    )
    code, _, error = emulation.end()
    assert code == 0, error
    assert emulation.summary()["status"] == "finished"
    assert 5 < emulation.summary()["exposed_seconds"] < 30


@needs_root
@pytest.mark.slow
@pytest.mark.parametrize(
    ("event", "words"),
    [
        ("cut: 1", "failed: lost the connection to another worker (Timed out waiting"),
        ("freeze: 1", "rank 1 failed: it did not answer within launch.timeout"),
        ("freeze: 0", "rank 0 failed: it did not answer within launch.timeout"),
        ("kill: 1", "rank 1 failed: it was killed by SIGKILL"),
        ("kill: 0", "rank 0 failed: it was killed by SIGKILL"),
    ],
)
@pytest.mark.timed
def test_what_stays_broken_ends_with_one_clear_message_within_the_timeout(tmp_path, event, words):
    emulation = Emulation(tmp_path, *LONG, "launch.timeout=5s", events=f"- {{at: 1s, {event}}}")
    emulation.wait_for_event()
    started = time.monotonic()
    code, _, error = emulation.end()
    assert code == 1
    assert words in error.splitlines()[0]
    assert len(error.splitlines()) == 2  # and where the logs are
    assert time.monotonic() - started < 5 + 10
    emulation.assert_nothing_left()


@needs_root
@pytest.mark.slow
@pytest.mark.timed  # the first checkpoint has to come before the event
def test_a_restarted_worker_changes_nothing_of_the_result(tmp_path):
    for name, script in (("straight", "[]"), ("restarted", "- {at: 2s, restart: 1}\n")):
        (tmp_path / name).mkdir()
        emulation = Emulation(tmp_path / name, "training.steps=100", "checkpoint.every=5", *EMULATED, events=script)
        code, output, error = emulation.end()
        assert code == 0, error
    assert "continuing from step" in output
    assert "worker 1 was killed by --events, to be restarted; starting all workers again" in error
    first, second = (json.loads((tmp_path / name / "run" / "summary.json").read_text()) for name in ("straight", "restarted"))
    assert first["weights_sha256"] == second["weights_sha256"]
    assert emulation.report()["restarts"] == 1
    assert second["interface_sent_bytes"] == pytest.approx(second["wire_bytes"], rel=0.03)
