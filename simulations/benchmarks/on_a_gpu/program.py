"""Trains a Llama in some layouts, one after the other, and times its steady steps. It knows nothing of disttrain.

All layouts compute in bfloat16, and step float32 by a fused AdamW. DDP has its bf16 hook, and "silent" is DDP without messages.
"""

import argparse
import gc
import json
import os
import statistics
import time
from collections.abc import Callable
from itertools import pairwise
from pathlib import Path
from typing import Any

import psutil
import torch
import torch.distributed as dist
from torch import Tensor
from torch.distributed.algorithms.ddp_comm_hooks.debugging_hooks import noop_hook
from torch.distributed.algorithms.ddp_comm_hooks.default_hooks import bf16_compress_hook
from torch.distributed.fsdp import MixedPrecisionPolicy, fully_shard
from torch.nn.parallel import DistributedDataParallel
from transformers import LlamaConfig, LlamaForCausalLM

Step = Callable[[Tensor], Tensor]
FIRST_STEPS = 2
"""These are not timed: they compile, connect, and send the weights whole."""


def llama(shape: list[int], device: torch.device) -> Any:
    sizes = "hidden_size num_hidden_layers num_attention_heads num_key_value_heads intermediate_size vocab_size".split()  # noqa: SIM905
    torch.manual_seed(0)
    with device:
        return LlamaForCausalLM(LlamaConfig(**dict(zip(sizes, shape, strict=True)), tie_word_embeddings=True, use_cache=False))


def under_torch(model: Any, layout: str, lr: float) -> Step:
    if layout == "full":
        for part in (*model.model.layers, model):
            fully_shard(part, mp_policy=MixedPrecisionPolicy(torch.bfloat16))
    else:
        model = DistributedDataParallel(model, gradient_as_bucket_view=True)
        model.register_comm_hook(None, noop_hook if layout == "silent" else bf16_compress_hook)
    optimizer = torch.optim.AdamW(model.parameters(), lr, fused=True)

    def step(tokens: Tensor) -> Tensor:
        with torch.autocast(tokens.device.type, torch.bfloat16, enabled=layout != "full"):
            loss = model(tokens, labels=tokens).loss
        loss.backward()
        torch.nn.utils.clip_grad_norm_(model.parameters(), 1.0)
        optimizer.step()
        optimizer.zero_grad()
        return loss

    return step


def under_zero(model: Any, lr: float, rows: int) -> Step:
    import deepspeed

    config = {
        "train_micro_batch_size_per_gpu": rows,
        "gradient_clipping": 1.0,
        "bf16": {"enabled": True},
        "zero_optimization": {"stage": 3},
    }
    engine, *_ = deepspeed.initialize(model=model, optimizer=torch.optim.AdamW(model.parameters(), lr, fused=True), config=config)

    def step(tokens: Tensor) -> Tensor:
        loss = engine(tokens, labels=tokens).loss
        engine.backward(loss)
        engine.step()
        return loss

    return step


def tokens_of(step: int, options: argparse.Namespace) -> Tensor:
    """Each token is its predecessor plus one, two or three."""
    generator = torch.Generator().manual_seed(step * dist.get_world_size() + dist.get_rank())
    vocabulary = options.shape[-1]
    first = torch.randint(vocabulary, (options.rows, 1), generator=generator)
    return (first + torch.randint(1, 4, (options.rows, options.length), generator=generator).cumsum(1)) % vocabulary


def sent_bytes() -> int:
    return sum(each.bytes_sent for name, each in psutil.net_io_counters(pernic=True).items() if name != "lo")


def measure(layout: str, options: argparse.Namespace, device: torch.device) -> dict[str, float]:
    gc.collect()
    torch.cuda.empty_cache()
    left_over = torch.cuda.memory_allocated()
    model = llama(options.shape, device)
    parameters = model.num_parameters()
    step = under_zero(model, options.lr, options.rows) if layout == "zero3" else under_torch(model, layout, options.lr)
    marks = []
    for number in range(FIRST_STEPS + options.steps):
        if number == FIRST_STEPS and device.type == "cuda":
            torch.cuda.reset_peak_memory_stats()
        loss = step(tokens_of(number, options).to(device)).item()  # which waits for the whole step
        marks.append((time.perf_counter(), sent_bytes()))
    times, sent = zip(*marks[FIRST_STEPS - 1 :], strict=True)
    return {
        "seconds": statistics.median(after - before for before, after in pairwise(times)),
        "bits": 8 * (sent[-1] - sent[0]) / options.steps / parameters,
        "gigabytes": (torch.cuda.max_memory_allocated() - left_over) / 1e9,
        "loss": loss,
    }


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--shape", type=json.loads, required=True, help="width, layers, heads, key heads, hidden, vocabulary")
    parser.add_argument("--layouts", nargs="+", choices=["full", "zero3", "ddp", "silent"], default=["full"])
    parser.add_argument("--rows", type=int, default=4)
    parser.add_argument("--length", type=int, default=2048)
    parser.add_argument("--lr", type=float, default=2e-5)
    parser.add_argument("--steps", type=int, default=7)
    parser.add_argument("--out", type=Path)
    options = parser.parse_args()
    device = torch.device("cuda", int(os.environ["LOCAL_RANK"])) if torch.cuda.is_available() else torch.device("cpu")
    if device.type == "cuda":
        torch.cuda.set_device(device)
    dist.init_process_group("nccl" if device.type == "cuda" else "gloo")
    results = {}
    for layout in options.layouts:
        results[layout] = measure(layout, options, device)
        print(layout, results[layout], flush=True)
        if options.out and dist.get_rank() == 0:
            options.out.write_text(json.dumps(results))
    dist.barrier()
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
