"""What does a second machine gain, if the link carries 0.03 bits or 1 bit for each trained parameter and step?

    python -m simulations.benchmarks.second_machine [TABLE ...] [--cases all-adamw ...] [--folder FOLDER] [--known]

shares  The quality (1 = DDP, 0 = one worker) of auto at 0.03 bits and at 1 bit, and of averaging once.
speeds  How much faster auto reaches a loss than one machine, beside what auto and plan promise.
rates   The best learning rate of a pair, as a multiple of one machine's.
sizes   The quality at 0.03 bits for three widths.
real    SmolLM2-135M-Instruct with LoRA, as `disttrain init finetune` trains it.

With gradients in few bits and DDP's own recipe, on a link that carries them:

quantized  The quality of that strategy with 4 bits and with 2.
sixteen    The same for sixteen workers.
batches    The steps that it needs for DDP's loss, with 256 to 16,384 tokens of a worker in a step.
feedback   The quality of econtrol, and of 2 bits that are applied a step late.
ef21       The same for that strategy.

With co2 and gossip at their defaults and their best rates, against the plain optimizer:

layers           The quality of two workers.
layers_of_eight  The same for eight.
defaults         The quality of every strategy at its defaults, at one rate for all.

Workers are simulated, and times follow from bytes. Every method is tuned on one seed, and measured on three others. methods.py
has the candidates, and docs/benchmarks.md the results.

Prints the tables, and draws second_machine.png. Trainings that second_machine.jsonl has already are not repeated. To measure
everything yourself, give an empty folder. Trainings and the table speeds need the extra hf, and download their models.
"""

import argparse
import logging
import sys
from concurrent.futures import ProcessPoolExecutor
from functools import partial
from importlib.util import find_spec
from multiprocessing import get_context
from pathlib import Path

from disttrain.core.log import logger
from disttrain.worlds.process.shutdown import stop_with_parent
from disttrain.worlds.process.start import start_cpu
from simulations.benchmarks.second_machine.picture import draw
from simulations.benchmarks.second_machine.study import OUTCOMES, NotMeasured, Study
from simulations.benchmarks.second_machine.tables import TABLES, measure

CASES = {case.name: case for table in TABLES.values() for case in table.cases}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("tables", nargs="*", default=list(TABLES), metavar="TABLE")
    parser.add_argument("--cases", nargs="+", choices=CASES, default=list(CASES), help="train only for these lines")
    parser.add_argument("--folder", type=Path, default=OUTCOMES.parent, help="for the outcomes and the picture")
    parser.add_argument("--known", action="store_true", help="show only what the folder has")
    parser.add_argument("--at-once", type=int, default=2, help="trainings, of one thread each")
    parser.add_argument("--compile", action="store_true", help="a quarter faster; needs a C++ compiler")
    options = parser.parse_args()
    if unknown := set(options.tables) - TABLES.keys():
        parser.error(f"there is no table {min(unknown)}: take {', '.join(TABLES)}")
    if not find_spec("transformers") and (not options.known or "speeds" in options.tables):
        parser.error("trainings and the table speeds load pretrained models: run pip install '.[hf]' first")
    logger.setLevel(logging.ERROR)  # auto warns of the thinnest links
    path = options.folder / OUTCOMES.name
    if not options.known:
        with ProcessPoolExecutor(options.at_once, get_context("spawn"), stop_with_parent) as pool:
            list(pool.map(partial(measure, path, options.tables, options.compile), [CASES[name] for name in options.cases]))
    start_cpu(threads=1, local_world_size=1)
    study = Study(path, trainer=None)
    for name in options.tables:
        print(f"{name}:\n\n{TABLES[name].text(study)}\n", flush=True)
    try:
        draw(study, path.with_suffix(".png"))
    except NotMeasured as missing:
        print(f"no picture was drawn, because this was not trained: {missing}", file=sys.stderr)


if __name__ == "__main__":
    main()
