"""What a person reads during and after a run."""

import io
import logging
import sys

import pytest

from disttrain.core.formatting import readable_bytes, readable_seconds
from disttrain.core.log import logger
from disttrain.recording.display import Display, progress_line
from disttrain.recording.summary import summary_lines

RECORD = {"step": 50, "loss": 1.25, "validation_loss": 1.5, "tokens_per_second": 12345.6, "wire_bytes": 2_500_000}
SUMMARY = {
    "status": "finished", "steps": 500, "tokens": 1_024_000, "validation_loss": 1.3065, "seconds": 100.0,
    "wire_bytes": 500_000_000, "ddp_wire_bytes": 1_000_000_000, "exposed_seconds": 8.5,
}  # fmt: skip


def test_a_line_says_step_share_loss_speed_bytes_and_time_left():
    line = progress_line(RECORD, 200, 65.0)
    assert line == "step 50/200 (25%)  loss 1.2500  validation 1.5000  12,346 tokens/s  sent 2.5 MB/worker  1m05s left"


def test_what_is_not_known_is_left_out():
    line = progress_line({"step": 1, "loss": float("nan"), "tokens_per_second": 0.0, "wire_bytes": 0}, 4)
    assert line == "step 1/4 (25%)  loss not finite  sent 0 bytes/worker"


def test_the_end_says_loss_speed_bytes_saved_and_waiting():
    text = "\n".join(summary_lines(SUMMARY, "byte"))
    for words in ("500 steps", "1.3065 nats per byte", "10,240 tokens/s", "500.0 MB, 50.0% less than torch DDP's 1.0 GB", "8.5%"):
        assert words in text


def test_the_end_also_says_if_ddp_would_have_sent_less():
    assert "1.2 GB, 20.0% more than torch DDP's 1.0 GB" in "\n".join(summary_lines(SUMMARY | {"wire_bytes": 1.2e9}, "byte"))
    assert "DDP" not in "\n".join(summary_lines(SUMMARY | {"wire_bytes": 1.001e9}, "byte"))


def test_samples_are_not_called_tokens_and_accuracy_is_shown():
    line = progress_line(RECORD | {"validation_accuracy": 0.931}, 200, unit="sample")
    assert "validation 1.5000  accuracy 93.1%  12,346 samples/s" in line
    text = "\n".join(summary_lines(SUMMARY | {"validation_accuracy": 0.931}, "sample"))
    for words in ("1,024,000 samples in", "nats per sample", "accuracy         93.1% in validation", "10,240 samples/s"):
        assert words in text


def test_a_margin_is_shown_beside_the_accuracy():
    measured = {"validation_accuracy": 0.97, "validation_margin": 12.345}
    assert "accuracy 97.0%  margin 12.35  " in progress_line(RECORD | measured, 200, unit="pair")
    text = "\n".join(summary_lines(SUMMARY | measured, "pair"))
    assert "nats per pair" in text
    assert "margin           12.35 nats in validation" in text


def test_a_gpus_unknown_waiting_is_not_made_up():
    assert "waiting" not in "\n".join(summary_lines(SUMMARY | {"exposed_seconds": None}, "token"))


def test_what_was_on_the_screen_is_in_the_log(tmp_path, capsys):
    display = Display(200, speaks=True, log=tmp_path / "console.log")
    display.say("hello [not markup]")
    display.table(("a", "b"), [("1", "2")])
    display.step(RECORD, 65.0)
    Display(200, speaks=False, log=tmp_path / "console.log").say("silent")
    text = (tmp_path / "console.log").read_text()
    assert text.splitlines() == ["hello [not markup]", "a  b", "1  2", progress_line(RECORD, 200, 65.0)]
    assert "hello [not markup]" in capsys.readouterr().out


def test_fast_steps_do_not_flood_the_screen(capsys, monkeypatch, tmp_path):
    display, times = Display(200, speaks=True, log=tmp_path / "console.log"), iter([5.0, 5.1, 5.2, 6.1, 6.2])
    monkeypatch.setattr("disttrain.recording.display.time.monotonic", lambda: next(times))
    plain = {key: value for key, value in RECORD.items() if key != "validation_loss"}
    for record in (plain | {"step": 1}, plain | {"step": 2}, RECORD | {"step": 3}, plain | {"step": 4}, plain | {"step": 200}):
        display.step(record, None)
    shown = [line.split()[1] for line in capsys.readouterr().out.splitlines()]
    assert shown == ["1/200", "3/200", "200/200"]
    assert len((tmp_path / "console.log").read_text().splitlines()) == 5


def test_readable_numbers():
    assert [readable_bytes(n) for n in (0, 999, 1000, 1_500_000, 2e15)] == ["0 bytes", "999 bytes", "1.0 kB", "1.5 MB", "2.0 PB"]
    assert [readable_seconds(n) for n in (0.4, 59.6, 3725)] == ["0s", "1m00s", "1h02m"]


def test_the_end_has_plain_words():
    lines = summary_lines(SUMMARY | {"status": "stopped", "cut_off": {"reason": "it has missed the last rounds"}}, "token")
    assert "left the run     it has missed the last rounds" in lines
    assert "waiting          8.5% of the time for the network" in lines


def test_the_end_tells_coding_apart_from_waiting_for_the_network():
    lines = summary_lines(SUMMARY | {"coding_seconds": 0.06 * SUMMARY["seconds"]}, "token")
    assert "waiting          2.5% of the time for the network, and 6.0% for compressing" in lines


class Screen(io.StringIO):
    def isatty(self):
        return True


@pytest.fixture
def terminal(monkeypatch):
    """A function that puts standard output and error on a terminal. Pytest replaces both when a test begins."""

    def switch():
        screen = Screen()
        monkeypatch.setenv("TERM", "xterm")
        monkeypatch.setenv("COLUMNS", "200")
        monkeypatch.setattr(sys, "stdout", screen)
        monkeypatch.setattr(sys, "stderr", screen)
        return screen

    return switch


def test_the_bar_is_there_from_step_0_and_moves_between_records(terminal, tmp_path):
    screen, display = terminal(), Display(200, speaks=True, log=tmp_path / "console.log")
    try:
        display.advance(0)
        assert "step 0/200 (0%)" in screen.getvalue()
        display.step(RECORD, 65.0)
        display.advance(52)
    finally:
        display.close()
    assert "step 52/200 (26%)  loss 1.2500" in screen.getvalue()
    assert (tmp_path / "console.log").read_text().splitlines() == [progress_line(RECORD, 200, 65.0)]


def test_without_a_bar_advancing_shows_nothing(terminal, capsys):
    Display(200, speaks=True).advance(1)
    assert capsys.readouterr() == ("", "")
    screen = terminal()
    Display(200, speaks=False).advance(1)
    assert not screen.getvalue()


def test_under_the_bar_a_message_that_the_programs_own_logging_shows_is_not_repeated(terminal, monkeypatch):
    screen, display = terminal(), Display(200, speaks=True)
    monkeypatch.setattr(logging.root, "handlers", [logging.StreamHandler(sys.stderr)])
    try:
        display.step(RECORD, None)
        logger.warning("the tide is high")
    finally:
        display.close()
    assert screen.getvalue().count("the tide is high") == 1


def test_the_bar_leaves_standard_error_in_its_file(terminal, monkeypatch):
    screen, file = terminal(), io.StringIO()
    monkeypatch.setattr(sys, "stderr", file)
    display = Display(200, speaks=True)
    try:
        display.step(RECORD, None)
        print("Traceback", file=sys.stderr)
    finally:
        display.close()
    assert (file.getvalue(), "Traceback" in screen.getvalue()) == ("Traceback\n", False)
