"""Comparisons of language models: what they reveal, their page in a browser, and their winners in real runs."""

import re
import shlex
import subprocess
import sys
from pathlib import Path

import pytest

from tests.browser import chromium, needs_chromium
from tests.tasks.models.pretrained import save_model, write_config

pytestmark = pytest.mark.slow

PLM = """
model: {name: plm, width: 64, layers: 2, heads: 4}
data: {name: python_source, sequence_length: 64}
optimizer: {name: adamw, lr: 4e-3}
schedule: {name: wsd, warmup_ratio: 0.02, decay_ratio: 0.4}
training: {steps: 480, batch_size: 16}
"""


def test_a_layer_that_does_harm_is_named_without_being_asked_for(compared):
    Path("plm.yaml").write_text(PLM)
    harmful = "co2 period=12 outer_momentum=0.8 penalty=gap"
    result = compared("--row", harmful, "--row", "dpsgd", "--keep-rate", "--step-time", "20ms", config="plm.yaml")
    assert result.rows[harmful]["share"] < 0
    assert re.search(rf"^harm +'{harmful}' ends (worse|no better) than one worker alone", result.output, re.MULTILINE)
    assert re.search(r"^bytes +dpsgd sends about as much as ddp", result.output, re.MULTILINE)


@pytest.mark.multiprocess
@pytest.mark.parametrize("preference", [False, True])
def test_adapters_are_compared_and_the_winner_trains_as_it_is(compared, tmp_path, preference):
    pytest.importorskip("peft")
    config = write_config(tmp_path, {"path": str(save_model(tmp_path / "base"))}, preference)
    result = compared("--keep-rate", "--step-time", "1s", "model.lora={rank: 2}", "training.steps=16", config=config)
    assert result.code == 0
    assert {row["status"] for name, row in result.rows.items() if name != "fedamd"} == {"finished"}
    command = shlex.split(re.search("^train it +(.*)", result.output, re.MULTILINE)[1])
    trained = subprocess.run([sys.executable, "-m", *command], capture_output=True, text=True)
    assert trained.returncode == 0, trained.stderr
    assert re.search("^finished ", trained.stdout, re.MULTILINE)


@needs_chromium
def test_the_page_has_the_table_and_a_curve_for_each_row(compared):
    result = compared("--keep-rate", "--link", "1mbit", "--step-time", "10ms")
    with chromium() as browser:
        browser.open(Path(result.figures["page"]).absolute().as_uri())
        assert browser.texts("tbody th") == list(result.rows)
        assert browser.texts("tr:has(.best) th") == [result.figures["winner"]]
        assert set(browser.texts("svg text")) >= {*result.rows.keys() - {"fedamd"}, "predicted time (s)", "the final loss of ddp"}
        assert any("a short run may mislead" in each for each in browser.texts(".notes dd"))
        assert browser.evaluate("document.documentElement.scrollWidth <= window.innerWidth")
        assert browser.complaints() == []
