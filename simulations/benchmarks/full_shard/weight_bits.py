"""How many bits does the exact change of the weights need in a step, by learning rate and dtype?

    python -m simulations.benchmarks.full_shard.weight_bits [--seed 1]

SmolLM2-135M-Instruct is fine-tuned by AdamW for 24 steps, and the last update is scaled to each rate. Its weights are scaled to a
large model's median size. They are also moved to a random place between two values of bfloat16, as after a long training: at its
start, far fewer change. Every 37th block of the code is encoded. It needs the extra hf, and downloads the model.
"""

import argparse
from collections.abc import Iterable
from pydoc_data.topics import topics
from typing import Any

import torch
from torch import Tensor

from disttrain.compression.exact import code
from disttrain.compression.exact.layout import BLOCK
from disttrain.compression.exact.sizes import BITS, RATES
from simulations.shared.tables import markdown

MODEL = "HuggingFaceTB/SmolLM2-135M-Instruct"
STEPS, ROWS, LENGTH = 24, 2, 96
MEDIAN_SIZE = 0.012
EVERY = 37


def model_and_tokens() -> tuple[Any, Tensor]:
    """Returns the model in float32, and the tokens of Python's manual."""
    import transformers

    tokenizer = transformers.AutoTokenizer.from_pretrained(MODEL)
    tokens = tokenizer(" ".join(topics.values()), return_tensors="pt", verbose=False).input_ids[0]
    return transformers.AutoModelForCausalLM.from_pretrained(MODEL, dtype=torch.float32), tokens


def sample(tensors: Iterable[Tensor]) -> Tensor:
    flat = torch.cat([each.detach().flatten() for each in tensors])
    return flat.unfold(0, BLOCK, EVERY * BLOCK).flatten()


def weights_and_update() -> tuple[Tensor, Tensor]:
    """Returns a sample of the weights, and of AdamW's last step at a rate of 1."""
    model, tokens = model_and_tokens()
    optimizer = torch.optim.AdamW(model.parameters(), lr=2e-5, weight_decay=0, fused=True)
    for starts in torch.randint(len(tokens) - LENGTH, (STEPS, ROWS)):
        batch = torch.stack([tokens[start : start + LENGTH] for start in starts])
        model(batch, labels=batch).loss.backward()
        optimizer.step()
        optimizer.zero_grad()
    [group] = optimizer.param_groups
    first, second = (
        sample(optimizer.state[each][name] for each in model.parameters()) / (1 - beta**STEPS)
        for name, beta in zip(("exp_avg", "exp_avg_sq"), group["betas"], strict=True)
    )
    return sample(model.parameters()), first / (second.sqrt() + group["eps"])


def as_in_a_large_model(weights: Tensor) -> Tensor:
    rounded = (weights * MEDIAN_SIZE / weights.abs().median()).bfloat16().float()
    unit = 2.0 ** (rounded.abs().clamp(min=1e-30).log2().floor() - 7)
    return rounded + (torch.rand_like(rounded) - 0.5) * unit


def bits_of(weights: Tensor, update: Tensor, rate: float, dtype: torch.dtype) -> float:
    return 32 * int(code.measure(weights.to(dtype), (weights - rate * update).to(dtype)).size) / len(weights)


def table(weights: Tensor, update: Tensor) -> str:
    rows = []
    for dtype in BITS:
        rows.append([str(dtype).removeprefix("torch."), *(f"{bits_of(weights, update, rate, dtype):.2f}" for rate in RATES)])
    return markdown(["learning rate", *(f"{rate:g}" for rate in RATES)], rows)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--seed", type=int, default=1)
    torch.manual_seed(parser.parse_args().seed)
    weights, update = weights_and_update()
    print(table(as_in_a_large_model(weights), update))


if __name__ == "__main__":
    main()
