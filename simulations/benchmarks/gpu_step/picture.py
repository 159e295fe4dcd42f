"""The README's picture: the modelled step against the speed of the link, for ``quantized`` and for torch alone."""

from collections.abc import Sequence

from matplotlib.axes import Axes
from matplotlib.figure import Figure

from simulations.benchmarks.gpu_step.results import Result
from simulations.benchmarks.gpu_step.tables import name_of


def draw(pairs: Sequence[tuple[Result, Result]]) -> Figure:
    """Each pair has the results of a strategy and of torch alone, and gets a panel."""
    figure = Figure(figsize=(4.4 * len(pairs), 3.8), layout="constrained")
    card = pairs[0][0].case.card
    figure.suptitle(f"Modelled, not measured: a step on {card}s, with nccl over Ethernet", fontweight="bold")
    (panels,) = figure.subplots(1, len(pairs), squeeze=False)
    for axes, (ours, by_torch) in zip(panels, pairs, strict=True):
        _draw_panel(axes, ours, by_torch)
    return figure


def _draw_panel(axes: Axes, ours: Result, by_torch: Result) -> None:
    case = ours.case
    torchs_way = "hybrid FSDP in bf16" if case.sharded else "DDP with its bf16 hook"
    _draw_line(axes, by_torch, f"torch: {torchs_way}", "#d55e00")
    _draw_line(axes, ours, f"disttrain: {case.strategy}", "#0072b2")
    axes.axhline(case.shapes.step_seconds, color="#777777", linestyle=":", label="computing alone")
    axes.set_title(f"{name_of(case)}, on {case.hosts} hosts of {case.gpus} GPUs", fontsize=10)
    axes.set(xscale="log", yscale="log", xlabel="link between the hosts, in Gbit/s", ylabel="modelled step, in seconds")
    axes.set_xticks(list(ours.times), [str(link) for link in ours.times])
    axes.set_xticks([], minor=True)
    axes.yaxis.set_major_formatter("{x:g}")
    axes.margins(0.1)
    axes.spines[["top", "right"]].set_visible(False)
    axes.legend(frameon=False, fontsize=9)


def _draw_line(axes: Axes, result: Result, label: str, color: str) -> None:
    links = sorted(result.times)
    seconds = [result.times[link].step_seconds for link in links]
    axes.plot(links, seconds, marker="o", markersize=4, color=color, label=label)
    for link, value in zip(links, seconds, strict=True):
        axes.annotate(f"{value:.2f}", (link, value), (2, 4), textcoords="offset points", color=color, fontsize=9)
