"""`disttrain plan` as a user sees it."""

import json
import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

from disttrain.cli import main
from tests.cli.planning.plans import planned
from tests.swaps import swap_to
from tests.training.small_run import write_config


def test_a_plan_compares_strategies_and_names_one(capsys, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    code, output, error = planned(
        capsys, write_config(tmp_path), "strategy.name=dpsgd", "training.steps=2000", "--link", "1mbit", "--latency", "5ms"
    )
    assert (code, [line for line in error.splitlines() if "had to wait for a core" not in line]) == (0, [])
    assert "link      1mbit, latency 5ms, as given" in output
    compute = re.search(r"^compute +([\d.]+) ms a step, measured here", output, re.MULTILINE)
    assert 50 <= float(compute[1]) < 500, "a busy machine is late"
    assert re.search(r"^one machine alone .* 1\.00", output, re.MULTILINE)
    assert re.search(r"^dpsgd .* not measured", output, re.MULTILINE), "the config's own"
    assert re.search(r"^use +strategy.name=auto$", output, re.MULTILINE)
    assert re.search(r"^by hand +strategy.name=thin_link", output, re.MULTILINE)
    assert [each.name for each in tmp_path.iterdir()] == ["small.yaml"]


def test_a_plan_has_the_bytes_and_the_waiting_of_every_layer(capsys, tmp_path):
    output = planned(capsys, write_config(tmp_path), "--link", "4mbit", "--step-time", "100ms")[1]
    found = re.findall(r"^(ddp|ef21|econtrol|co2|gossip) +[\d.]+ ms +(\d+)% +([\d.]+) kB", output, re.MULTILINE)
    waiting, sent = ({name: float(cells[place]) for name, *cells in found} for place in (0, 1))
    ratios = {name: each / sent["ddp"] for name, each in sent.items()}
    assert ratios == pytest.approx({"ddp": 1, "ef21": 3.8 / 32, "econtrol": 2.8 / 32, "co2": 2.6 / 32, "gossip": 1 / 8}, rel=0.05)
    assert 0 == waiting["co2"] < waiting["gossip"] < waiting["ddp"]
    layers = re.findall(r"^(quantized|ef21|econtrol|co2|gossip) +[\d.]+ ms", output, re.MULTILINE)
    assert layers == ["quantized", "ef21", "econtrol", "co2", "gossip"]


def test_a_plan_tells_what_a_day_takes_of_a_bucket(capsys, tmp_path):
    def told(*settings):
        output = planned(capsys, write_config(tmp_path), "training.steps=4000", "--step-time", "500ms", *settings)[1]
        found = re.search(
            r"^bucket .* with (.*): (\d) sites make about ([\d,]+) requests and download ([\d.,]+) GB", output, re.M
        )
        return found and (found[1], int(found[2]), *(float(each.replace(",", "")) for each in found.groups()[2:]))

    how, sites, requests, gigabytes = told("strategy.name=ddp")
    assert (how, sites) == ("auto's rounds of 32 steps", 2)
    assert requests == pytest.approx(6.5 * 9 * 86_400 / 16 + 2 * 86_400 / 5, rel=0.05)  # 9 exchanges in a round, and notices
    own = ("strategy.name=thin_link", "strategy.fragments=8")
    assert told(*own, "strategy.period=8")[::3] == ("thin_link", pytest.approx(4 * gigabytes, rel=0.15))
    assert told(*own, "strategy.period=512", "--workers", "4")[1::2] == (4, pytest.approx(6 * gigabytes / 16, rel=0.15))
    assert told("strategy.name=dpsgd", "strategy.period=8")[3] == told("strategy.name=local_sgd", "strategy.period=8")[3]
    assert told("--workers", "1") is None


def test_the_link_of_the_config_counts_unless_another_is_given(capsys, tmp_path):
    auto = (write_config(tmp_path), "strategy.name=auto", "strategy.link=10gbit", "training.steps=2000")
    assert "use       strategy.name=ddp\n" in planned(capsys, *auto)[1]
    assert "use       strategy.name=auto" in planned(capsys, *auto, "--link", "1mbit")[1]


@pytest.mark.parametrize(
    ("arguments", "complaint"),
    [
        (("--link", "10"), "--link: must be a bit rate such as 100mbit"),
        (("--link", "0mbit"), "--link: must be a whole number of bits per second, more than 0"),
        (("--link", "1mbit", "--latency", "5"), "--latency: must be a duration"),
        (("--link", "1mbit,2mbit,3mbit"), "--link: must be one bandwidth for all, or one for each of the 2 workers"),
        (("--link", "1mbit/"), "--link: must be a bit rate"),
        (("--step-time", "0ms"), "--step-time: must be more than 0"),
        (("--step-time", "150"), "--step-time: must be a duration"),
        (("--speeds", "1,2,3"), "--speeds: must be a positive number for each of the 2 workers"),
        (("--speeds", "1,nan"), "--speeds: must be a positive number"),
        (("strategy.name=streaming_diloco", "strategy.fragments=9"), "exceeds the model's"),
    ],
)
def test_mistakes_are_named(capsys, tmp_path, arguments, complaint):
    code, _, error = planned(capsys, write_config(tmp_path), *arguments)
    assert code == 2
    assert complaint in error


def test_groups_that_shard_are_refused(capsys, tmp_path):
    with pytest.raises(SystemExit, match="2"):
        main(["plan", str(write_config(tmp_path)), "strategy.name=local_sgd", "strategy.group_size=2", "strategy.inner=fsdp"])
    assert "set it to ddp" in capsys.readouterr().err


def test_a_link_that_is_too_slow_is_not_refused(capsys, tmp_path):
    code, output, _ = planned(capsys, write_config(tmp_path), "--link", "1kbit", "--step-time", "50ms")
    assert code == 0
    assert "use       one machine alone\nbecause   this will probably not beat one machine alone" in output


def test_the_slower_direction_and_the_sum_of_the_speeds_count(capsys, tmp_path):
    arguments = (
        "--workers",
        "3",
        "--link",
        "1gbit/100 Mbit/s",
        "--step-time",
        "1s",
        "--speeds",
        "50,1,25",
        "training.steps=2000",
    )
    output = planned(capsys, write_config(tmp_path), *arguments)[1]
    assert "link      100mbit, latency 0s, the slowest of those given" in output
    assert "together 1.52 times" in output
    assert re.search(r"^one machine alone +3.0 s", output, re.MULTILINE)
    assert re.findall(r"worker (\d) is not worth adding", output) == ["1"]


def test_a_large_model_is_not_made(capsys, tmp_path):
    (tmp_path / "large.yaml").write_text(
        "model: {name: plm, preset: 1.8b}\ndata: {name: python_source, max_bytes: 400kB, validation_ratio: 0.5}"
    )
    output = planned(capsys, tmp_path / "large.yaml", "--link", "10gbit", "--step-time", "1s")[1]
    assert re.search(r"^model +plm, 1,82\d,\d+,\d+ parameters", output, re.MULTILINE)


@pytest.mark.parametrize("command", [["simulate"], ["emulate", "--bandwidth", "1mbit", "--step-time", "1s"]])
def test_other_commands_read_speeds_alike(capsys, tmp_path, command):
    with pytest.raises(SystemExit, match="2"):
        main([*command, str(write_config(tmp_path)), "--workers", "2", "--speeds", "3"])
    assert "--speeds: must be a positive number for each of the 2 workers" in capsys.readouterr().err


def test_a_name_needs_a_step_time(capsys):
    code, _, error = planned(capsys, "owner/model")
    assert code == 2
    assert "owner/model is no config file" in error


@pytest.mark.slow
def test_a_model_of_transformers_needs_only_its_description(capsys, tmp_path):
    """These are the sizes of Llama 2 with 7 billion parameters."""
    sizes = {"hidden_size": 4096, "intermediate_size": 11008, "num_hidden_layers": 32, "num_attention_heads": 32}
    (tmp_path / "config.json").write_text(json.dumps({"model_type": "llama", "vocab_size": 32000} | sizes))
    options = ("--link", "100mbit/20mbit", "--step-time", "2s", "training.steps=2000")
    whole = planned(capsys, tmp_path, *options)[1]
    assert "6,738,415,616 parameters\n" in whole
    assert "0.0059 bits for each parameter and step" in whole
    adapters = planned(capsys, tmp_path, "model.lora={rank: 16}", *options)[1]
    assert "of which 39,976,960 are trained" in adapters
    assert "should beat one machine alone" in adapters


@pytest.mark.skipif(not Path("/proc/self/schedstat").exists(), reason="this system does not say how long threads wait")
def test_a_plan_warns_if_its_threads_share_a_core_and_needs_no_compiler(tmp_path):
    """The threads get a whole core's time, so the processor time shows nothing. A narrow model would hardly use the second."""
    command = ["taskset", "-c", str(min(os.sched_getaffinity(0))), sys.executable, "-X", "importtime", "-m", "disttrain.cli"]
    arguments = ["plan", write_config(tmp_path), "launch.threads=2", *swap_to("muon"), "model.width=256"]
    done = subprocess.run([*command, *arguments], capture_output=True, text=True, check=True)
    assert "had to wait for a core" in done.stderr
    assert "torch.optim" in done.stderr
    assert "torch._dynamo" not in done.stderr
