"""One simulated training, and its outcome."""

import math
import time
from typing import NamedTuple

import torch
from torch import Tensor

from disttrain.config import RunConfig, load_config
from disttrain.core.modules import training_mode
from disttrain.core.quantities import PAYLOAD_SHARE
from disttrain.tasks.data import Dataset
from disttrain.tasks.objectives import Objective
from simulations.benchmarks.second_machine.tasks import PICTURED, TASKS, Case
from simulations.shared.learning_rates import TUNING_SEED
from simulations.shared.side_by_side import OneExchange, SideBySide

POINTS = 8
VALIDATED_AT_ONCE = 8
STEP_SECONDS = 0.1
"""What ``auto`` is told. Only its product with the bandwidth matters."""


class Training(NamedTuple):
    """One worker with the samples of several machines has the gradients of DDP."""

    case: Case
    strategy: str
    """Settings with spaces between them."""
    steps: int
    lr: float
    machines: int = 2
    workers: int = 2
    budget: float = math.inf
    """The link's bits for each trained parameter and step."""
    seed: int = TUNING_SEED

    @property
    def name(self) -> str:
        sizes = f"machines={self.machines} workers={self.workers} bits={self.budget:g} steps={self.steps}"
        return f"{self.case.name} {self.strategy} {sizes} lr={self.lr:g} seed={self.seed}"

    def config(self) -> RunConfig:
        task = TASKS[self.case.task]
        task.prepare()
        settings = [
            *self.case.settings(self.lr),
            *(f"strategy.{each}" for each in self.strategy.split()),
            f"training.batch_size={self.machines * task.samples}",
            f"training.steps={self.steps}",
            f"training.seed={self.seed}",
        ]
        config = load_config(task.config, settings).config
        if config.strategy.name != "auto":
            return config
        parameters = config.model.build(config.build_corpus().task).parameters()
        link = self.budget * sum(each.numel() for each in parameters if each.requires_grad) / STEP_SECONDS
        given = [f"strategy.link={link / 1000:.3f}kbit", f"strategy.step_time={STEP_SECONDS}s"]
        return load_config(task.config, settings + given).config

    @property
    def has_a_curve(self) -> bool:
        return self.case == PICTURED and self.seed != TUNING_SEED and (self.workers == 1 or self.strategy == "name=auto")


class Outcome(NamedTuple):
    loss: float
    """Infinite if it has diverged."""
    parameters: int = 0
    period: int = 0
    bits: float = 0.0
    """Sent by a worker for each parameter and step, before the last exchanges."""
    ending: float = 0.0
    """The time of the last exchanges, in steps."""
    seconds: float = 0.0
    curve: tuple[float, ...] = ()
    """The common model's loss at even distances, from the start on and without the end."""


def train(training: Training, compiles: bool = False) -> Outcome:
    try:
        return _train(training, compiles)
    except RuntimeError as error:
        if "diverged" not in str(error):
            raise
        return Outcome(math.inf)


def _train(training: Training, compiles: bool) -> Outcome:
    start, config = time.process_time(), training.config()
    has_own_reduction = config.strategy.name != "auto" and config.strategy.build().reduces_gradients
    rows = OneExchange(config, training.workers) if has_own_reduction else SideBySide(config, [config.strategy], training.workers)
    if compiles:
        rows.compile()
    (strategy,) = rows.running
    parameters = strategy.layout.numel

    def loss_at(x: Tensor) -> float:
        return held_out_loss(training.case, rows.corpus.validation, rows.objective, rows.replicas.load(x))

    def sent_bits() -> float:
        return 8 * strategy.world.traffic.wire_bytes / parameters

    curve = []
    for step in range(training.steps):
        if training.has_a_curve and step % (training.steps // POINTS) == 0:
            curve.append(loss_at(strategy.evaluation()))
        rows.step(step)
    strategy.settle()
    before = sent_bits()
    loss = loss_at(*rows.finish())
    ending = (sent_bits() - before) / (PAYLOAD_SHARE * training.budget)
    figures = round(before / training.steps, 4), round(ending, 1), round(time.process_time() - start)
    return Outcome(loss, parameters, strategy.period, *figures, tuple(curve))


@torch.no_grad()
def held_out_loss(case: Case, dataset: Dataset, objective: Objective, module: torch.nn.Module) -> float:
    """The samples are spread over all held-out files."""
    number = min(len(dataset), TASKS[case.task].validation_samples)
    samples = torch.arange(number) * len(dataset) // number
    with training_mode(module, False), torch.compiler.set_stance("force_eager"):
        loss = objective.evaluate_all(module, map(dataset.batch, samples.split(VALIDATED_AT_ONCE)))["loss"]
    return round(loss, 4) if math.isfinite(loss) else math.inf
