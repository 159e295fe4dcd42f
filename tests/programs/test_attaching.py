"""``disttrain attach``: an unchanged command's Trainer gets a strategy, whoever starts its processes."""

import json
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file

from disttrain.cli import main
from disttrain.hub.store.joining import OwnHub
from disttrain.programs.attaching.layers import as_settings_of_auto, layers_of
from disttrain.programs.attaching.users_command import with_end_of_options
from disttrain.strategies import AutoConfig
from tests.integrations.hosts import TEXT, llama, tokenizer
from tests.launch.launchers import Launched, finished
from tests.waiting import wait_until

ATTACH = [sys.executable, "-m", "disttrain", "attach"]
TORCHRUN = [sys.executable, "-m", "torch.distributed.run", "--standalone", "--nproc-per-node", "2"]
OFFLINE = {"HF_HUB_OFFLINE": "1", "TQDM_DISABLE": "1", "HF_HUB_DISABLE_TELEMETRY": "1"}
SCRIPT = """
import os, sys, torch, transformers

class Net(torch.nn.Linear):
    def forward(self, x, labels):
        return {"loss": (super().forward(x) - labels).square().mean()}

torch.manual_seed(0)
rows = [{"x": x, "labels": x.flip(0)} for x in torch.randn(256, 64)]
arguments = transformers.TrainingArguments(sys.argv[1], max_steps=8, use_cpu=True, report_to="none", save_strategy="no")
trainer = transformers.Trainer(Net(64, 64), arguments, train_dataset=rows)
trainer.train()
print("optimizer:", type(trainer.optimizer.optimizer).__name__)
torch.save(trainer.model.state_dict(), f"{sys.argv[1]}-{os.environ.get('RANK', 0)}.pt")
"""
ATTACHING_ITSELF = SCRIPT.replace("trainer.train", "import disttrain; disttrain.attach(trainer, None, 'gossip'); trainer.train")
LIGHTNING = """
import lightning, torch

class Net(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.layer = torch.nn.Linear(64, 64)
    def training_step(self, batch):
        return self.layer(batch).square().mean()
    def configure_optimizers(self):
        return torch.optim.AdamW(self.parameters())

trainer = lightning.Trainer(accelerator="cpu", devices=2, max_steps=8, enable_checkpointing=False, default_root_dir="out")
trainer.fit(Net(), torch.utils.data.DataLoader(torch.randn(256, 64), 8))
"""


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("train.py").write_text(SCRIPT)


def ended(capfd, *words):
    with pytest.raises(SystemExit) as end:
        main(["attach", *map(str, words)])
    return end.value.code, *capfd.readouterr()


def summary_in(folder):
    (path,) = Path(folder).rglob("summary.json")
    return json.loads(path.read_text())


@pytest.mark.parametrize(
    ("typed", "parsed"),
    [
        ("a.b=c trl sft --name x", "a.b=c -- trl sft --name x"),
        ("--join @file --name=n -m module --help", "--join @file --name=n -- -m module --help"),
        ("a.b=c -- train.py", "a.b=c -- train.py"),
        ("./lr=1.py", "-- ./lr=1.py"),
        ("--help", "--help"),
    ],
)
def test_options_after_the_commands_first_word_are_the_commands(typed, parsed):
    assert with_end_of_options(typed.split()) == parsed.split()


def test_settings_are_read_as_a_configs_are():
    def layers(*overrides):
        return layers_of(overrides)

    assert (layers().strategy.name, layers().optimizer) == ("quantized", None)
    assert layers_of([], joins=True).strategy.name == "auto"
    assert layers("strategy.bits=2").strategy.bits == 2, "settings without a name are the default's"
    chosen = layers("strategy.name=econtrol", "strategy.compressor.bits=3", "optimizer={name: cosmos, lr: 3e-4}")
    assert (chosen.strategy.compressor.name, chosen.strategy.compressor.bits, chosen.optimizer.lr) == ("row_column", 3, 3e-4)


def test_a_run_of_auto_goes_on_with_the_settings_unless_they_are_of_another_strategy():
    assert as_settings_of_auto(["strategy.find_unused_parameters=true"]) == AutoConfig(find_unused_parameters=True)
    assert as_settings_of_auto(["strategy.bits=2"]) is as_settings_of_auto(["strategy.name=quantized"]) is None


@pytest.mark.parametrize(
    ("words", "message"),
    [
        ("strategy.name=co2", "the command that trains is missing"),
        ("absent.py", "absent.py does not exist"),
        ("co2 train.py", "co2 is neither a program"),
        ("strategy.name=ecotrol touch ran", 'did you mean "econtrol"'),
        ("training.steps=3 touch ran", "training: unknown key; allowed: imports, optimizer, strategy"),
        ("strategy.name=quantized strategy.bits=9 touch ran", "strategy.bits: must be"),
        ("bits=2 touch ran", "did you mean strategy.bits=2? allowed: imports, optimizer, strategy. If it is a variable"),
        ("stratgy=co2 touch ran", 'did you mean "strategy"?'),
        ("max_steps=3 touch ran", "write `env max_steps=3`"),
        ("--name north touch ran", "add --join"),
        ("--join nonsense touch ran", "expected the line"),
    ],
)
def test_a_mistake_is_refused_before_the_command_starts(capfd, words, message):
    code, _, errors = ended(capfd, *words.split())
    assert (code, Path("ran").exists()) == (2, False)
    assert message in errors


def test_a_command_without_a_trainer_is_told_so_and_every_command_keeps_its_code(capfd):
    code, output, errors = ended(capfd, "echo", "--version", "a=b")
    assert (code, output) == (0, "--version a=b\n")
    assert "warning: the command has ended" in errors
    assert "it has trained neither" in errors
    assert "Jobs that it has submitted report in their own logs" in errors
    for program, expected in (("exit 7", 7), ("kill -9 $$", 137)):
        code, _, errors = ended(capfd, "sh", "-c", program)
        assert (code, "nothing had" in errors) == (expected, False)


def test_another_sitecustomize_still_runs_and_nothing_heavy_is_imported(capfd, monkeypatch):
    Path("own").mkdir()
    Path("own/sitecustomize.py").write_text("print('mine')")
    monkeypatch.setenv("PYTHONPATH", "own")
    program = "import sys; print({'torch', 'disttrain'} & sys.modules.keys())"
    assert ended(capfd, sys.executable, "-c", program)[1] == "mine\nset()\n"


def test_a_lone_script_trains_with_the_strategy(capfd, monkeypatch):
    for name, value in OFFLINE.items():
        monkeypatch.setenv(name, value)
    code, _, errors = ended(capfd, "strategy.name=gossip", "train.py", "out")
    assert code == 0, errors
    summary = summary_in("out")
    assert (summary["strategy"], summary["steps"]) == ("gossip", 8)


def test_two_workers_under_torchrun_train_with_the_strategy_and_the_optimizer():
    layers = ["strategy.name=econtrol", "optimizer.name=cosmos"]
    code, output, errors = finished([*ATTACH, *layers, *TORCHRUN, "train.py", "out"], environment=OFFLINE)
    assert code == 0, errors
    assert output.count("optimizer: COSMOS") == 2
    summary = summary_in("out")
    assert (summary["strategy"], summary["workers"]) == ("econtrol", 2)
    assert summary["wire_bytes"] < summary["ddp_wire_bytes"] / 2
    assert "less than torch DDP's" in errors
    assert "no gradient has passed" not in errors
    torch.testing.assert_close(torch.load("out-0.pt"), torch.load("out-1.pt"), rtol=0, atol=0)


@pytest.mark.slow
def test_torchrun_may_come_first_and_the_weights_are_those_of_a_script_that_attaches_itself():
    Path("edited.py").write_text(ATTACHING_ITSELF)
    for command in (["-m", "disttrain", "attach", "strategy.name=gossip", "-m", "train", "a"], ["edited.py", "b"]):
        code, _, errors = finished([*TORCHRUN, *command], environment=OFFLINE)
        assert code == 0, errors
    torch.testing.assert_close(torch.load("a-1.pt"), torch.load("b-0.pt"), rtol=0, atol=0)


@pytest.mark.slow
def test_a_script_that_attaches_itself_is_refused_without_a_traceback():
    Path("train.py").write_text(ATTACHING_ITSELF)
    code, _, errors = finished([*ATTACH, "train.py", "out"], environment=OFFLINE)
    assert (code, "Traceback" in errors) == (2, False)
    assert "this trainer has a strategy already" in errors


@pytest.mark.slow
def test_sigterm_reaches_the_command():
    launched = Launched([*ATTACH, "sh", "-c", "trap 'exit 143' TERM; touch ready; while :; do sleep 0.1; done"])
    wait_until(Path("ready").exists, 100)
    launched.process.terminate()
    assert launched.end(20)[0] == 143
    launched.assert_nothing_is_left()


@pytest.mark.slow
def test_lightning_starts_its_own_processes():
    Path("train.py").write_text(LIGHTNING)
    code, _, errors = finished([*ATTACH, "strategy.name=ef21", "train.py"])
    assert code == 0, errors
    assert (summary_in("out")["strategy"], summary_in("out")["workers"]) == ("ef21", 2)


def trls_recipe(folder):
    """Writes a tiny model, data and a YAML file for ``trl sft``."""
    for part in (llama(), tokenizer()):
        part.save_pretrained(folder / "base")
    (folder / "data").mkdir()
    (folder / "data/train.jsonl").write_text("".join(json.dumps({"text": text}) + "\n" for text in TEXT))
    recipe = {"model_name_or_path": str(folder / "base"), "dataset_name": str(folder / "data"), "max_steps": 12}
    recipe |= {"use_cpu": True, "bf16": False, "report_to": "none", "per_device_train_batch_size": 4, "learning_rate": 0.001}
    (folder / "sft.yaml").write_text(json.dumps(recipe))
    return ["sft", "--config", "sft.yaml"]


@pytest.mark.slow
def test_trls_script_runs_on_two_workers(tmp_path):
    command = [*TORCHRUN, "-m", "trl.scripts.sft", *trls_recipe(tmp_path)[1:], "--output_dir", "out"]
    code, _, errors = finished([*ATTACH, "strategy.name=econtrol", *command], 400, OFFLINE)
    assert code == 0, errors
    assert (summary_in("out")["strategy"], summary_in("out")["workers"]) == ("econtrol", 2)


@pytest.mark.slow
def test_two_sites_of_trls_command_line_meet_at_a_hub(tmp_path):
    recipe = trls_recipe(tmp_path)
    with closing(OwnHub("127.0.0.1", tmp_path / "hub")) as hub, ThreadPoolExecutor() as threads:
        line = finished([*ATTACH[:-1], "new-run", hub.address, "--min-workers", "2"])[1].strip()

        def site(name):
            options = ["--join", "env:LINE", "--name", name, "strategy={name: diloco, period: 4}"]
            return finished([*ATTACH, *options, "trl", *recipe, "--output_dir", name], 400, OFFLINE | {"LINE": line})

        for code, output, errors in threads.map(site, ["north", "south"]):
            assert code == 0, errors
            assert line not in output + errors
    north, south, base = (load_file(f"{name}/model.safetensors") for name in ("north", "south", "base"))
    torch.testing.assert_close(north, south, rtol=0, atol=0)
    assert not any(torch.equal(north[name], base[name]) for name in base)
