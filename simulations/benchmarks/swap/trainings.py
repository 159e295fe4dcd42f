"""One training by AdamW, with or without COSMOS inside it, in a single process.

Two hosts send their gradients as a full shard under `quantized` does, also where the matrices are cut into more hosts' blocks.
"""

import math
import time
from pydoc_data.topics import topics
from typing import NamedTuple

import torch
import torch.nn.functional as F
from torch import Tensor, nn
from torch.optim import Optimizer

from disttrain.compression.base import ceil_div
from disttrain.core.random import seed_model
from disttrain.optim.cosmos import COSMOSConfig
from disttrain.optim.inside_adamw import MatrixUpdates
from disttrain.optim.matrix_pieces import SteppedMatrix, pieces_of
from simulations.benchmarks.full_shard import trainings as in_a_full_shard
from simulations.benchmarks.second_machine.tasks import Case
from simulations.shared import small_pythia
from simulations.shared.learning_rates import TUNING_SEED

SMOLLM = "HuggingFaceTB/SmolLM2-135M-Instruct"
PROSE_TOKENS = 4096
NORMS_IN_A_RUN = 10


class Training(NamedTuple):
    case: Case
    steps: int
    lr: float
    seed: int = TUNING_SEED
    blocks: int = 0
    """The number of hosts whose rows COSMOS takes as matrices; 0 for AdamW alone."""
    lr_ratio: float = 0.0

    @property
    def name(self) -> str:
        task = "dpo" if self.case == in_a_full_shard.DPO else self.case.task
        method = f"cosmos blocks={self.blocks} lr_ratio={self.lr_ratio:g}" if self.blocks else "adamw"
        return f"{task} {method} steps={self.steps} lr={self.lr:g} seed={self.seed}"


class Outcome(NamedTuple):
    loss: float
    prose_loss: float | None
    """A pretrained model's loss on Python's manual, which is text of another kind than it has been fine-tuned on."""
    parameters: int
    norms: list[float]
    """The matrices' root mean square after each tenth of the steps."""
    seconds: int


def train(training: Training) -> Outcome:
    start = time.process_time()
    plain = in_a_full_shard.Training(training.case, in_a_full_shard.HOSTS, training.steps, training.lr, training.seed)
    config = plain.config()
    seed_model(training.seed)
    problem = in_a_full_shard.problem_of(plain, config)
    optimizer = config.optimizer.build(problem.model)
    [matrices] = [group["params"] for group in optimizer.param_groups if group["role"] == "matrix"]
    if training.blocks:
        swap(optimizer, matrices, training)
    norms = []
    steps = in_a_full_shard.steps_of(plain, config, problem, optimizer)
    for step in steps:
        if NORMS_IN_A_RUN * (step + 1) % training.steps < NORMS_IN_A_RUN:
            norms.append(round(float(nn.utils.parameters_to_vector(matrices).detach().square().mean().sqrt()), 5))
    loss = problem.held_out_loss(problem.model) if len(norms) == NORMS_IN_A_RUN else math.inf
    parameters = sum(each.numel() for each in problem.model.parameters())
    return Outcome(
        round(loss, 6), prose_loss(problem.model, training.case), parameters, norms, round(time.process_time() - start)
    )


def swap(optimizer: Optimizer, weights: list[Tensor], training: Training) -> None:
    """Cuts each matrix where FSDP2 would, with one process on each host."""
    matrices = []
    for weight in weights:
        size = ceil_div(len(weight), training.blocks) * weight.shape[1]
        [whole] = pieces_of("", weight)
        ranges = ((first, min(first + size, weight.numel())) for first in range(0, weight.numel(), size))
        matrices += [SteppedMatrix(weight.shape[1], whole.within(*each)) for each in ranges]
    updates = MatrixUpdates(COSMOSConfig(lr_ratio=training.lr_ratio, ns_dtype="float32"), [matrices], None)
    optimizer.register_step_pre_hook(lambda *_: updates.before_step(optimizer))
    optimizer.register_step_post_hook(lambda *_: updates.after_step(optimizer))


@torch.no_grad()
def prose_loss(model: nn.Module, case: Case) -> float | None:
    text = " ".join(" ".join(topics.values()).split())
    if case.task == "smollm_all":
        from transformers import AutoTokenizer

        tokens, length = AutoTokenizer.from_pretrained(SMOLLM)(text[: 8 * PROSE_TOKENS])["input_ids"], 128
    elif case.task == "all":
        tokens, length = small_pythia.encode(text[: 8 * PROSE_TOKENS]).tolist(), small_pythia.LENGTH
    else:
        return None
    losses = []
    for rows in torch.tensor(tokens[:PROSE_TOKENS]).view(-1, length).split(8):
        output = model.eval()(rows)
        losses.append(F.cross_entropy(getattr(output, "logits", output)[:, :-1].flatten(0, 1), rows[:, 1:].flatten()))
    return round(float(torch.stack(losses).mean()), 6)
