"""Compares the memory that `disttrain plan` foretells without weights with what a worker's steps take on this CPU.

    python -m simulations.checks.check_memory [NAME ...]

The measurement is the growth of the process's resident memory, from before the model is built to the peak of a step. A strategy's
share is not in it: `simulations.benchmarks.memory` measures that. Linux with glibc only.
"""

import ctypes
import gc
import json
import sys
from pathlib import Path
from tempfile import TemporaryDirectory

import torch

from disttrain.cli.planning.memory import estimate_from_outline, outline_of
from disttrain.cli.planning.trial import Trial
from disttrain.config import RunConfig, load_config
from disttrain.worlds.world import CPU
from simulations.shared.resident_memory import CLEAR, resident

MMAP_THRESHOLD = -3
"""The number of glibc's option."""
LLAMA = {"hidden_size": 256, "intermediate_size": 704, "num_hidden_layers": 6, "num_attention_heads": 4, "vocab_size": 4096}
LORA = "model.lora.rank=16"
CASES = {
    "all_weights": [],
    "all_weights_bf16": ["training.precision=bf16"],
    "lora": [LORA],
    "lora_checkpointing": [LORA, "model.gradient_checkpointing=true"],
    "lora_bf16_base": [LORA, "model.lora.base_dtype=bfloat16"],
    "lora_bf16": [LORA, "model.lora.base_dtype=bfloat16", "training.precision=bf16"],
    "qlora": [LORA, "model.lora.base_bits=4", "model.gradient_checkpointing=true"],
    "plm": ["model={name: plm, width: 256, layers: 6, heads: 4}", "optimizer.name=muon"],
    "gpt": ["model={name: gpt, width: 256, layers: 6, heads: 4}"],
}


def main() -> None:
    """Print a row for each case."""
    print(f"{'case':20s}{'planned MB':>12s}{'measured MB':>13s}{'ratio':>7s}")
    for name, (planned, measured) in compare(sys.argv[1:] or list(CASES)).items():
        print(f"{name:20s}{planned / 1e6:12.1f}{measured / 1e6:13.1f}{planned / measured:7.2f}")


def compare(names: list[str]) -> dict[str, tuple[int, int]]:
    """Return the planned and the measured bytes of each case."""
    import transformers

    ctypes.CDLL(None).mallopt(MMAP_THRESHOLD, 16384)  # freed tensors go back to the system at once
    torch.set_num_threads(1)
    found = {}
    with TemporaryDirectory() as folder:
        transformers.LlamaForCausalLM(transformers.LlamaConfig(**LLAMA)).bfloat16().save_pretrained(folder)
        data = {"name": "python_source", "max_bytes": "2MB", "validation_ratio": 0.2, "tokenizer": "bytes"}
        file = Path(folder) / "run.yaml"
        file.write_text(json.dumps({"model": {"name": "huggingface", "path": folder}, "data": data}))
        for name in names:
            small, config = (
                load_config(file, [*CASES[name], f"data.sequence_length={length}", f"training.batch_size={rows}"]).config
                for rows, length in ((1, 8), (3, 256))
            )
            task = config.build_corpus().task
            module = outline_of(config, lambda task=task: task, CPU)
            planned = estimate_from_outline(config, module, lambda task=task: task, 1, CPU).total
            peak_bytes(small)  # loads libraries
            found[name] = planned, peak_bytes(config)
    return found


def peak_bytes(config: RunConfig) -> int:
    """Return by how much the memory has grown at the peak of a second step."""
    gc.collect()
    before = resident("VmRSS")
    trial = Trial(config, 1, CPU)
    for parameter in trial.attached.module.parameters():
        if not parameter.requires_grad:  # the file stays mapped as long as one of its tensors lives
            parameter.data = parameter.data.clone()
    batch, trial.batch = trial.batch, tuple(each[:1, :8] for each in trial.batch)
    trial.step()  # makes the optimizer's state
    trial.batch = batch
    gc.collect()
    CLEAR.write_text("5")
    trial.step()
    return resident("VmHWM") - before


if __name__ == "__main__":
    main()
