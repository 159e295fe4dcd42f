"""`disttrain plan --deepspeed`: its predictions for ZeRO's stages. The tests with real DeepSpeed compare them with runs."""

import re

import pytest

from disttrain.cli.commands.in_process import plan
from disttrain.core.errors import UserError
from tests.cli.planning.plans import CONFIG

LARGE = ("model.width=2048", "model.layers=16", "model.heads=16", "optimizer.name=adamw", "strategy.name=quantized")
UNITS = {"MB": 1e6, "GB": 1e9}


def planned(capsys, stage, *settings):
    """Returns each row's bits, and the bytes of each part of the memory; both for each parameter."""
    plan(str(CONFIG), *LARGE, *settings, workers=2, devices=4, link="10gbit", step_time="1s", zero=stage)
    said = capsys.readouterr().out
    assert f"ZeRO-{stage} in 16 bits" in said
    parameters = int(re.search(r"([\d,]+) parameters", said)[1].replace(",", ""))
    rows = re.findall(r"^(\S.*?) +[\d.]+ m?s +\d+% +(\S+) (.B)", said, re.MULTILINE)
    parts = re.findall(r"^(\w+) +(\S+) (.B) +counted", said, re.MULTILINE)
    bits = {name: 8 * float(number) * UNITS[unit] / parameters for name, number, unit in rows}
    return bits, {name: float(number) * UNITS[unit] / parameters for name, number, unit in parts}


@pytest.mark.parametrize(("stage", "passes", "collectives"), [(1, 4, 3), (2, 1, 3), (2, 4, 9), (3, 4, 12)])
def test_deepspeed_sends_in_every_pass_and_four_bits_once(capsys, stage, passes, collectives):
    bits, _ = planned(capsys, stage, f"training.gradient_accumulation={passes}", "optimizer.lr=2e-5")
    assert bits["ddp: DeepSpeed alone"] == pytest.approx(collectives * 16 * 7 / 8, rel=0.03)
    assert bits["quantized"] == pytest.approx((4.15 + 1.14) / 2, rel=0.03)
    assert ("quantized weight_bits=no_copy" in bits) == (stage == 3)


@pytest.mark.parametrize(
    ("stage", "expected"),
    [
        (1, {"weights": 2, "gradients": 2, "sums": 2 / 4}),
        (2, {"weights": 2, "gradients": 2 / 8, "sums": 2 / 4}),
        (3, {"weights": 2 / 8, "gradients": 2 / 8, "copy": 2 / 4}),
    ],
)
def test_each_stage_divides_one_more_part_of_the_memory(capsys, stage, expected):
    _, parts = planned(capsys, stage)
    assert (parts.pop("gathered", None) is not None) == (stage == 3)
    assert parts == pytest.approx(expected | {"optimizer": 8 / 8, "master": 8 / 8}, rel=0.05)


def test_one_host_is_refused():
    with pytest.raises(UserError, match="give --workers HOSTS and --devices"):
        plan(str(CONFIG), *LARGE, workers=8, step_time="1s", zero=3)
