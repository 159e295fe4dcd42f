"""What pages take for granted: the reader's data, model and earlier runs, as small as they can be."""

import gzip
import json
from pathlib import Path

import torch
from torch.utils.data import TensorDataset

from disttrain.config.templates.example_data import conversations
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
    "data.md": [f"disttrain data prepare corpus --output tokens/{name}" for name in ("code", "prose", "held_out")],
    "monitor.md": [
        f"disttrain train configs/digits.yaml --workers 2 run.name={name} strategy.name={name}" for name in ("ddp", "thin_link")
    ],
    "results.md": [
        "disttrain init finetune",
        "disttrain train finetune.yaml --workers 2",
        "disttrain train configs/quickstart.yaml --workers 2",
        "disttrain train configs/digits.yaml --workers 2 run.name=a optimizer.lr=0.1",
        "disttrain train configs/digits.yaml --workers 2 run.name=b optimizer.lr=0.2",
    ],
}


def lay_out(page, texts):
    """Writes the files of a reader of ``page``, whose blocks are ``texts``, into the working directory."""
    Path("corpus").mkdir()
    for number in range(60):
        Path(f"corpus/{number}.txt").write_text("".join(f"{number} times {other} is {number * other}.\n" for other in range(120)))
    if page == "data.md":
        Path("notes.jsonl.gz").write_bytes(gzip.compress(json.dumps({"text": "A note."}).encode()))
        Path("conversations.jsonl.gz").write_bytes(conversations())
        Path("quiz.csv").write_text("passage,question,solution\n" + "".join(f"It is {n}.,Twice?,{2 * n}\n" for n in range(40)))
    if page == "hybrid.md":
        Path("conversations.jsonl.gz").write_bytes(conversations())
    if page == "results.md":
        Path("test.jsonl").write_bytes(b"".join(gzip.decompress(conversations()).splitlines(keepends=True)[:8]))
    if PRETRAINED in texts or "init finetune" in texts or page == "results.md":
        save_model(Path(PRETRAINED))  # a folder comes before a name on the hub
