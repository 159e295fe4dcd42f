"""The loss against time of one machine alone, of two under ``auto``, and of DDP without a network."""

from pathlib import Path

import numpy as np
from matplotlib.figure import Figure

from simulations.benchmarks.second_machine import methods
from simulations.benchmarks.second_machine.study import Study
from simulations.benchmarks.second_machine.tasks import PICTURED
from simulations.benchmarks.second_machine.training import POINTS

LINES = (
    ("one machine alone", methods.alone(PICTURED), "#777777", "-"),
    ("two machines, auto, 0.03 bits", methods.auto(PICTURED, methods.THIN), "#d55e00", "-"),
    ("two machines, auto, 1 bit", methods.auto(PICTURED, methods.WIDE), "#0072b2", "-"),
    ("DDP, if the network cost nothing", methods.ddp(PICTURED), "#000000", ":"),
)


def draw(study: Study, path: Path) -> None:
    """A line is the mean of the seeds, and ends after the last exchanges. The loss at the start is far above the picture."""
    figure = Figure(figsize=(7.2, 3.3), layout="constrained")
    axes = figure.subplots()
    for label, candidates, color, style in LINES:
        training = study.tuned(candidates)
        outcomes = study.repeated(training)
        times = np.linspace(0, training.steps, POINTS + 1)[2:]
        times[-1] += np.mean([each.ending for each in outcomes])
        losses = np.array([[*each.curve[2:], each.loss] for each in outcomes])
        axes.plot(times, losses.mean(0), style, color=color, label=label, marker="o", markevery=[-1])
        axes.fill_between(times, losses.min(0), losses.max(0), color=color, alpha=0.15, linewidth=0)
    axes.set_title(f"{PICTURED.title}, {outcomes[0].parameters / 1e6:.2g} M parameters; simulated, three seeds", fontsize=10)
    axes.set(xlabel="time, in steps of one machine", ylabel="held-out loss")
    axes.spines[["top", "right"]].set_visible(False)
    axes.legend(frameon=False)
    figure.savefig(path, dpi=110)
