"""The check of a Trainer of transformers: a site that saves a checkpoint, and a new run that resumes from it."""

from pathlib import Path
from typing import Any

import torch
from accelerate.state import AcceleratorState
from torch import Tensor, nn
from transformers import Trainer, TrainerCallback, TrainingArguments

from disttrain.cli.selftest import problem
from disttrain.cli.selftest.problem import Mismatch
from disttrain.integrations.attach import attach
from disttrain.worlds.world import CPU

STEPS, SAVED_STEP = 24, 12
MOST_ADDED_BYTES = 1.0
"""The GPU's memory that a checkpoint may add for each trained parameter."""


class TinyModel(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.network = problem.network(CPU)

    def forward(self, inputs: Tensor) -> dict[str, Tensor]:
        return {"loss": problem.loss_of(self.network, inputs)}


class MemoryWatch(TrainerCallback):  # type: ignore[misc]
    """Measures how much GPU memory the first checkpoint adds at its peak."""

    added_bytes = _before = 0

    def on_step_end(self, args: Any, state: Any, control: Any, **_: Any) -> None:
        if state.global_step == SAVED_STEP and args.device.type == "cuda":
            torch.cuda.reset_peak_memory_stats()
            self._before = torch.cuda.memory_allocated()

    def on_save(self, args: Any, state: Any, control: Any, **_: Any) -> None:
        if state.global_step == SAVED_STEP and args.device.type == "cuda":
            self.added_bytes = torch.cuda.max_memory_allocated() - self._before


def _train(device: torch.device, folder: str, checkpoint: str | None = None) -> tuple[nn.Module, int]:
    AcceleratorState._reset_state(reset_partial_state=True)  # or Accelerate keeps the device of the last Trainer
    arguments = TrainingArguments(
        output_dir=folder,
        max_steps=STEPS,
        save_steps=SAVED_STEP,
        per_device_train_batch_size=32,
        learning_rate=3e-3,
        use_cpu=device == CPU,
        report_to="none",
        disable_tqdm=True,
        dataloader_pin_memory=False,
    )
    arguments._n_gpu = min(1, arguments.n_gpu)  # with more, the batch would differ from that on the CPU
    rows = [{"inputs": each} for each in problem.samples(0, 32 * STEPS)]
    model, watch = TinyModel(), MemoryWatch()
    trainer = Trainer(model, arguments, train_dataset=rows, callbacks=[watch])
    with problem.line_of_a_run(Path(f"hub-of-{folder}")) as line:
        attach(trainer, strategy="thin_link", period=4, fragments=2, delay=0, join=line)
        trainer.train(resume_from_checkpoint=checkpoint)
    return model.network, watch.added_bytes


def check_trainer(device: torch.device) -> str:
    model, added_bytes = _train(device, "whole")
    resumed, _ = _train(device, "resumed", f"whole/checkpoint-{SAVED_STEP}")
    weights = problem.weights_of(model)
    if not (apart := problem.distance(problem.weights_of(resumed), weights)) <= 1e-3:
        raise Mismatch(f"a resumed run ends {apart:.1e} away from the whole one")
    if (added := added_bytes / len(weights)) > MOST_ADDED_BYTES:
        raise Mismatch(f"a checkpoint adds {added:.1f} bytes of the GPU's memory for each parameter")
    losses = problem.same_loss(problem.held_out_loss(model), problem.held_out_loss(_train(CPU, "cpu")[0]))
    return f"resumed; a checkpoint adds {added:.1f} bytes for each parameter: {losses}"
