"""Programs that save and log in the usual ways get their table, and no checkpoint is lost, on a disk or in a bucket."""

import json
import random
import runpy
import sys
import time
from importlib.metadata import version
from pathlib import Path

import pytest
from packaging.version import Version

from tests.launch.launchers import Launched, finished
from tests.programs.plain_programs import LOOP, ONE_HOST, on_two_hosts
from tests.programs.profiling import saving_program
from tests.programs.profiling.folders import PROFILE, kill_the_whole_job, state_of
from tests.programs.profiling.saving_program import FORMATS, MOMENTS, PROCESSES, WAYS, save
from tests.programs.profiling.second_job import FAULT, SecondJob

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

trainer = transformers.Trainer(model, arguments, train_dataset=rows, callbacks=[Tells()])
trainer.train(resume_from_checkpoint=bool(glob.glob("out/checkpoint-*")))
"""
LIGHTNING = """
import sys, lightning, torch
from lightning.pytorch import callbacks, loggers

class Model(lightning.LightningModule):
    def __init__(self, width=64):
        super().__init__()
        self.save_hyperparameters()
        self.layer = torch.nn.Linear(width, width)

    def training_step(self, rows):
        loss = self.layer(rows).square().mean()
        self.log("loss" if self.global_step < 5 else "later loss", loss)
        return loss

    def configure_optimizers(self):
        return torch.optim.AdamW(self.parameters())

trainer = lightning.Trainer(
    accelerator="cpu", devices=2, strategy="ddp", max_epochs=1, log_every_n_steps=1,
    logger=[loggers.CSVLogger("out"), loggers.TensorBoardLogger("out", "boards", version=0)],
    callbacks=callbacks.ModelCheckpoint("out", save_last=True),
)
trainer.fit(Model(), torch.utils.data.DataLoader(torch.randn(16 * int(sys.argv[1]), 64), 8))
"""
RESUMING_LOOP = """
import json, logging.handlers, os, sys, torch
from torch.utils.tensorboard import SummaryWriter

torch.distributed.init_process_group("gloo")
model, is_first = torch.nn.Linear(64, 64), torch.distributed.get_rank() == 0
if os.path.exists("out/last.pt"):
    model.load_state_dict(torch.load("out/last.pt"))
ddp, optimizer = torch.nn.parallel.DistributedDataParallel(model), torch.optim.AdamW(model.parameters())
if is_first:
    board = SummaryWriter("out")
    logging.basicConfig(level="INFO", handlers=[logging.handlers.RotatingFileHandler("out/train.log", "a", 200, 2)])
    json.dump(sys.argv, open("out/arguments.json", "w"))
for step in range(int(sys.argv[1])):
    if is_first and step % 100 == 0:
        torch.save(model.state_dict(), "out/last.pt")
    (loss := ddp(torch.randn(8, 64)).square().mean()).backward()
    optimizer.step(), optimizer.zero_grad()
    if is_first:
        logging.info("step %d", step), board.add_scalar("loss", loss, step), board.flush()
        torch.save({"losses": torch.ones(3, 5)}, "out/losses.pt")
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
        needs_torch = habit["format"].startswith("torch")
        habit["folder"] = f"out/{draw.choice(['runs', '.cache', 'my runs'])}/{number}"
        habit["moment"] = draw.choice(MOMENTS[needs_torch:])
        habit["process"] = draw.choices(PROCESSES, [3, 3, 0 if needs_torch else 1])[0]
    next(each for each in habits if each["format"] == "torch").update(moment="before the first step", process="new python")
    return habits


def drawn_trial(seed):
    """Returns the habits, the command, and a second job that uses the program's older files."""
    habits = drawn_habits(seed)
    for habit in habits:
        for step in (10, 20):
            save(habit, step)
    Path("out/of_all_workers").mkdir()
    Path("out/of_all_workers/.metadata").write_text("older")
    older = sorted(each for each in Path("out").rglob("*") if each.is_file() and not each.is_symlink())
    return habits, [*PROFILE, saving_program.__file__, json.dumps(habits)], SecondJob(seed, older)


@pytest.mark.parametrize("seed", [0, *(pytest.param(seed, marks=pytest.mark.slow) for seed in range(1, 8))])
def test_drawn_programs_lose_no_checkpoint_and_no_write_of_a_second_job(seed):
    habits, command, job = drawn_trial(seed)
    names = state_of("out").keys()
    with job.running():
        code, output, errors = finished(command)
    assert code == 0, errors
    assert "because the program was about to save weights" in output
    for habit in habits:
        assert f"saved {habit['folder']} at {120 if habit['moment'] == 'in training' else 100}" in errors
    assert FAULT not in errors
    assert state_of("out").keys() == names


@pytest.mark.parametrize("seed", [0, *(pytest.param(seed, marks=pytest.mark.slow) for seed in range(1, 12))])
def test_drawn_programs_lose_nothing_if_the_whole_trial_is_killed(seed):
    habits, command, job = drawn_trial(seed)
    draw = random.Random(seed)
    with job.running():
        launched = Launched(command)
        for _ in range(draw.randrange(len(habits))):  # each save prints a line
            assert FAULT not in launched.process.stderr.readline()
        time.sleep(draw.uniform(0, 0.02))
        kill_the_whole_job(launched)
    assert launched.process.returncode == -9


def table_in_a_used_folder(*command, **environment):
    """Returns the findings of a trial that must leave all files as they are."""
    before = state_of(".")
    code, output, errors = finished([*PROFILE, "--json", *command], environment=environment)
    assert code == 0, errors
    assert state_of(".") == before
    findings = json.loads(output)
    assert len(findings["exchanges"]) == 5
    return findings


@pytest.mark.skipif(Version(version("transformers")).major < 5, reason="by itself, transformers 4 cannot resume on several CPUs")
@pytest.mark.parametrize(
    ("limit", "every", "report"), [(1, 30, "tensorboard"), pytest.param(2, 70, "wandb", marks=pytest.mark.slow)]
)
def test_a_trainer_that_rotates_its_checkpoints_loses_none(limit, every, report, monkeypatch, capsys):
    def train_here(steps):
        monkeypatch.setattr(sys, "argv", ["train.py", str(steps), str(limit), str(every), "tensorboard"])
        runpy.run_path("train.py")
        return capsys.readouterr().out

    Path("train.py").write_text(TRAINER)
    train_here(1)
    offline = {"HF_HUB_OFFLINE": "1", "WANDB_MODE": "offline", "WANDB_ERROR_REPORTING": "false"}
    findings = table_in_a_used_folder(*ONE_HOST, "train.py", 999, limit, every, report, **offline)
    assert findings["cut_short"] == ("the program was about to save weights" if every < 64 else "")
    assert "begins at 1" in train_here(2)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("program", "launcher"), [(LIGHTNING, [sys.executable]), (RESUMING_LOOP, ONE_HOST)], ids=["lightning", "loop"]
)
def test_a_program_gets_its_table_in_the_folder_of_its_last_run(program, launcher):
    Path("train.py").write_text(program)
    assert finished([*launcher, "train.py", 30])[0] == 0
    assert table_in_a_used_folder(*launcher, "train.py", 999)["cut_short"] == ""


@pytest.mark.slow
def test_a_save_on_one_host_ends_the_trial_on_both():
    Path("train.py").write_text(LOOP)
    for code, output, errors in on_two_hosts([*PROFILE, "--json"], "train.py", "out", "long", "save_at_15"):
        assert code == 0, errors
        assert json.loads(output)["cut_short"] == "the program was about to save weights"
