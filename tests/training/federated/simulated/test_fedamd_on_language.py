"""FedAMD at its defaults fine-tunes a pretrained model with LoRA, on text and on preferences. The model is downloaded."""

import json

import pytest

from disttrain.recording.run_folder import read_metrics
from simulations.shared.python_functions import functions
from tests.simulation.commands import federate

COMMON = """
model: {name: huggingface, path: EleutherAI/pythia-14m, lora: {rank: 8}}
partition: {name: iid}
federated: {algorithm: {name: fedamd}, clients: 6, cohort: 2, rounds: 5, local_steps: 4, batch_size: 2}
training: {validate_every: 1}
recording: {report: false}
"""
TASKS = {
    "answers": "data: {name: answers, paths: [rows.jsonl], sequence_length: 64, validation_ratio: 0.1}",
    "preferences": """data: {name: preferences, paths: [rows.jsonl], sequence_length: 64, validation_ratio: 0.1}
objective: {name: preference}""",
}


@pytest.mark.slow
@pytest.mark.parametrize("task", TASKS)
@pytest.mark.usefixtures("downloads")
def test_it_learns(task, tmp_path, monkeypatch):
    """The better answer is a function's body, and the worse one the same with spaces in place of its tabs."""
    monkeypatch.chdir(tmp_path)
    with open("rows.jsonl", "w") as file:
        for _, (head, body) in zip(range(300), functions(), strict=False):
            pair = {"chosen": body[:40], "rejected": body[:40].replace("\t", "    ")}
            print(json.dumps({"prompt": head[-40:], **(pair if task == "preferences" else {"completion": body[:40]})}), file=file)
    (tmp_path / "study.yaml").write_text(COMMON + TASKS[task])
    assert federate("study.yaml", "run") == 0
    first, *_, last = (each["validation_loss"] for each in read_metrics(tmp_path / "run/metrics.jsonl"))
    print(task, first, last)
    assert last < min(first, 0.6 if task == "preferences" else 4.0)
