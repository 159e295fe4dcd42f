"""The tables. A cell asks the study for the trainings that it needs."""

from collections.abc import Sequence
from statistics import fmean, stdev

from disttrain.cli.comparing.results import share_of_gain
from simulations.benchmarks.four_tasks.study import Study
from simulations.benchmarks.four_tasks.training import ALONE, DDP, Task
from simulations.shared.gain import share_with_range, with_scale
from simulations.shared.tables import markdown

LAYERS = ("quantized", "co2", "gossip")
HEADS = ("task", "one worker", "DDP")
MORE_SEEDS = range(10)
LEVEL_WITH_DDP = 0.95


def gains(study: Study, tasks: Sequence[Task]) -> str:
    lines = []
    for task in tasks:
        sign = -1 if task.has_reward else 1
        pairs = zip(study.scores(task, ALONE), study.scores(task, DDP), strict=True)
        by_seed = ", ".join(f"{sign * (alone - ddp):.4f}" for alone, ddp in pairs)
        lines.append([task.title, str(task.steps), str(task.batch_size), by_seed])
    return markdown(["task", "steps", "a worker's batch", "DDP's gain with each seed"], lines)


def shares(study: Study, tasks: Sequence[Task]) -> str:
    lines = []
    for task in tasks:
        baselines = [f"{fmean(study.scores(task, method)):.3f}" for method in (ALONE, DDP)]
        lines.append([task.title, *baselines, *(_share(study, task, layer) for layer in LAYERS)])
    return markdown(with_scale([*HEADS, *(f"quality, `{layer}`" for layer in LAYERS)]), lines)


def rates(study: Study, tasks: Sequence[Task]) -> str:
    methods = (ALONE, DDP, *LAYERS)
    heads = [*HEADS, *(f"`{layer}`" for layer in LAYERS)]
    return markdown(heads, [[task.title, *(f"{study.rate(task, each):g}" for each in methods)] for task in tasks])


def noise(study: Study, tasks: Sequence[Task]) -> str:
    """Repeats ``quantized`` and its baselines with more seeds, in the tasks in which three seeds leave it behind DDP."""
    methods = (ALONE, DDP, "quantized")
    lines = []
    for task in tasks:
        share, _ = share_with_error(*(study.scores(task, each) for each in methods))
        if share < LEVEL_WITH_DDP:
            scores = [study.scores(task, each, MORE_SEEDS) for each in methods]
            share, error = share_with_error(*scores)
            lines.append([task.title, *(f"{fmean(each):.3f}" for each in scores), f"{share:.2f} ± {error:.2f}"])
    return markdown(with_scale([*HEADS, "`quantized`", "its quality ± standard error"]), lines)


def share_with_error(alone: Sequence[float], ddp: Sequence[float], ours: Sequence[float]) -> tuple[float, float]:
    """Takes scores by seed. Returns the share of their means, and the standard error of that ratio, by the delta method."""
    share = share_of_gain(fmean(alone), fmean(ddp), fmean(ours))
    residuals = [(one - own) - share * (one - two) for one, two, own in zip(alone, ddp, ours, strict=True)]
    gain = abs(fmean(alone) - fmean(ddp))
    return share, stdev(residuals) / len(residuals) ** 0.5 / gain


def _share(study: Study, task: Task, method: str) -> str:
    return share_with_range(*(study.scores(task, each) for each in (ALONE, DDP, method)))


TABLES = {"gains": gains, "shares": shares, "rates": rates, "noise": noise}
