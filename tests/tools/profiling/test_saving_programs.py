"""After a trial, programs that save in the usual ways have lost no checkpoint, and resume from their newest."""

import json
import random
import runpy
import sys
from importlib.metadata import version
from pathlib import Path

import pytest
from packaging.version import Version

from tests.launch.launchers import finished
from tests.tools.plain_programs import ONE_HOST
from tests.tools.profiling import saving_program
from tests.tools.profiling.folders import PROFILE, state_of
from tests.tools.profiling.saving_program import FORMATS, MOMENTS, PROCESSES, WAYS, resumed_step, save

pytestmark = pytest.mark.filterwarnings("ignore:torch.distributed is disabled", "ignore:Detected an existing checkpoint")
TRAINER = """
import glob, sys, torch, transformers

steps, limit, every, report = int(sys.argv[1]), int(sys.argv[2]), int(sys.argv[3]), sys.argv[4]
model = transformers.GPT2LMHeadModel(transformers.GPT2Config(vocab_size=64, n_embd=32, n_layer=1, n_head=2))
rows = [{"input_ids": each, "labels": each} for each in torch.randint(64, (256, 8))]
arguments = transformers.TrainingArguments(
    "out", max_steps=steps, save_steps=every, save_total_limit=limit, gradient_accumulation_steps=2, use_cpu=True,
    report_to=report, disable_tqdm=True,
)

class Tells(transformers.TrainerCallback):
    def on_train_begin(self, args, state, control, **_):
        print("begins at", state.global_step, flush=True)

    def on_save(self, args, state, control, **_):
        print("has", *sorted(glob.glob("out/checkpoint-*")), "now", flush=True)

trainer = transformers.Trainer(model, arguments, train_dataset=rows, callbacks=[Tells()])
trainer.train(resume_from_checkpoint=bool(glob.glob("out/checkpoint-*")))
"""


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def drawn_habits(seed):
    """Returns each format with each way of saving. One new Python imports torch, because that takes seconds."""
    draw = random.Random(seed)
    habits = [{"format": kind, "way": way} for kind in FORMATS for way in WAYS]
    draw.shuffle(habits)
    for number, habit in enumerate(habits):
        needs_torch = habit["format"].startswith(("torch", "distributed"))
        habit["folder"] = f"out/{draw.choice(['runs', '.cache', 'my runs'])}/{number}"
        habit["moment"] = draw.choice(MOMENTS[needs_torch:])
        habit["process"] = draw.choices(PROCESSES, [3, 3, 0 if needs_torch else 1])[0]
    next(each for each in habits if each["format"] == "torch").update(moment="before the first step", process="new python")
    return habits


@pytest.mark.parametrize("seed", [0, *(pytest.param(seed, marks=pytest.mark.slow) for seed in range(1, 8))])
def test_drawn_programs_lose_no_checkpoint(seed):
    habits = drawn_habits(seed)
    for habit in habits:
        for step in (10, 20):
            save(habit, step)
    saving_program.write("distributed", "out/of_all_workers", 20)
    before = state_of("out")
    code, _, errors = finished([*PROFILE, saving_program.__file__, json.dumps(habits)])
    assert code == 0, errors
    for habit in habits:
        assert f"saved {habit['folder']} at {150 if habit['moment'] == 'in training' else 100}" in errors
    assert state_of("out") == before
    assert [resumed_step(habit) for habit in habits] == [20] * len(habits)


@pytest.mark.skipif(Version(version("transformers")).major < 5, reason="by itself, transformers 4 cannot resume on several CPUs")
@pytest.mark.parametrize(("limit", "every", "report"), [(2, 10, "none"), pytest.param(1, 7, "wandb", marks=pytest.mark.slow)])
def test_a_trainer_that_rotates_its_checkpoints_loses_none(limit, every, report, monkeypatch, capsys):
    def train_here(steps):
        monkeypatch.setattr(sys, "argv", ["train.py", str(steps), str(limit), str(every), "none"])
        runpy.run_path("train.py")
        return capsys.readouterr().out

    Path("train.py").write_text(TRAINER)
    train_here(2 * every)
    before = state_of(".")
    offline = {"HF_HUB_OFFLINE": "1", "WANDB_MODE": "offline", "WANDB_ERROR_REPORTING": "false"}
    code, output, errors = finished([*PROFILE, "--json", *ONE_HOST, "train.py", 999, limit, every, report], environment=offline)
    assert code == 0, errors
    assert len(json.loads(output)["exchanges"]) == 5
    assert f"out/checkpoint-{7 * every} now" in errors
    assert state_of(".") == before
    assert f"begins at {2 * every}" in train_here(2 * every + 1)
