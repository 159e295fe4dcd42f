"""The good answers and the bytes of the recipe in configs/plm, beside the same recipe under DDP and under the paper's CO2.

    python -m simulations.benchmarks.plm_recipe [--seeds 1 2] [--rows quantized ...] [--folder runs/plm_recipe]

Two workers are simulated. The rows differ only in their strategy. After each stage, the model answers 1,000 held-out prompts, and
the recipe's judge counts the good answers. The configs were tried on seed 0 only.

The script trains what results/plm_recipe.jsonl lacks, adds it there, and prints the table. To measure again, remove that file
and the folder. After an interruption, the same command continues with the stage that was running. It needs the extra hf.
"""

import argparse
import json
import shutil
import statistics
import tempfile
from collections.abc import Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import Any

from configs.plm import run as recipe
from disttrain.cli.comparing.jobs import TrainingJob
from disttrain.cli.exporting import export_run
from disttrain.config import dump, load_config
from disttrain.recording.display import readable_bytes
from disttrain.recording.run_folder import read_object
from simulations.shared.places import RESULTS
from simulations.shared.tables import markdown

FILE = RESULTS / "plm_recipe.jsonl"
PROMPTS = 1000
ROWS = {"quantized": [], "ddp": ["strategy.name=ddp"], "paper_co2": recipe.PAPER_CO2}
Outcome = dict[str, dict[str, Any]]
"""The figures of one run of the recipe, by stage."""


def simulate(settings: Sequence[str], stage: Path, run: Path, inputs: list[str]) -> None:
    if stage.stem != "4_prefer":  # the table uses no other stage's validation
        settings = [*settings, "training.validate_every=0", "training.validation_batches=1"]
    loaded = load_config(stage, [*settings, *inputs])
    with tempfile.TemporaryDirectory() as scratch:  # so an interruption leaves no half of a stage
        TrainingJob(dump(loaded.config), workers=2).compute(loaded, Path(scratch))
        export_run(Path(scratch, "run"))
        shutil.copytree(Path(scratch, "run"), run)


def measure(row: str, seed: int, folder: Path) -> Outcome:
    runs = recipe.run_stages(folder / f"{row}_{seed}", partial(simulate, [*ROWS[row], f"training.seed={seed}"]))
    return {run.name: figures_of(run) for run in runs}


def figures_of(run: Path) -> dict[str, Any]:
    answers = recipe.generate(run, [prompt for prompt, _ in recipe.held_out_lines(PROMPTS)])
    summary = read_object(run / "summary.json")
    figures = {"good": sum(map(recipe.is_good, answers)) / len(answers), "wire_bytes": summary["wire_bytes"]}
    if run.name == "4_prefer":
        figures["accuracy"] = summary["validation_accuracy"]
    return figures


def stored() -> dict[tuple[str, int], Outcome]:
    records = map(json.loads, FILE.read_text().splitlines() if FILE.exists() else ())
    return {(record["row"], record["seed"]): record["stages"] for record in records}


def percent(shares: Sequence[float]) -> str:
    """Returns the mean, with the worst and the best of several."""
    mean = f"{100 * statistics.mean(shares):.1f} %"
    return mean if len(shares) == 1 else f"{mean} ({100 * min(shares):.0f} to {100 * max(shares):.0f})"


def column(outcomes: Sequence[Outcome]) -> dict[str, str]:
    cells = {f"good answers after `{stage}`": percent([each[stage]["good"] for each in outcomes]) for stage in outcomes[0]}
    cells["accuracy on the held-out pairs of `4_prefer`"] = percent([each["4_prefer"]["accuracy"] for each in outcomes])
    sent = statistics.mean(sum(stage["wire_bytes"] for stage in each.values()) for each in outcomes)
    cells["sent by each worker"] = readable_bytes(sent)
    return cells


def table(outcomes: Mapping[str, Sequence[Outcome]]) -> str:
    columns = [column(each) for each in outcomes.values()]
    lines = [[label, *(cells[label] for cells in columns)] for label in columns[0]]
    return markdown(["figure", *(f"`{row}`" for row in outcomes)], lines)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--seeds", type=int, nargs="+", default=[1, 2])
    parser.add_argument("--rows", nargs="+", choices=list(ROWS), default=["quantized", "ddp"])
    parser.add_argument("--folder", type=Path, default=Path("runs/plm_recipe"))
    options = parser.parse_args()
    for seed in options.seeds:
        for row in options.rows:
            if (row, seed) not in stored():
                record = {"row": row, "seed": seed, "stages": measure(row, seed, options.folder)}
                with FILE.open("a") as file:
                    print(json.dumps(record), file=file)
    outcomes = stored()
    print(table({row: [outcomes[row, seed] for seed in options.seeds] for row in options.rows}))


if __name__ == "__main__":
    main()
