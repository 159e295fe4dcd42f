"""The tasks of `losses.py`, and one training in a single process.

Passes compute with weights in bfloat16, and round their gradients to it. Products and activations stay in float32, because a CPU
without units for bfloat16 is several times as slow in it.
"""

import math
from collections.abc import Callable, Iterator
from copy import deepcopy
from typing import NamedTuple

import torch
import torch.nn.functional as F
from torch import Tensor, nn
from torch.optim import Optimizer

from disttrain.config import RunConfig, load_config
from disttrain.core.random import seed_model
from disttrain.tasks.data import make_order
from simulations.benchmarks.full_shard.one_process import HOSTS, FullShardInOneProcess, Uncompressed
from simulations.benchmarks.second_machine.tasks import TASKS, Case
from simulations.benchmarks.second_machine.training import held_out_loss
from simulations.shared.learning_rates import TUNING_SEED

ALONE, DDP = "alone", "ddp"
DPO = Case("all", "adamw", 5e-7)
"""DPO has the model, the optimizer and the batch's size of fine-tuning."""


class Training(NamedTuple):
    case: Case
    method: str | int
    """``ALONE``, ``DDP``, or the number of processes that share the model under ``quantized``."""
    steps: int
    lr: float
    seed: int = TUNING_SEED

    @property
    def name(self) -> str:
        task = "dpo" if self.case == DPO else self.case.name
        method = self.method if self.method in (ALONE, DDP) else f"processes={self.method}"
        return f"{task} {method} steps={self.steps} lr={self.lr:g} seed={self.seed}"

    def config(self) -> RunConfig:
        task = TASKS[self.case.task]
        task.prepare()
        return load_config(task.config, [*self.case.settings(self.lr), f"training.steps={self.steps}"]).config


class Problem(NamedTuple):
    model: nn.Module
    loss: Callable[[nn.Module, int, int], Tensor]
    """Takes a model, a step and a host."""
    held_out_loss: Callable[[nn.Module], float]


def train(training: Training) -> float:
    """Returns the held-out loss of the owners' float32 weights."""
    config = training.config()
    seed_model(training.seed)
    problem = problem_of(training, config)
    made = list(steps_of(training, config, problem, config.optimizer.build(problem.model)))
    return problem.held_out_loss(problem.model) if len(made) == training.steps else math.inf


def problem_of(training: Training, config: RunConfig) -> Problem:
    return preferences(training, config) if training.case == DPO else next_tokens(training, config)


def steps_of(training: Training, config: RunConfig, problem: Problem, optimizer: Optimizer) -> Iterator[int]:
    """Yields the number of each step when it is made. It ends early if the training diverges."""
    model = problem.model
    computing = deepcopy(model).train()
    schedule = torch.optim.lr_scheduler.LambdaLR(optimizer, config.lr_multiplier)
    shard = FullShardInOneProcess(model, training.method) if isinstance(training.method, int) else Uncompressed(model)
    hosts = range(1 if training.method == ALONE else HOSTS)
    for step in range(training.steps):
        gather_(computing, model)
        shard.reduce([gradients_of(problem.loss(computing, step, host), computing) for host in hosts])
        if not nn.utils.clip_grad_norm_(model.parameters(), config.training.clip_norm, foreach=True).isfinite():
            return
        optimizer.step()
        schedule.step()
        yield step


@torch.no_grad()
def gather_(computing: nn.Module, owners: nn.Module) -> None:
    for gathered, owned in zip(computing.parameters(), owners.parameters(), strict=True):
        gathered.copy_(owned.bfloat16())


def gradients_of(loss: Tensor, model: nn.Module) -> dict[str, Tensor]:
    names, parameters = zip(*model.named_parameters(), strict=True)
    return {name: each.bfloat16() for name, each in zip(names, torch.autograd.grad(loss, parameters), strict=True)}


def next_tokens(training: Training, config: RunConfig) -> Problem:
    corpus = config.build_corpus()
    model = config.model.build(corpus.task).bfloat16().float()  # as published models are stored
    objective = config.objective.begin(model)
    order = make_order(config.partition, corpus.train, HOSTS, training.seed)
    batch_size = HOSTS * TASKS[training.case.task].samples

    def loss(module: nn.Module, step: int, host: int) -> Tensor:
        return objective(module, *corpus.train.batch(order.batch(step, batch_size, torch.tensor([host]))[0]))

    return Problem(model, loss, lambda module: held_out_loss(training.case, corpus.validation, objective, module))


def preferences(training: Training, config: RunConfig) -> Problem:
    """DPO on the pairs of `four_tasks`. Its held-out loss begins at ln 2."""
    from simulations.benchmarks.four_tasks import alignment  # it imports TRL

    pairs = torch.stack(alignment.pairs("train"))
    model = alignment.pretrained().bfloat16().float().eval()
    generator = torch.Generator().manual_seed(training.seed)
    batches = torch.randint(pairs.shape[1], (training.steps, HOSTS, TASKS[DPO.task].samples), generator=generator)

    def margins(module: nn.Module, both: Tensor) -> Tensor:
        snippets = both.flatten(0, 1)
        logits = module(snippets[:, :-1], use_cache=False).logits[:, alignment.PROMPT - 1 :]
        answers = logits.log_softmax(2).gather(2, snippets[:, alignment.PROMPT :, None])
        chosen, rejected = answers.sum((1, 2)).chunk(2)
        return chosen - rejected

    @torch.no_grad()
    def all_margins(module: nn.Module, both: Tensor) -> Tensor:
        return torch.cat([margins(module, each) for each in both.split(64, dim=1)])

    def dpo(of_model: Tensor, of_reference: Tensor) -> Tensor:
        return -F.logsigmoid(alignment.BETA * (of_model - of_reference)).mean()

    def loss(module: nn.Module, step: int, host: int) -> Tensor:
        return dpo(margins(module, pairs[:, batches[step, host]]), reference[batches[step, host]])

    held_out = torch.stack(alignment.pairs("validation"))
    reference = all_margins(model, pairs)
    held_out_reference = all_margins(model, held_out)
    return Problem(model, loss, lambda module: float(dpo(all_margins(module, held_out), held_out_reference)))
