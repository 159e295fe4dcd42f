"""The rows of the tables. Each is a list of candidates, of which the tuning takes the best."""

import math
from collections.abc import Callable

from disttrain.core.quantities import PAYLOAD_SHARE
from simulations.benchmarks.second_machine.tasks import TASKS, Case
from simulations.benchmarks.second_machine.training import Training

Method = Callable[[Case], list[Training]]
THINNEST, THIN, WIDE = 0.01, 0.03, 1.0
PLAIN = "name=local"
EXACT = "name=thin_link compressor.name=identity delay=0 outer_lr=1 momentum_pull=0"
SPARSE = "name=thin_link compressor.name=block_top_k compressor.block=4096 compressor.values=2bit delay=0 momentum_pull=0"
SPARSE_BITS = {128: 0.27, 256: 0.47}
"""The bits for each parameter that SparseLoCo's own code needs to send so many of 4,096 entries."""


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


def streaming_diloco(case: Case, budget: float) -> list[Training]:
    """Sends 4 bits. In its favour, it has error feedback, and lands as soon as if it had 8 equal fragments."""
    period = max(8, math.ceil(4 / (PAYLOAD_SHARE * budget)))
    rounds = f"name=streaming_diloco compressor.name=low_bit period={period} delay={period // 8}"
    outer_steps = [(1.0, 0.0), (1.4, 0.0), (0.7, 0.6)] if budget < WIDE else [(1.4, 0.0), (0.7, 0.6), (0.4, 0.9)]
    return [candidate(case, f"{rounds} outer_lr={a} outer_momentum={b}", _plain_factor(case), budget) for a, b in outer_steps]


def sparse_loco(case: Case, budget: float) -> list[Training]:
    """Its workers wait for every exchange, and so make fewer steps in the same time. The last exchange is free, as for all."""
    found = []
    for kept, period in ((128, 30), (256, 50), (256, 100)) if budget < WIDE else ((128, 15), (256, 15), (256, 8)):
        whole = candidate(case, f"{SPARSE} compressor.ratio={kept / 4096} period={period}", _plain_factor(case), budget)
        waiting = SPARSE_BITS[kept] / (PAYLOAD_SHARE * budget)
        found.append(whole._replace(steps=round((whole.steps + waiting) * period / (period + waiting))))
    return found


def auto(case: Case, budget: float) -> list[Training]:
    drifts = case.task.startswith("scratch") and case.optimizer == "adamw" and budget < WIDE
    return [candidate(case, "name=auto", 0.25 if drifts else 1.0, budget)]


def plain(case: Case, machines: int) -> list[Training]:
    """The plain optimizer, on one machine or under DDP. Compressed gradients add nothing that would help these too."""
    return without_a_network(case, machines)[:1]


TWO_BITS = "name=compressed compressor.name=row_column"
QUANTIZED = {"4 bits": "name=quantized", "2 bits": "name=quantized bits=2"}
GRADIENTS = {"2 bits": TWO_BITS, "2 bits, a step late": f"{TWO_BITS} delay=1", "1 bit": f"{TWO_BITS} compressor.bits=1"}
LAYERS = {"`co2`": "name=co2", "`gossip`": "name=gossip"}
"""At their defaults, they have no outer step that would help one worker too."""
RIVALS = {"Streaming DiLoCo": streaming_diloco, "SparseLoCo": sparse_loco}
