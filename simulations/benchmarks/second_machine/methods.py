"""The rows of the tables. Each is a list of candidates, of which the tuning takes the best."""

import math
from collections.abc import Callable

from simulations.benchmarks.second_machine.tasks import TASKS, Case
from simulations.benchmarks.second_machine.training import Training

Method = Callable[[Case], list[Training]]
THINNEST, THIN, WIDE = 0.01, 0.03, 1.0
PLAIN = "name=local"
EXACT = "name=thin_link compressor.name=identity delay=0 outer_lr=1 momentum_pull=0"


def candidate(case: Case, strategy: str, factor: float = 1.0, budget: float = math.inf) -> Training:
    """The search begins at ``factor`` times the case's rate: an outer momentum wants a lower one."""
    return Training(case, strategy, TASKS[case.task].steps, factor * case.first_rate, budget=budget)


def _plain_factor(case: Case) -> float:
    """AdamW bears only a lower rate unless its steps are made isotropic."""
    return 0.5 if case.optimizer == "adamw" and case.task not in ("lora", "smollm") else 1.0


def _refined_factor(case: Case) -> float:
    """Refined steps of a real model's adapters want twice the rate."""
    return 2.0 if case.task == "smollm" else 1.0


def without_a_network(case: Case, machines: int) -> list[Training]:
    """The plain optimizer, and whatever of ours can help a single worker."""
    isotropic = f"{EXACT} period=8 isotropic=true"
    second = f"{EXACT} period=8 refines_steps=true" if case.optimizer == "adamw" else isotropic
    with_momentum = 1.0 if case.optimizer == "adamw" and case.task == "all" else 0.5
    found = [
        candidate(case, PLAIN, _plain_factor(case)),
        candidate(case, second, _refined_factor(case)),
        candidate(case, f"{isotropic} outer_momentum=0.5", with_momentum),
    ]
    return [each._replace(machines=machines, workers=1) for each in found]


def alone(case: Case) -> list[Training]:
    return without_a_network(case, 1)


def recipe(case: Case) -> list[Training]:
    """What a user has before: the plain optimizer on one machine."""
    return alone(case)[:1]


def ddp(case: Case) -> list[Training]:
    return without_a_network(case, 2)


def averaging_once(case: Case) -> list[Training]:
    once = f"{EXACT} period={TASKS[case.task].steps}"
    factor = 0.25 if case.task == "scratch" else 1.0  # at the usual rate, the models end too far apart
    refined = [candidate(case, f"{once} refines_steps=true", factor * _refined_factor(case))] * (case.optimizer == "adamw")
    return [candidate(case, once, factor), *refined]


def auto(case: Case, budget: float) -> list[Training]:
    drifts = case.task.startswith("scratch") and case.optimizer == "adamw" and budget < WIDE
    return [candidate(case, "name=auto", 0.25 if drifts else 1.0, budget)]


def plain(case: Case, machines: int) -> list[Training]:
    """The plain optimizer, on one machine or under DDP. Compressed gradients add nothing that would help these too."""
    return without_a_network(case, machines)[:1]


QUANTIZED = {"4 bits": "name=quantized", "2 bits": "name=quantized bits=2"}
WITH_ERROR_FEEDBACK = {"`econtrol`": "name=econtrol", "2 bits, a step late": "name=quantized bits=2 delay=1"}
LAYERS = {"`co2`": "name=co2", "`gossip`": "name=gossip"}
"""At their defaults, they have no outer step that would help one worker too."""
NAMES = (
    "thin_link", "diloco", "noloco", "streaming_diloco", "slowmo", "local_sgd", "overlap_local_sgd", "co2", "gossip", "dpsgd",
    "choco", "a2cid2", "stochastic_gradient_push", "quasi_global_momentum", "gradient_tracking",
)  # fmt: skip
DEFAULTS = {f"`{name}`": f"name={name}" for name in NAMES} | {"`co2` in rounds of 8 steps": "name=thin_link fragments=8"}
"""Long rounds of ``co2`` make the steps of ``thin_link`` in fragments, bit for bit."""
