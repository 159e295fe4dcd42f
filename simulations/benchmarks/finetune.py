"""Fine-tunes a pretrained model alone, with DDP and with thin_link, and prints the share of DDP's gain that thin_link has.

    python -m simulations.benchmarks.finetune [--model NAME] [--steps 128] [--seeds 1] [--only lora] [strategy.a=b ...]

The task: given the first line of a function of Python's standard library, write the start of its body. Every worker takes the
same number of rows in a step, so that a run of two sees twice the data of one alone in the same time. thin_link has 8 fragments
and rounds of 32 steps, which is 0.032 bits for each parameter and step. Settings on the command line change that.

Each method gets its best learning rate, found on a seed that the table does not use. Runs that the folder has already are not
made again.
"""

import argparse
import ast
import json
import shutil
import statistics
import subprocess
import sys
from collections.abc import Callable, Iterable, Iterator
from functools import partial
from pathlib import Path
from typing import Any

from disttrain.data.text import PythonSourceConfig
from disttrain.recording.display import readable_bytes
from simulations.shared.learning_rates import best_rate
from simulations.shared.tables import markdown

ROWS_PER_WORKER = 2
VALIDATION_ROWS = 192
LONGEST_BODY = 150
"""In characters, so that nearly all rows fit into the sequence's length."""
CONFIG = """
model: {name: huggingface}
data: {name: answers, sequence_length: 96}
optimizer: {name: adamw, fused: true}
schedule: {name: wsd, warmup_ratio: 0.05, decay_ratio: 0.3}
training: {validate_every: 0}
checkpoint: {every: 0}
recording: {report: false}
"""
WEIGHTS = {"lora": ("model.lora.rank=16", "optimizer.lr=5e-4"), "all": ("optimizer.lr=5e-5",)}
"""The rates are where the search begins."""
TUNING_SEED = 10
METHODS = {
    "one worker alone": (1, 1, ("strategy.name=local",)),
    "`ddp`": (1, 2, ("strategy.name=local",)),  # which has the gradients of one worker with the rows of both
    "`thin_link`": (2, 2, ("strategy.name=thin_link", "strategy.period=32", "strategy.fragments=8")),
}
"""Workers, the batch as a multiple of one worker's, and settings."""


def main() -> None:
    """Tunes, trains, and prints the table."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--model", default="EleutherAI/pythia-14m")
    parser.add_argument("--steps", type=int, default=128)
    parser.add_argument("--seed", type=int, default=0, help="the first one")
    parser.add_argument("--seeds", type=int, default=1)
    parser.add_argument("--folder", type=Path, default=Path("runs/finetuning"))
    parser.add_argument("--only", choices=WEIGHTS)
    parser.add_argument("settings", nargs="*", metavar="strategy.a=b")
    options = parser.parse_args()
    options.folder.mkdir(parents=True, exist_ok=True)
    write_rows(options.folder / "functions.jsonl", dict(functions()).items())
    (options.folder / "config.yaml").write_text(CONFIG)
    lines = [line for weights in ([options.only] if options.only else WEIGHTS) for line in compare(options, weights)]
    print(markdown(["trained", "strategy", "rate", "held-out loss", "sent by a worker", "share of DDP's gain"], lines))


def compare(options: argparse.Namespace, weights: str) -> Iterator[list[str]]:
    """Yields a line of the table for each method."""
    rate, results = float(WEIGHTS[weights][-1].partition("=")[2]), {}
    for method in METHODS:
        run = partial(train, options, weights, method)
        rate = best_rate(partial(tuning_loss, run), rate)
        summaries = [run(seed, rate) for seed in range(options.seed, options.seed + options.seeds)]
        results[method] = rate, statistics.mean(each["validation_loss"] for each in summaries), summaries[0]["wire_bytes"]
    alone, ddp, _ = (loss for _, loss, _ in results.values())
    for method, (rate, loss, sent) in results.items():
        share = (alone - loss) / (alone - ddp) + 0
        yield [weights, method, f"{rate:g}", f"{loss:.3f}", readable_bytes(sent) if sent else "", f"{share:.2f}"]


def tuning_loss(run: Callable[[int, float], dict[str, Any]], rate: float) -> float:
    return float(run(TUNING_SEED, rate)["validation_loss"])


def write_rows(path: Path, rows: Iterable[tuple[str, str]]) -> None:
    """Writes the task as JSON lines with a prompt and a completion."""
    path.write_text("".join(json.dumps({"prompt": head, "completion": body}) + "\n" for head, body in rows))


def functions(shortest_body: int = LONGEST_BODY) -> Iterator[tuple[str, str]]:
    """Yields the first line of each function, and the start of its body without the docstring, indented by tabs."""
    for document in PythonSourceConfig().documents():
        for node in ast.walk(ast.parse(document.path.read_bytes())):
            if isinstance(node, ast.FunctionDef):
                statements = node.body[1:] if ast.get_docstring(node) else node.body
                body = "".join(f"\n{ast.unparse(statement)}" for statement in statements).replace("    ", "\t")
                if len(body) >= shortest_body:
                    yield f"def {node.name}({ast.unparse(node.args)}):", body[:LONGEST_BODY]


def train(options: argparse.Namespace, weights: str, method: str, seed: int, rate: float) -> dict[str, Any]:
    """Returns the summary of a run."""
    workers, multiple, strategy = METHODS[method]
    given = [*WEIGHTS[weights], f"optimizer.lr={rate}", *strategy, *(options.settings if workers > 1 else ())]
    settings = {each.partition("=")[0]: each for each in given}.values()
    name = "-".join([Path(options.model).name, *settings, *map(str, (multiple, options.steps, seed))])
    summary = options.folder / name / "summary.json"
    if not summary.exists() or "validation_loss" not in json.loads(summary.read_text()):
        shutil.rmtree(summary.parent, ignore_errors=True)  # a run that was broken off
        batch_size = ROWS_PER_WORKER * multiple
        overrides = [
            *settings,
            f"model.path={options.model}",
            f"data.paths=[{options.folder / 'functions.jsonl'}]",
            f"training.steps={options.steps}",
            f"training.seed={seed}",
            f"training.batch_size={batch_size}",
            f"training.validation_batches={VALIDATION_ROWS // batch_size}",
            f"run.directory={summary.parent}",
        ]
        command = [sys.executable, "-m", "disttrain", "train", str(options.folder / "config.yaml"), f"--workers={workers}"]
        subprocess.run([*command, *overrides], check=True, stdout=sys.stderr)
    return json.loads(summary.read_text())


if __name__ == "__main__":
    main()
