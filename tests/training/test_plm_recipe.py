"""The recipe in configs/plm: what its script decides itself."""

import sys
from functools import partial

import pytest
import torch

from disttrain.config import load_config
from disttrain.recording.run_folder import read_object


@pytest.fixture(scope="module")
def recipe():
    """The script. It imports transformers, which takes seconds."""
    pytest.importorskip("transformers")
    from configs.plm import run

    return run


@pytest.mark.parametrize(
    ("line", "good"),
    [
        ("    if a is not None:\n", True),
        ("    elif a is not None:\n", True),
        ("    except (OSError, ValueError) as error:\n", True),
        ("    return self.a + self.b\n", True),
        ("    return self.a + self.b", False),  # the end is missing
        ("    pass\n", False),  # too easy
        ("    # if a is not None\n", False),
        ("    if a not is None:\n", False),
        ("    call(a, b, c, d,\n", False),
        ("\n", False),
    ],
)
def test_a_good_line_is_whole_and_says_something(recipe, line, good):
    assert recipe.is_good(line) == good


def test_pairs_held_out_from_dpo_are_held_out_from_all_stages(recipe):
    stage = next(each for each in recipe.STAGES if each.stem == "4_prefer")
    held_out = load_config(stage).config.data.build(0).validation
    tokens = held_out.batch(torch.arange(100))[0][:, 0]
    texts = [bytes(row.tolist()).partition(b"\0")[0] for row in tokens]
    known = {prompt + line for prompt, line in recipe.lines(known=False)}
    assert {text.decode() for text in texts if text.isascii()} <= known


def test_a_pair_trains_either_the_answer_or_the_refinement(recipe, monkeypatch):
    good, bad = "    if a is not None:\n", "    if a not is None:\n"
    monkeypatch.setattr(recipe, "answer_and_refine", lambda run, asked: ([bad] * len(asked), [good, good, bad] * 2))
    pairs = list(recipe.own_pairs(None, prompts=6))
    assert [(pair["chosen"], pair["rejected"]) for pair in pairs] == [(good, bad)] * 4, "two bad answers say nothing"
    assert len({pair["prompt"].removesuffix(bad + recipe.REFINE) for pair in pairs}) == 4
    assert [pair["prompt"].endswith(bad + recipe.REFINE) for pair in pairs] == [False, True, True, False]


@pytest.mark.parametrize(("flags", "strategy"), [([], "quantized"), (["--paper-co2"], "co2")])
def test_the_papers_co2_runs_only_by_its_name(recipe, tmp_path, monkeypatch, flags, strategy):
    commands = []
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(recipe, "disttrain", lambda *words: commands.append(words))
    monkeypatch.setattr(recipe, "examples", lambda run, last: [])
    monkeypatch.setattr(recipe, "report", lambda runs: None)
    monkeypatch.setattr(sys, "argv", ["run.py", *flags])
    recipe.main()
    trainings = [words for words in commands if words[0] == "train"]
    assert [words[1] for words in trainings] == recipe.STAGES
    for _, stage, _, _, *settings in trainings:
        chosen = load_config(stage, [each for each in settings if each.startswith("strategy.")]).config.strategy
        assert chosen.name == strategy
        assert not flags or (chosen.period == 12 and not chosen.keeps_progress)


def test_the_page_has_the_table_of_the_stored_outcomes(recipe):
    from simulations.benchmarks import plm_recipe

    rows = {}
    for (row, _), outcome in plm_recipe.stored().items():
        rows.setdefault(row, []).append(outcome)
    assert plm_recipe.table(rows) in recipe.STAGES[0].with_name("README.md").read_text()


@pytest.mark.slow
def test_all_stages_run_once(recipe, tmp_path, monkeypatch, capfd):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(recipe, "is_good", lambda line: sum(line.encode()) % 2 == 0)  # after two steps, no model writes Python
    for name in ("own_pairs", "report"):
        monkeypatch.setattr(recipe, name, partial(getattr(recipe, name), prompts=30))
    monkeypatch.setattr(sys, "argv", ["run.py", "strategy.name=ddp", "training.steps=2"])
    recipe.main()
    assert capfd.readouterr().out.count("finished  ") == len(recipe.STAGES)
    runs = [tmp_path / "runs/plm/2_strategy.name=ddp_training.steps=2" / stage.stem for stage in recipe.STAGES]
    assert len({read_object(run / "summary.json")["weights_sha256"] for run in runs}) == len(runs)
    recipe.main()
    printed = capfd.readouterr().out
    assert "finished  " not in printed
    assert all(run.name in printed for run in runs)
