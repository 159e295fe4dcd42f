"""The field trial: three uneven sites fine-tune a pretrained model through a hub, beside the fastest site alone and DDP.

    sudo python -m simulations.benchmarks.field_trial [--model NAME] [--weights all|lora] [--steps 400] [--row-time 140ms]
        [--outage 20s] [--seed 0] [optimizer.lr=1e-4 strategy.name=thin_link ...]

The sites have speeds 4 : 2 : 1, and the slower two are behind NAT. Each has 20 Mbit/s upwards, 100 downwards, and round trips of
100 ms to the hub. They run the commands that a user would, and nobody tells them their speeds. The second site loses its link
once. Training is real, and sleep stretches it to ``--row-time`` for each row on the fastest site. They learn to write functions.

The trial's time counts from its first step to its last exchange. The others get as many steps as fit into that time:

- the fastest site alone, with the rows that are its share of a step;
- the same with the isotropic outer step of two workers, which by itself makes AdamW better;
- DDP with perfect shares, and without network or outage. One process with the whole batch has the same gradients.

Prints the share of DDP's gain: (loss alone - loss of the trial) / (loss alone - loss of DDP). Settings of the strategy are for
the trial, and all others for all runs.
"""

import argparse
import json
import sys
import tempfile
import time
from contextlib import closing
from pathlib import Path
from typing import Any

from huggingface_hub import snapshot_download

from disttrain.cli.emulation.network import check_machine, isolated
from disttrain.core.formatting import readable_bytes
from disttrain.core.quantities import parse_duration
from disttrain.hub.protocol.run_state import RunState
from disttrain.hub.store.joining import JoinLine, open_store
from disttrain.strategies.auto.decision import FRAGMENTS, SHORTEST_ROUND
from disttrain.strategies.thin_link.defaults import Steps, for_fragments
from disttrain.worlds.process.shutdown import StopRequest
from simulations.shared.python_functions import functions, write_rows
from simulations.shared.tables import markdown
from simulations.shared.wide_area import DISTTRAIN, Line, Program, WideArea, wait_for

CONFIG = """
model: {name: huggingface}
data: {name: answers, sequence_length: 96}
optimizer: {name: adamw, fused: true}
schedule: {name: wsd, warmup_ratio: 0.05, decay_ratio: 0.3}
training: {validate_every: 0}
checkpoint: {every: 0}
recording: {report: false}
"""
SPEEDS = {"rented": 4, "office": 2, "home": 1}
LINE = Line(up=20e6, down=100e6, round_trip=0.1)
ROWS_PER_SITE = 7
ALL_ROWS = ROWS_PER_SITE * len(SPEEDS)
FASTEST_ROWS = ALL_ROWS * max(SPEEDS.values()) // sum(SPEEDS.values())
VALIDATION_ROWS = 420
"""All three batch sizes divide it, so that all runs are validated on the same rows."""
SHORTEST_BODY = 40
"""Characters. That leaves enough functions for a single pass."""
WEIGHTS = {"all": ["optimizer.lr=1e-4"], "lora": ["model.lora.rank=16", "optimizer.lr=5e-4"]}
"""The best rates for one site alone, in factors of 2: in 200 steps on another seed, with a vocabulary of 3,000 tokens."""
CUT_SITE, CUT_AFTER = 1, 0.4
GOAL = 0.8


class Trial:
    def __init__(self, options: argparse.Namespace, folder: Path) -> None:
        self.options, self.folder = options, folder
        self.step_seconds = FASTEST_ROWS * options.row_time
        """The time of a step with perfect shares, and without any waiting."""

    def command(self, name: str, rows: int, steps: int, *more: str) -> list[str]:
        options = self.options
        settings = [
            *WEIGHTS[options.weights],
            f"model.path={options.model}",
            f"data.paths=[{self.folder / 'functions.jsonl'}]",
            f"training.steps={steps}",
            f"training.seed={options.seed}",
            f"training.batch_size={rows}",
            f"training.validation_batches={VALIDATION_ROWS // rows}",
            "data.sequence_length=48",  # so that two cores can play three sites
            "launch.threads=1",
            f"run.directory={self.folder / name}",
            *(each for each in options.settings if not each.startswith("strategy")),
        ]
        last = {each.partition("=")[0]: each for each in settings}
        return [*DISTTRAIN, "train", str(self.folder / "config.yaml"), "--workers=1", *last.values(), *more]

    def summary(self, name: str) -> dict[str, Any]:
        return json.loads((self.folder / name / "summary.json").read_text())

    def train_together(self) -> float:
        """Runs the three sites; returns the seconds of their training."""
        network = WideArea({name: LINE._replace(nat=speed < max(SPEEDS.values())) for name, speed in SPEEDS.items()})
        first, *others = network.sites
        slowed = {name: self.options.row_time * max(SPEEDS.values()) / speed for name, speed in SPEEDS.items()}
        slowed = {name: f"launch.emulated_sample_time={seconds:g}s" for name, seconds in slowed.items()}
        strategy = [each for each in self.options.settings if each.startswith("strategy")]
        strategy = strategy if any(each.startswith("strategy.name=") for each in strategy) else ["strategy.name=auto", *strategy]
        elastic = ["--elastic", f"--min-workers={len(SPEEDS) - 1}", "--hub", network.start_hub(self.folder)]
        command = self.command(first.name, ROWS_PER_SITE, self.options.steps, *strategy, slowed[first.name], *elastic)
        programs = [first.start(command, self.folder / f"{first.name}.txt")]
        line = programs[0].says(r"disttrain join (\S+)\n")
        for site in others:
            command = [*DISTTRAIN, "join", line, slowed[site.name], f"run.directory={self.folder / site.name}"]
            programs.append(site.start(command, self.folder / f"{site.name}.txt"))
        with closing(RunState.open(open_store(JoinLine.parse(line)))) as run_state:
            return self._follow(network, run_state, programs)

    def _follow(self, network: WideArea, run_state: RunState, programs: list[Program]) -> float:
        """The clock starts with the first record, before which the first site may have waited for the others to start."""
        wait_for(lambda: run_state.newest.number, programs)
        began = time.monotonic() - run_state.record(1).step * ROWS_PER_SITE * self.options.row_time
        wait_for(lambda: run_state.newest.step >= CUT_AFTER * self.options.steps, programs)
        network.cut(CUT_SITE)
        time.sleep(self.options.outage)
        network.cut(CUT_SITE, False)
        first_seen: dict[int, float] = {}

        def have_ended() -> bool:
            first_seen.setdefault(run_state.newest.number, time.monotonic())
            return all(each.process.poll() == 0 for each in programs)

        wait_for(have_ended, programs)
        self.records = [run_state.record(number + 1) for number in range(run_state.newest.number)]
        return max(first_seen.values()) - began

    def train_without_a_network(self, steps: int) -> None:
        outer = for_fragments(2, Steps.NORMALISED, SHORTEST_ROUND, steps, adapters=self.options.weights == "lora")
        rounds = {"name": "thin_link", "period": SHORTEST_ROUND, "fragments": FRAGMENTS}
        rounds |= {"outer_lr": outer.lr, "outer_momentum": outer.momentum, "isotropic": outer.isotropic}
        runs = {
            "alone": (FASTEST_ROWS, "strategy.name=local"),
            "outer": (FASTEST_ROWS, f"strategy={json.dumps(rounds)}"),
            "ddp": (ALL_ROWS, "strategy.name=local"),
        }
        programs = [
            Program(self.command(name, rows, steps, strategy), self.folder / f"{name}.txt")
            for name, (rows, strategy) in runs.items()
        ]
        wait_for(lambda: all(each.process.poll() == 0 for each in programs), programs)

    def report(self, seconds: float) -> bool:
        """Prints the results; returns whether all sites have ended with the same model."""
        first = next(iter(SPEEDS))
        runs = {
            "the fastest site alone": "alone",
            "the same, with the outer step": "outer",
            "three sites through a hub": first,
            "DDP without a network": "ddp",
        }
        summaries = {title: self.summary(name) for title, name in runs.items()}
        losses = [each["validation_loss"] for each in summaries.values()]
        alone, *_, ddp = losses
        heads = ["", "steps", "tokens", "held-out loss", "share of DDP's gain"]
        lines = [
            [title, str(each["steps"]), f"{each['tokens']:,}", f"{loss:.3f}", f"{(alone - loss) / (alone - ddp) + 0:.2f}"]
            for (title, each), loss in zip(summaries.items(), losses, strict=True)
        ]
        print(f"\nAfter {seconds:.0f} s of training; the goal is a share of {GOAL}.\n\n{markdown(heads, lines)}\n")
        parts = [part for record in self.records for part in record.contributions]
        tokens = sorted(
            (sum(each.progress.tokens for each in parts if each.worker == worker) for worker in range(3)), reverse=True
        )
        print(f"the sites' tokens: {' : '.join(f'{each / sum(tokens):.0%}' for each in tokens)}")
        print(f"rounds: {len(self.records)}, of which {sum(len(each.contributors) < 3 for each in self.records)} lack a site")
        print(f"sent by the fastest site: {readable_bytes(self.summary(first)['wire_bytes'])}")
        are_equal = len({self.summary(name)["weights_sha256"] for name in SPEEDS}) == 1
        print(f"the sites' weights are {'equal' if are_equal else 'NOT equal'}", flush=True)
        return are_equal


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--model", default="EleutherAI/pythia-14m")
    parser.add_argument("--weights", choices=WEIGHTS, default="all")
    parser.add_argument("--steps", type=int, default=400)
    parser.add_argument("--row-time", type=parse_duration, default="140ms", help="must be longer than a row really takes")
    parser.add_argument("--outage", type=parse_duration, default="20s")
    parser.add_argument("--seed", type=int, default=0)
    parser.add_argument("settings", nargs="*", metavar="a.b=c")
    options = parser.parse_args()
    check_machine()
    if not Path(options.model).exists():  # now, for the sites cannot reach the Internet
        options.model = snapshot_download(options.model, allow_patterns=["*.json", "*.safetensors", "*.txt"])
    trial = Trial(options, Path(tempfile.mkdtemp(prefix="field-trial-")))
    print(f"the runs and their output are in {trial.folder}", flush=True)
    write_rows(trial.folder / "functions.jsonl", dict.fromkeys(functions(SHORTEST_BODY)))
    (trial.folder / "config.yaml").write_text(CONFIG)

    def work(stop: StopRequest) -> int:
        seconds = trial.train_together()
        least = options.steps * trial.step_seconds
        print(
            f"the sites have trained for {seconds:.0f} s; perfect shares without any waiting would take {least:.0f} s", flush=True
        )
        if seconds > 1.5 * least + options.outage:
            print("this machine has probably not kept up: run nothing beside the trial, or raise --row-time", flush=True)
        trial.train_without_a_network(round(seconds / trial.step_seconds))
        return 0 if trial.report(seconds) else 1

    sys.exit(isolated(work))


if __name__ == "__main__":
    main()
