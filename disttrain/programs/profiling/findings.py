"""Draws conclusions from the times of a trial's steps: where a step's time goes, what holds it up most, and what would help.

The network's part is what a step gains if its exchange takes no time. The rest of the step is divided by the times of those
steps, in which no worker's clock runs while it waits for another. What lies between two steps comes in bursts, as rollouts and
evaluations do, so all exchanges get its mean over the whole trial.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from statistics import fmean, median, median_low
from typing import Any, Literal

NEEDED = {"own", "none"}
"""The exchanges without which nothing can be concluded."""
SETTINGS = {
    "16 bits": "strategy.name=ddp_cast",
    "4 bits": "strategy.name=quantized",
    "2 bits": "strategy.name=quantized strategy.bits=2",
}
"""The exchanges beside the program's own, from the most bits to the fewest, with their settings for ``disttrain attach``."""
LEAST_SHARE = 0.15
"""A smaller part of a step is no cause, and a smaller gain no reason for a change. A dozen steps do not measure much better."""
AS_GOOD = 1.1
"""More bits are advised if they take at most this many times as long as the fastest exchange."""
BEYOND_THE_LINK = 4.0
"""An exchange may take this many times as long as its bytes and messages need on the measured link."""

Cause = Literal["network", "input", "slower workers", "optimizer", "none", "unclear"]
Contradiction = Literal["below the limit", "beyond the link", "spread"]
Step = Sequence[Mapping[str, float]]
"""Each worker's times in one step."""


@dataclass(frozen=True)
class TimedExchange:
    step_seconds: float
    peak_bytes: int | None
    """The most of any worker in the first turn; None if the system does not tell."""
    spread_seconds: tuple[float, float]
    """The step of the fastest turn and of the slowest. After only one turn, its fastest and slowest step."""


@dataclass(frozen=True)
class Findings:
    """``disttrain profile --json`` prints these fields."""

    setting: dict[str, Any]
    exchanges: dict[str, TimedExchange]
    step: dict[str, float]
    """The seconds of each part of a step with the program's own exchange."""
    has_data_loader: bool
    slowest_worker: int
    cause: Cause
    advised: str | None
    """The exchange that is worth taking, if any."""
    cut_short: str
    """Why turns are missing; empty if the trial was finished."""
    link_seconds: float
    """An estimate of what the program's own exchange needs on the measured link."""
    sending_optimizers: list[str]
    """The classes of the optimizers that make collectives in their step."""
    optimizer_seconds: float
    contradictions: list[Contradiction]
    """If there is any, the cause is unclear, and nothing is advised."""
    has_measured_loss: bool = False
    swapped_optimizer: str | None = None
    """The optimizer that has worked inside the program's AdamW."""
    swap_seconds: float = 0.0
    """The time that it has added to a step, under every exchange."""


@dataclass(frozen=True)
class _Turn:
    exchange: str
    steps: list[Step]
    peak_bytes: int | None

    @property
    def timed(self) -> list[Step]:
        return self.steps[1:]  # the first has the switch


def findings_of(results: Mapping[str, Any], cut_short: str) -> Findings:
    turns = _turns_of(results)
    steps = [step for turn in turns for step in turn.steps]
    has_loader = any(worker["in_loaders"] for step in steps for worker in step)
    between = fmean(_most(step, "between_steps") for step in steps)
    input_seconds = fmean(_most(step, "in_loaders") for step in steps) if has_loader else between
    by_name = {name: [each for each in turns if each.exchange == name] for name in ("own", *SETTINGS, "none")}
    exchanges = {name: _timed(its_turns, between) for name, its_turns in by_name.items() if its_turns}
    limits = [step for turn in by_name["none"] for step in turn.timed]
    setting = results["setting"] | {"passes_in_a_step": results["passes_in_a_step"], "own_hook": results.get("own_hook")}
    setting["weights"] = results.get("weights")
    link_seconds = _link_seconds(setting, limits)
    sending = sorted({name for turn in results["turns"] for worker in turn["workers"] for name in worker["sending"]})
    optimizer_seconds = median(_most(step, "in_optimizers") for step in limits)
    not_work = ("between_steps", "in_optimizers") if sending else ("between_steps",)  # there, a worker may wait for others
    lag = median(_lag(step, not_work) for step in limits)
    parts = _parts(exchanges["own"].step_seconds, exchanges["none"].step_seconds, lag, input_seconds)
    cause = _cause(parts, optimizer_seconds if sending else 0.0)
    advised = _advised(exchanges) if cause == "network" else None
    contradictions = _contradictions(exchanges, link_seconds, advised)
    return Findings(
        setting=setting,
        exchanges=exchanges,
        step=parts,
        has_data_loader=has_loader,
        slowest_worker=_slowest_worker(limits, not_work),
        cause="unclear" if contradictions else cause,
        advised=None if contradictions else advised,
        cut_short=cut_short,
        link_seconds=link_seconds,
        sending_optimizers=sending,
        optimizer_seconds=optimizer_seconds,
        contradictions=contradictions,
        swapped_optimizer=results.get("optimizer"),
        swap_seconds=median(_most(step, "in_the_swap") for step in limits) if "optimizer" in results else 0.0,
    )


def _turns_of(results: Mapping[str, Any]) -> list[_Turn]:
    turns = []
    for turn in results["turns"]:
        steps: list[Step] = list(zip(*(worker["steps"] for worker in turn["workers"]), strict=True))
        peaks = [worker["peak_bytes"] for worker in turn["workers"]]
        turns.append(_Turn(turn["exchange"], steps, None if None in peaks else max(peaks)))
    return turns


def _most(step: Step, key: str) -> float:
    return max(worker[key] for worker in step)


def _work(worker: Mapping[str, float], not_work: Sequence[str]) -> float:
    return worker["whole"] - sum(worker[key] for key in not_work)


def _lag(step: Step, not_work: Sequence[str]) -> float:
    """Returns how much longer a step without an exchange lasts than a typical worker's work, if that alone is the cause."""
    longest = _most(step, "whole") - sum(_most(step, key) for key in not_work)
    return longest - median_low(_work(worker, not_work) for worker in step)


def _inner_seconds(step: Step, exchange: str) -> float:
    """Returns a step's time without that between steps. Under any exchange, all workers would wait for the slowest."""
    whole = _most(step, "whole") if exchange == "none" else fmean(worker["whole"] for worker in step)
    return max(0.0, whole - _most(step, "between_steps"))


def _timed(turns: Sequence[_Turn], between: float) -> TimedExchange:
    seconds = [[_inner_seconds(step, turn.exchange) + between for step in turn.timed] for turn in turns]
    samples = [median(each) for each in seconds] if len(turns) > 1 else seconds[0]
    return TimedExchange(median(step for each in seconds for step in each), turns[0].peak_bytes, (min(samples), max(samples)))


def _slowest_worker(limits: Sequence[Step], not_work: Sequence[str]) -> int:
    seconds = [median(_work(each, not_work) for each in its_steps) for its_steps in zip(*limits, strict=True)]
    return seconds.index(max(seconds))


def _parts(own: float, limit: float, lag: float, input_seconds: float) -> dict[str, float]:
    """Divides the ``own`` step. The ``limit`` is the step whose exchange takes no time."""
    lag = min(limit - input_seconds, max(0.0, lag))
    scale = min(1.0, own / limit)  # noise may put the limit above the program's own step
    return {
        "computing": scale * (limit - input_seconds - lag),
        "input": scale * input_seconds,
        "network": max(0.0, own - limit),
        "slower workers": scale * lag,
    }


def _link_seconds(setting: Mapping[str, Any], limits: Sequence[Step]) -> float:
    """Estimates the time of a step's collectives. An all-reduce sends its bytes twice, and FSDP also gathers twice."""
    num_workers = len(limits[0])
    copies = (4 if setting["is_sharded"] else 2) * (num_workers - 1) / num_workers
    num_bytes = setting["model_bytes"] if setting["is_sharded"] else setting["gradient_bytes"]
    sending = copies * num_bytes * setting["passes_in_a_step"] / setting["link_bytes_per_second"]
    return float(sending + 2 * setting["latency_seconds"] * median(_most(step, "num_pauses") for step in limits))


def _cause(parts: Mapping[str, float], in_a_sending_optimizer: float) -> Cause:
    causes: dict[Cause, float] = {
        "network": parts["network"],
        "input": parts["input"],
        "slower workers": parts["slower workers"],
        "optimizer": in_a_sending_optimizer,
    }
    least = LEAST_SHARE * sum(parts.values())
    if causes["network"] >= least:  # its remedy needs no edit, and the report names the optimizer in any case
        del causes["optimizer"]
    largest = max(causes, key=lambda each: causes[each])
    return largest if causes[largest] >= least else "none"


def _advised(exchanges: Mapping[str, TimedExchange]) -> str | None:
    enough = (1 - LEAST_SHARE) * exchanges["own"].step_seconds
    seconds = {name: each.step_seconds for name, each in exchanges.items() if name in SETTINGS and each.step_seconds <= enough}
    return next((name for name, each in seconds.items() if each <= AS_GOOD * min(seconds.values())), None)


def _contradictions(exchanges: Mapping[str, TimedExchange], link_seconds: float, advised: str | None) -> list[Contradiction]:
    own = exchanges["own"]
    limit = exchanges["none"]
    least = LEAST_SHARE * own.step_seconds
    network = own.step_seconds - limit.step_seconds
    found: list[Contradiction] = []
    if limit.step_seconds - min(each.step_seconds for each in exchanges.values()) >= least:
        found.append("below the limit")
    if network >= least and network > BEYOND_THE_LINK * link_seconds:
        found.append("beyond the link")
    if network >= least:
        gains = [limit] if advised is None else [limit, exchanges[advised]]
        is_open = any(each.spread_seconds[1] >= own.spread_seconds[0] for each in gains)
    else:  # the noise may hide a cost that the link makes likely
        is_open = link_seconds >= least and own.spread_seconds[1] - limit.spread_seconds[0] >= 2 * least
    if is_open:
        found.append("spread")
    return found
