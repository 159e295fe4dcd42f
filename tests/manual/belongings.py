"""What pages take for granted: the reader's data, model and earlier runs, as small as they can be."""

import gzip
import json
from pathlib import Path

import torch
from torch.utils.data import TensorDataset

from disttrain.cli.templates.example_data import conversations
from tests.manual.blocks import ROOT
from tests.tasks.models.pretrained import save_model

PRETRAINED = "HuggingFaceTB/SmolLM2-135M-Instruct"

# The names that a script with Run begins with.
dataset = TensorDataset(torch.linspace(-1, 1, 512).reshape(128, 4), torch.arange(128) // 64)
loss_function = torch.nn.functional.cross_entropy


class MyModel(torch.nn.Linear):
    def __init__(self):
        super().__init__(4, 2)


NAMES = "from tests.manual.belongings import MyModel, dataset, loss_function\n"

EARLIER_COMMANDS = {
    "bring_your_own_data.md": [f"disttrain data prepare corpus --output tokens/{name}" for name in ("code", "prose", "held_out")],
    "evaluate.md": ["disttrain init finetune", "disttrain train finetune.yaml --workers 2"],
    "launch_on_several_hosts.md": ["disttrain init configs"],
    "merge_models.md": [
        f"disttrain train configs/digits.yaml --workers 2 run.name={name} optimizer.lr={rate}"
        for name, rate in [("a", 0.1), ("b", 0.2)]
    ],
    "read_the_report.md": [
        f"disttrain train configs/digits.yaml --workers 2 run.name={name} strategy.name={name}" for name in ("ddp", "thin_link")
    ],
    "use_your_model_in_transformers.md": ["disttrain train configs/quickstart.yaml --workers 2"],
}


def lay_out(page, texts):
    """Writes the files of a reader of ``page``, whose blocks are ``texts``, into the working directory."""
    Path("corpus").mkdir()
    for number in range(60):
        Path(f"corpus/{number}.txt").write_text("".join(f"{number} times {other} is {number * other}.\n" for other in range(120)))
    if page == "bring_your_own_data.md":
        Path("notes.jsonl.gz").write_bytes(gzip.compress(json.dumps({"text": "A note."}).encode()))
        Path("conversations.jsonl.gz").write_bytes(conversations())
        Path("quiz.csv").write_text("passage,question,solution\n" + "".join(f"It is {n}.,Twice?,{2 * n}\n" for n in range(40)))
    if page == "train_a_large_model.md":
        Path("conversations.jsonl.gz").write_bytes(conversations())
    if page == "emulate_a_slow_network.md":
        script = ROOT / "configs/your_own_script.py"
        Path("train.py").write_text(script.read_text())
        Path("train.yaml").write_text(script.with_suffix(".yaml").read_text())
    if page == "evaluate.md":
        Path("test.jsonl").write_bytes(b"".join(gzip.decompress(conversations()).splitlines(keepends=True)[:8]))
    if PRETRAINED in texts or "init finetune" in texts or page == "evaluate.md":
        save_model(Path(PRETRAINED))  # a folder comes before a name on the hub
