"""How much of DDP's gain do the layers keep in DPO, GRPO, image classification and diffusion?

    python -m simulations.benchmarks.four_tasks [TABLE ...] [--tasks dpo ...] [--folder FOLDER] [--known]

gains     The sizes of the tasks, and what torch's DDP on two workers gains over one worker.
shares    The quality (1 = DDP, 0 = one worker) of quantized, co2 and gossip.
rates     The learning rate of each method.
noise     quantized with ten seeds, in the tasks in which it keeps less than 0.95 with three.

Workers are real processes, and get their strategy by disttrain.attach. Rates are tuned on one seed, and measured on three others.

Trainings that four_tasks.jsonl has already are not repeated. To measure everything yourself, give an empty folder. Trainings need
the extra hf and diffusers, and download pythia-14m.
"""

import argparse
import tempfile
from contextlib import closing
from importlib.util import find_spec
from pathlib import Path

from simulations.benchmarks.four_tasks.study import OUTCOMES, NotMeasured, Study
from simulations.benchmarks.four_tasks.tables import TABLES
from simulations.benchmarks.four_tasks.training import TASKS
from simulations.benchmarks.four_tasks.workers import Workers


def main() -> None:
    names = [task.name for task in TASKS]
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("tables", nargs="*", default=list(TABLES), metavar="TABLE")
    parser.add_argument("--tasks", nargs="+", choices=names, default=names)
    parser.add_argument("--folder", type=Path, default=OUTCOMES.parent, help="for the outcomes")
    parser.add_argument("--known", action="store_true", help="train nothing, and show the folder's outcomes")
    options = parser.parse_args()
    unknown = set(options.tables) - TABLES.keys()
    if unknown:
        parser.error(f"there is no table {min(unknown)}: take {', '.join(TABLES)}")
    if not options.known and not all(map(find_spec, ("trl", "peft", "diffusers"))):
        parser.error("trainings need TRL, PEFT and diffusers: run pip install '.[hf]' diffusers, or add --known")
    tasks = [task for task in TASKS if task.name in options.tasks]
    with tempfile.TemporaryDirectory() as folder, closing(Workers(folder)) as workers:
        study = Study(options.folder / OUTCOMES.name, None if options.known else workers.train)
        try:
            for name in options.tables:
                print(f"{name}:\n\n{TABLES[name](study, tasks)}\n", flush=True)
        except NotMeasured as missing:
            parser.error(f"{options.folder} has no outcome of '{missing}': remove --known to train it")


if __name__ == "__main__":
    main()
