"""How long do two machines need over a thin link to reach the loss that ddp ends with? Compares strategies.

    sudo python -m simulations.benchmarks.thin_links [--seeds 1] [--methods ddp auto ...] [--bandwidths 1mbit ...]
        [--trained diloco ...]

Over 1 Mbit/s, 500 steps of the quickstart take ddp four hours. So the times are computed:

    time = steps · (compute of a step, the same for all + what the method adds to it) + the last exchanges

Steps: the loss after a number of steps does not depend on the link. So simulated workers train for 500 steps. If ddp has a lower
loss then, they train again for about as many steps as they need, and the exact number is interpolated.

Speed: that of 500 steps and of their end, where workers wait, as a share of the speed without a network. `utilisation.py`
measures it with real compute, on two emulated hosts: auto in a whole run, the others in short ones. These runs come first, and
nothing else should run meanwhile. The workers are made equally fast.

Prints tables, writes results/thin_links.json, and draws results/thin_links.png. Runs that runs/ has already are not repeated. For
the methods after --trained, steps and losses are taken from that JSON file, and only speeds are measured. Latency is not
emulated.
"""

import argparse
import json
import math
import os
import shutil
import statistics
import subprocess
import sys
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import asdict, dataclass
from typing import Any

from matplotlib.figure import Figure

from disttrain.core.quantities import parse_bit_rate
from disttrain.recording.display import readable_bytes
from disttrain.recording.report.figures import COLOURS
from disttrain.recording.run_folder import read_metrics
from simulations.benchmarks.thin_link_loss import train
from simulations.benchmarks.utilisation import WARM_UP_STEPS, Times
from simulations.shared.emulated_runs import EMULATE, machine, verdict
from simulations.shared.places import RESULTS, ROOT

RESULT_FILE = RESULTS / "thin_links.json"
STEPS = 500
METHODS = {
    "ddp": ["strategy.name=ddp"],
    "ddp_cast": ["strategy.name=ddp_cast"],
    "diloco": ["strategy.name=diloco", "strategy.period=30", "strategy.outer_momentum=0.6"],
    "power_sgd": ["imports=[simulations.benchmarks.torch_hooks]", "strategy.name=torch_hook"],
    "auto": ["strategy.name=auto"],
}
"""power_sgd is torch's own hook, of rank 4. ddp_cast sends as much as torch's hooks for 16 bits. DiLoCo's settings are those
published for Muon (arXiv 2505.23725)."""
GOALS = {"100mbit": 0.97, "10mbit": 0.97, "1mbit": 0.95}
"""The speed that auto should have, as a share of that without a network."""
MEASURED_STEPS = {"local": 200, "auto": STEPS - WARM_UP_STEPS, "diloco": 60, "power_sgd": 20}
MEASURED_STEPS_OF_OTHERS = {"100mbit": 30, "10mbit": 8, "1mbit": 2}
NATS_PER_DOUBLING = 0.26
"""What the quickstart gains with ddp if it is twice as long: 250 steps end at 1.597, and 500 at 1.337."""
SAME_LOSS = 0.01
"""Nats that do not count as a difference: as much as another seed makes."""


@dataclass(frozen=True)
class Probe:
    """What an emulated run has measured."""

    method: str
    bandwidth: str
    settings: list[str]
    """The strategy's. Under auto, those that it has chosen."""
    times: Times


@dataclass(frozen=True)
class Outcome:
    """What a method needs over a link to reach the loss of ddp, and what it has reached after as many steps as ddp."""

    method: str
    bandwidth: str
    settings: list[str]
    steps: float
    seconds: float
    speed: float
    """That of 500 steps, as a share of their speed without a network."""
    loss: float
    """After 500 steps."""
    wire_bytes: int
    """Sent by a worker in 500 steps."""


def main() -> None:
    """Measures, trains, prints, writes and draws."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--seeds", type=int, default=1, help="of the trainings")
    parser.add_argument("--methods", nargs="+", default=list(METHODS), choices=METHODS)
    parser.add_argument("--bandwidths", nargs="+", default=list(GOALS), choices=GOALS)
    parser.add_argument("--trained", nargs="+", default=[], choices=METHODS, help="methods that have not changed")
    options = parser.parse_args()
    print(f"{'link':>8} {'method':<10} {'compute':>9} {'step':>11} {'at the end':>10} utilisation")
    local = probe("local", "100mbit")
    probes = [probe(method, bandwidth) for bandwidth in options.bandwidths for method in options.methods]
    outcomes, alone = compare(probes, local.times, options.seeds, options.trained), STEPS * local.times.step
    print_tables(outcomes, alone)
    goals = [
        verdict(each.speed >= goal, f"auto at {link}: {each.speed:.3f} of the speed without a network, to be at least {goal}")
        for each in outcomes
        for link, goal in GOALS.items()
        if (each.method, each.bandwidth) == ("auto", link)
    ]
    report = {"machine": machine(), "steps": STEPS, "seeds": options.seeds, "goals": goals}
    report |= {"outcomes": list(map(asdict, outcomes)), "probes": list(map(asdict, [local, *probes]))}
    RESULT_FILE.write_text(json.dumps(report, indent=1) + "\n")
    draw(outcomes, alone)


def probe(method: str, bandwidth: str) -> Probe:
    """Returns an emulated run, and prints its figures."""
    folder = ROOT / "runs" / "thin_links" / f"{method}-{bandwidth}"
    settings, result = METHODS.get(method, [f"strategy.name={method}"]), folder / "utilisation.json"
    if not result.exists():
        shutil.rmtree(folder, ignore_errors=True)  # a run that was broken off
        steps = WARM_UP_STEPS + MEASURED_STEPS.get(method, MEASURED_STEPS_OF_OTHERS[bandwidth])
        script = "simulations/benchmarks/utilisation.py"
        command = [*EMULATE, script, "--workers", "2", "--bandwidth", bandwidth, "configs/quickstart.yaml"]
        link = [f"strategy.link={bandwidth}"] if method == "auto" else []
        own = [*settings, *link, f"training.stop_after={steps}", f"run.directory={folder}"]
        subprocess.run([*command, *own], cwd=ROOT, check=True, stdout=subprocess.DEVNULL)
    if method == "auto":
        *_, last = read_metrics(folder / "metrics.jsonl")
        rounds = [
            "strategy.name=thin_link",
            "strategy.fragments=8",
            *(f"strategy.{key}={last[key]}" for key in ("period", "delay")),
        ]
        settings = rounds if last["delay"] else METHODS["ddp"]
    times = Times(**json.loads(result.read_text()))
    print(f"{bandwidth:>8} {method:<10} {times.compute * 1e3:>6.1f} ms {times.step * 1e3:>8,.1f} ms {times.ending:>8.2f} s "
          f"{times.utilisation(STEPS):>11.3f}", flush=True)  # fmt: skip
    return Probe(method, bandwidth, settings, times)


def compare(probes: Sequence[Probe], local: Times, seeds: int, unchanged: Sequence[str]) -> list[Outcome]:
    """Trains each method until it has the loss of ddp, and returns what that takes over each link."""
    ddp = trained(METHODS["ddp"], STEPS, seeds)[0]
    stored = json.loads(RESULT_FILE.read_text())["outcomes"] if unchanged else []
    earlier = [Outcome(**each) for each in stored if each["method"] in unchanged]
    learned = {tuple(each.settings): (each.steps, each.loss, each.wire_bytes) for each in earlier}
    different = {tuple(each.settings) for each in probes} - learned.keys()
    with ThreadPoolExecutor(2) as pool:
        learned |= pool.map(lambda each: (each, (steps_until(ddp, each, seeds), *trained(each, STEPS, seeds))), different)
    outcomes = []
    for each in probes:
        (needed, loss, sent), speed = learned[tuple(each.settings)], each.times.utilisation(STEPS) / local.utilisation(STEPS)
        beyond_compute = needed * (each.times.step - each.times.compute) + each.times.ending
        figures = needed, needed * local.compute + beyond_compute, speed, loss, sent
        outcomes.append(Outcome(each.method, each.bandwidth, each.settings, *figures))
    return outcomes


def trained(settings: Sequence[str], steps: int, seeds: int) -> tuple[float, int]:
    """Returns the validation loss after so many steps, and the bytes that a worker has sent."""
    runs = [train([*settings, f"training.steps={steps}"], seed) for seed in range(seeds)]
    return statistics.mean(run["validation_loss"] for run in runs), runs[0]["wire_bytes"]


def steps_until(target: float, settings: Sequence[str], seeds: int) -> float:
    """Returns how many steps lead to the target. A longer run shows what a doubling gains; the rest is interpolated."""
    behind = trained(settings, STEPS, seeds)[0] - target
    if behind <= SAME_LOSS:
        return STEPS
    longer = 20 * math.ceil(STEPS * 2 ** (behind / NATS_PER_DOUBLING) / 20)
    gained = behind + target - trained(settings, longer, seeds)[0]
    return STEPS * (longer / STEPS) ** (behind / gained) if gained > 0 else math.inf


def print_tables(outcomes: Sequence[Outcome], alone: float) -> None:
    """Prints two tables in Markdown. If auto has made several choices, the largest of their bytes and losses are shown."""
    rows = {method: [each for each in outcomes if each.method == method] for method in METHODS}
    rows = {method: row for method, row in rows.items() if row}
    links = " | ".join(dict.fromkeys(each.bandwidth for each in outcomes))
    rule = " --- |" * (1 + len({each.bandwidth for each in outcomes}))
    print(f"\nTime to the loss of ddp after {STEPS} steps. Without a network, these take {readable(alone)}.\n")
    print(f"| | {links} | sent in {STEPS} steps | loss after {STEPS} steps |\n|{rule} --- | --- |")
    for method, row in rows.items():
        sent, loss = max(each.wire_bytes for each in row), max(each.loss for each in row)
        print(f"| `{method}` | {' | '.join(readable(each.seconds) for each in row)} | {readable_bytes(sent)} | {loss:.3f} |")
    print(f"\nSpeed of {STEPS} steps, compared with that without a network.\n\n| | {links} |\n|{rule}")
    for method, row in rows.items():
        print(f"| `{method}` | {' | '.join(f'{each.speed:.2f}' for each in row)} |")
    print()


def readable(seconds: float) -> str:
    return f"{seconds / 60:.1f} min" if seconds < 5400 else f"{seconds / 3600:.1f} h"


def draw(outcomes: Sequence[Outcome], alone: float) -> None:
    """Draws the time against the bandwidth, and the loss against the bytes."""
    figure = Figure(figsize=(10, 4), layout="constrained")
    left, right = figure.subplots(1, 2)
    for colour, method in zip(COLOURS, METHODS, strict=False):
        own = [each for each in outcomes if each.method == method]
        if not own:
            continue
        look: dict[str, Any] = {"color": colour, "marker": "o", "linewidth": 3 if method == "auto" else 1.5}
        left.plot([parse_bit_rate(each.bandwidth) / 1e6 for each in own], [each.seconds for each in own], label=method, **look)
        right.plot([each.wire_bytes / 1e6 for each in own], [each.loss for each in own], **look)
        top = max(own, key=lambda each: each.loss)
        right.annotate(method, (top.wire_bytes / 1e6, top.loss), (0, 8), textcoords="offset points", ha="center", fontsize=9)
    left.axhline(alone, color="k", linestyle=":", label="without a network")
    left.set(xscale="log", yscale="log", xlabel="bandwidth (Mbit/s)", title=f"time to the loss of ddp after {STEPS} steps")
    ticks = {60: "1 min", 600: "10 min", 3600: "1 h", 36_000: "10 h"}
    left.set_yticks(list(ticks), ticks.values())
    left.set_xticks([1, 10, 100], ["1", "10", "100"])
    left.legend(frameon=False)
    right.set(xscale="log", xlabel="sent by a worker (MB)", title=f"loss after {STEPS} steps (nats per byte)")
    right.margins(0.12)
    for panel in (left, right):
        panel.grid(alpha=0.3)
    figure.savefig(RESULTS / "thin_links.png", dpi=120)


if __name__ == "__main__":
    if os.geteuid() != 0:
        sys.exit("thin_links.py: needs root, as `disttrain emulate` does")
    main()
