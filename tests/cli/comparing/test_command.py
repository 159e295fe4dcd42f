"""`disttrain compare` as a user sees it: its table is that of `disttrain simulate`, and its winner trains."""

import json
import os
import re
import shlex
import subprocess
import sys
from pathlib import Path

import pytest

from disttrain.cli.comparing.jobs import TrainingJob
from disttrain.config import load_config
from disttrain.core.quantities import PAYLOAD_SHARE
from tests.cli.comparing.conftest import DIGITS, ended_with

GIVEN = ("--link", "1mbit", "--step-time", "50ms")


def simulated(config, workers, folder):
    assert ended_with("simulate", config, "--workers", workers, f"run.directory={folder}") == 0
    return json.loads(Path(folder, "summary.json").read_text())


def test_every_usual_row_has_the_loss_and_the_bytes_of_a_simulation_with_its_config(compared):
    result = compared("--workers", "4", "--keep-rate", *GIVEN)
    assert result.code == 0
    usual = ["alone", "ddp", "quantized", "ef21", "econtrol", "co2", "gossip", "cosmos", "fedamd", "auto", "average_once"]
    assert list(result.rows) == usual
    assert result.rows["fedamd"]["status"] == "finished"
    for name, row in result.rows.items():
        if name != "fedamd":
            summary = simulated(row["config"], row["workers"], name)
            assert (row["loss"], row["sent_bytes"]) == (summary["validation_loss"], summary["wire_bytes"])
            assert re.search(rf"^{name} +{row['rate']:.3g} +{row['loss']:.4f} ", result.output, re.MULTILINE)
    assert (result.rows["alone"]["share"], result.rows["ddp"]["share"]) == (0, 1)
    assert result.rows["average_once"]["sent_bytes"] == pytest.approx(result.rows["ddp"]["sent_bytes"] / 24, rel=0.05)
    assert "on this link, auto uses gradients in every step" in result.output


@pytest.mark.parametrize(("link", "choice"), [("20kbit", "rounds of 8 steps"), ("130kbit", "gradients in every step, applied a")])
def test_a_note_tells_what_auto_takes(compared, link, choice):
    output = compared("--keep-rate", "--row", "auto", "--link", link, "--step-time", "50ms").output
    assert f"on this link, auto uses {choice}" in " ".join(output.split())


def test_with_a_given_step_time_coding_is_modelled_for_gpus_unless_the_workers_are_on_cpus(compared):
    arguments = "--keep-rate", "--row", "ef21", "--link", "100gbit", "--step-time", "1ms"
    anywhere, on_cpus = (compared(*arguments, f"launch.device={device}").rows for device in ("auto", "cpu"))
    assert all(rows["ef21"]["seconds"] > 1.05 * rows["ddp"]["seconds"] for rows in (anywhere, on_cpus))
    assert on_cpus["ef21"]["seconds"] != anywhere["ef21"]["seconds"]


def test_one_worker_is_validated_on_the_samples_of_the_others(compared):
    """At this rate nothing is learned, so that only other samples would give another loss."""
    rows = compared("--workers", "4", "--keep-rate", "--row", "fedavg lr=1e-20", "optimizer.lr=1e-20", *GIVEN).rows
    assert [row["loss"] for row in rows.values()] == pytest.approx([rows["ddp"]["loss"]] * 3, rel=1e-6)


def test_times_follow_from_the_bytes_and_from_what_overlaps(compared):
    chosen = ["local_sgd period=4", "co2 period=4 warmup_rounds=0", "average_once", "fedavg"]
    rows = compared("--keep-rate", *GIVEN, *(f"--row={each}" for each in chosen)).rows
    computing, sending = 24 * 0.05, {name: row["sent_bytes"] * 8 / 1e6 / PAYLOAD_SHARE for name, row in rows.items()}
    for name in ("alone", "ddp", "local_sgd period=4", "average_once"):
        assert rows[name]["seconds"] == pytest.approx(computing + sending[name], rel=0.01)
    assert rows[chosen[1]]["seconds"] == pytest.approx(computing + sending[chosen[1]] / 6, rel=0.01), "only its last round shows"
    assert rows["fedavg"]["seconds"] == pytest.approx(computing + 2 * sending["fedavg"], rel=0.01), "down, and up"
    assert all(row["curve"][-1] == [row["seconds"], row["loss"]] for row in rows.values())


def test_each_row_trains_at_the_best_rate_of_another_seed(compared, pool):
    result = compared("--row", "adamw", "--seeds", "2", "optimizer.lr=0.02", *GIVEN)
    for row in result.rows.values():
        assert len(row["search"]) > 3, "this rate is far too low"
        assert [row["rate"], row["loss_of_other_seed"]] == min(row["search"], key=lambda each: each[1] or 1e9)
        assert load_config(row["config"]).config.optimizer.lr == row["rate"]
        assert row["loss"] == pytest.approx(sum(row["losses"]) / 2)
        assert len({*row["losses"], row["loss_of_other_seed"]}) == 3
    assert len(set(pool.ran)) == len(pool.ran)


def test_the_winner_is_the_users_whole_run_with_the_rows_settings(compared):
    own = ("training.steps=40", "checkpoint.best=validation_loss", "--steps", "24", "--workers", "4")
    result = compared(*own, "--row", "auto", *GIVEN)
    winner, row = load_config(result.figures["winner_config"]).config, result.rows[result.figures["winner"]]
    assert row["seconds_to_ddp_loss"] == min(each["seconds_to_ddp_loss"] or 1e9 for each in result.rows.values())
    assert (winner.optimizer.lr, winner.checkpoint.best) == (row["rate"], "validation_loss")
    assert winner.training.steps * winner.training.batch_size == 40 * 16
    assert getattr(winner.strategy, "link", None) is None, "a real run measures its link"


def test_rounds_that_the_link_makes_longer_than_the_trainings_are_refused_with_the_cure(compared):
    row = compared("--row=co2", "--keep-rate", "--link=1kbit", "--step-time=20ms").rows["co2"]
    assert row["status"] == "refused"
    assert re.fullmatch(r"on this link its rounds grow to \d+ steps: give --steps .*", row["reason"])


def test_a_row_that_diverges_or_is_refused_says_so_and_the_others_go_on(compared):
    chosen = {
        "optimizer.lr=1e35 training.clip_norm=null": ("diverged", "finite"),
        "co2 period=0": ("refused", "strategy.period: must be at least 1"),
        "co2 period=12 warmup_rounds=5": ("refused", "is all warm-up"),
        "streaming_diloco fragments=9 period=9": ("refused", "exceeds the model's"),
    }
    result = compared(*(f"--row={each}" for each in chosen), *GIVEN)
    assert (result.code, result.rows["ddp"]["status"]) == (0, "finished")
    for name, (status, reason) in chosen.items():
        assert result.rows[name]["status"] == status
        assert re.search(rf"^{status} +'{name}'.*{reason}", result.output, re.MULTILINE)


def test_a_row_on_other_data_is_not_compared(compared):
    result = compared("--keep-rate", "--row", "data.validation_ratio=0.3", *GIVEN)
    *_, row = result.rows.values()
    assert (row["status"], row["share"], row["seconds_to_ddp_loss"]) == ("finished", None, None)
    assert "so it is not compared" in result.output


def test_rows_with_other_samples_are_named(compared):
    result = compared("--keep-rate", "--row", "training.steps=48", "training.batch_size=32", "data.validation_ratio=0.01", *GIVEN)
    assert "a worker of training.steps=48 trains on another number of samples" in result.output
    assert "the loss of alone is not on the same held-out samples" in result.output


def test_sharded_hosts_choose_as_whole_ones_do(compared):
    fast = "--keep-rate", "--row", "auto", "--link", "100gbit", "--step-time", "1s"
    whole, sharded = compared(*fast), compared(*fast, "training.sharding=fsdp")
    assert sharded.rows["auto"]["sent_bytes"] == whole.rows["auto"]["sent_bytes"]
    assert "auto uses gradients in every step" in sharded.output
    assert load_config(sharded.figures["winner_config"]).config.is_sharded


def test_a_pace_holds_only_for_the_configs_own_strategy(compared):
    rows = compared("--keep-rate", "--row", "own", "strategy.name=thin_link", "training.pace=[2, 1]", *GIVEN).rows
    assert [load_config(row["config"]).config.training.pace for row in rows.values()] == ["auto", "auto", (2, 1)]


def test_a_bug_in_the_users_model_ends_the_command_and_its_traceback_is_kept(compared):
    result = compared("model={name: import, target: torch.nn:Linear, arguments: {in_features: 3, out_features: 3}}")
    assert result.code == 1
    assert re.search(r"does not train: RuntimeError: .*See runs/digits-compare/trainings.log", result.messages)
    assert Path("runs/digits-compare").is_dir()


def test_another_comparison_in_the_folder_removes_the_earlier_rows_but_no_file_of_the_user(compared):
    options = "--keep-rate", "--steps", "4", "--output", "out", *GIVEN
    compared("--row", "adamw", "--row", "ef21", *options)
    rows = Path("out/rows")
    (rows / "mine.yaml").write_text((rows / "ef21.yaml").read_text())
    os.utime(rows / "mine.yaml", (0, 0))
    edited_at = Path("out/comparison.json").stat().st_mtime + 1
    os.utime(rows / "adamw.yaml", (edited_at, edited_at))
    assert compared("--row", "ddp", "optimizer.lr=0.1", *options).code == 0
    assert {path.stem for path in rows.iterdir()} == {"alone", "ddp", "mine", "adamw"}


def test_json_is_all_that_is_printed(compared):
    result = compared("--keep-rate", "--json", "--row", "ddp", *GIVEN)
    assert json.loads(result.output) == result.figures
    assert "will take about" in result.messages


def test_users_text_stays_text(compared):
    name = "run.name=x 'run.directory=<script>alert(1)</script>$a[b]'"
    result = compared("--keep-rate", "--row", name, "--output", "a b", *GIVEN)
    page = Path("a b/comparison.html").read_text()
    assert "<script" not in page
    assert "&lt;script&gt;alert(1)&lt;/script&gt;$a[b]" in page
    assert Path(result.rows[name]["config"]).parent == Path("a b/rows")
    assert shlex.split(re.search("^train it +(.*)", result.output, re.MULTILINE)[1])[2] == "a b/winner.yaml"


@pytest.mark.parametrize(
    ("arguments", "complaint"),
    [
        (("--workers", "1"), "Must be >= 2"),
        (("--workers", "3"), "must be a multiple of 3"),
        (("--link", "10"), "--link: must be a bit rate"),
        (("--budget", "10"), "--budget: must be a duration"),
        (("--budget", "1ms"), "has ended before a step was timed"),
        (("--row", "rumour"), "is no strategy or optimizer"),
        (("--output", "."), "holds something already"),
        (("federated={}",), "is for `disttrain federated`"),
        (("launch.device=cuda",), "has no GPU"),
        (("model.name=plm",), "reads tokens"),
        (("model={name: import, target: tests.simulation.odd_models:Idle}",), "got none: freeze it"),
    ],
)
def test_a_mistake_is_one_message_before_any_training_and_leaves_nothing(compared, pool, arguments, complaint):
    result = compared(*arguments)
    assert result.code == 2
    assert complaint in result.messages
    assert not [job for job in pool.ran if isinstance(job, TrainingJob)]
    assert not list(Path().glob("runs/*"))


def test_a_model_that_is_too_large_gets_a_way_out_before_it_is_built(compared):
    Path("large.yaml").write_text(
        "model: {name: plm, preset: 1.8b}\ndata: {name: python_source, max_bytes: 400kB, validation_ratio: 0.5}"
    )
    result = compared("--workers", "4096", "training.batch_size=4096", config="large.yaml")
    assert result.code == 2
    assert re.search(r"too large to simulate: 4096 workers need [\d.]+ TB.*a smaller model.*disttrain plan", result.messages)


@pytest.mark.multiprocess
def test_rows_train_in_processes_and_the_printed_command_trains_the_winner(config):
    """The model's module is beside the config, in another folder than the winner."""
    Path("own").mkdir()
    Path("own/net.py").write_text("from tests.simulation.odd_models import Plain\nclass Net(Plain): ...\n")
    Path("own/digits.yaml").write_text(DIGITS.replace("{name: mlp, hidden: [16]}", "{name: import, target: 'net:Net'}"))
    root = str(Path(__file__).parents[3])
    start = f"import sys; sys.path.append({root!r}); from disttrain.cli import main; main()"
    arguments = ["compare", "own/digits.yaml", "--row", "co2 period=4", "--keep-rate", "--link", "1kbit"]
    output = subprocess.run([sys.executable, "-c", start, *arguments], capture_output=True, text=True, check=True).stdout
    assert re.search(r"^co2 period=4 +0.2 +\d\.\d{4} ", output, re.MULTILINE)
    assert "train it  PYTHONPATH=own disttrain train runs/digits-compare/winner.yaml --workers 1\n" in output
