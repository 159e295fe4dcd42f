"""Is `disttrain plan` right for hosts of GPUs? Divides its time of a step by the one that the benchmark ``gpu_step`` models.

    python -m simulations.checks.check_gpu_plan [--models llama-1b llama-8b] [--hosts 2 8] [--rows econtrol torch …]

Both times are modelled, from the same costs. But the benchmark traces the real step, and ``plan`` has a few formulas. ``plan``
reads the model from a config of transformers, as it does for a user. It fails if a Llama's step with 2 bits is off by more
than a fifth. The formulas were made without the MoE and LoRA, which show how far they carry. A row of the MoE takes minutes.
"""

import argparse
import json
import tempfile
from collections.abc import Mapping
from itertools import product
from pathlib import Path
from typing import Any

import torch

from disttrain.cli.planning.choice import Forecast, ForecastInputs, Worker, forecast
from disttrain.cli.planning.command import load_config_or_model, outlined, situation_of
from disttrain.cli.planning.sharding import HYBRID, forecasts_of_fsdp
from disttrain.core.parameters import Layout, lay_out
from disttrain.strategies import DDPConfig, strategies
from disttrain.strategies.auto.timeline import Link
from simulations.benchmarks.gpu_step import TORCH, Case, Shapes, measure
from simulations.benchmarks.gpu_step.client import LINKS
from simulations.benchmarks.gpu_step.tables import name_of
from simulations.shared.emulated_runs import verdict

SHARDED = {"llama-1b": False, "llama-8b": True, "moe": True, "lora": False}
ROWS: Mapping[str, tuple[str, Mapping[str, Any]]] = {
    "econtrol": ("econtrol", {}),
    "quantized": ("quantized", {}),
    "two_bits": ("quantized", {"bits": 2}),
    "delay": ("econtrol", {"delay": 1}),
    "ddp_cast": ("ddp_cast", {}),
    "torch": (TORCH, {}),
}
"""Torch has bf16: it is DDP with its hook, or hybrid FSDP."""
WORST, HEAD_WIDTH = 0.2, 64


def description_of(shapes: Shapes) -> dict[str, Any]:
    """Returns the ``config.json`` of a Llama or an OLMoE with these shapes."""
    experts = {"num_experts": shapes.experts, "num_experts_per_tok": shapes.active_experts} if shapes.experts else {}
    return experts | {
        "model_type": "olmoe" if shapes.experts else "llama",
        "vocab_size": shapes.vocabulary,
        "hidden_size": shapes.width,
        "intermediate_size": shapes.inner_width,
        "num_hidden_layers": shapes.blocks,
        "num_attention_heads": shapes.width // HEAD_WIDTH,
        "num_key_value_heads": shapes.key_width // HEAD_WIDTH,
        "tie_word_embeddings": shapes.is_tied,
    }


def with_experts_apart(layout: Layout, shapes: Shapes) -> Layout:
    """transformers stacks the matrices of a block's experts. The benchmark has a tensor for each, which is the harder case."""
    named = []
    for param in layout.params:
        if len(param.shape) < 3:
            named.append((param.name, torch.empty(param.shape, device="meta")))
            continue
        matrix = torch.empty(shapes.width * shapes.inner_width // param.shape[-1], param.shape[-1], device="meta")
        named += [(f"{param.name}.{number}", matrix) for number in range(param.numel // matrix.numel())]
    return lay_out(named)


def planned_steps(case: Case) -> dict[int, float]:
    """Returns the seconds of a step in ``plan``'s table, by the link's Gbit/s."""
    shapes = case.shapes
    settings = [f"training.gradient_accumulation={case.micro_batches}"]
    settings += ["training.sharding=fsdp"] * case.sharded + [f"model.lora.rank={shapes.lora_rank}"] * bool(shapes.lora_rank)
    with tempfile.TemporaryDirectory() as folder:
        Path(folder, "config.json").write_text(json.dumps(description_of(shapes)))
        config = load_config_or_model(folder, settings, f"{shapes.step_seconds}s").config
        model = outlined(config, case.hosts * config.workers_of(case.gpus), shapes.step_seconds)
    model = model._replace(layout=with_experts_apart(model.layout, shapes))
    hosts = {link: (Worker(shapes.step_seconds, Link(link * 1e9, measured=False)),) * case.hosts for link in LINKS}
    return {link: _forecast(case, situation_of(config, model, hosts[link], case.gpus)).step_seconds for link in LINKS}


def _forecast(case: Case, situation: ForecastInputs) -> Forecast:
    if case.strategy != TORCH:
        return forecast(strategies[case.strategy].model_validate(case.settings), situation)
    if case.sharded:
        return next(each for each in forecasts_of_fsdp(situation, frozen_bytes=0) if each.name == HYBRID)
    return forecast(DDPConfig(), situation._replace(entry_bytes=2))


def ratios_of(case: Case) -> list[float]:
    """Returns ``plan``'s step divided by the benchmark's, for each link."""
    times = measure(case).times
    return [seconds / times[link].step_seconds for link, seconds in planned_steps(case).items()]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--models", nargs="+", default=list(SHARDED), choices=list(SHARDED))
    parser.add_argument("--hosts", type=int, nargs="+", default=[2, 8])
    parser.add_argument("--rows", nargs="+", default=list(ROWS), choices=list(ROWS))
    options = parser.parse_args()
    print(f"| model | GPUs | row | {' | '.join(f'{link} Gbit/s' for link in LINKS)} |\n|{' --- |' * (3 + len(LINKS))}")
    errors = []
    for model, hosts, row in product(options.models, options.hosts, options.rows):
        strategy, settings = ROWS[row]
        case = Case(model, hosts, sharded=SHARDED[model], strategy=strategy, settings=settings)
        ratios = ratios_of(case)
        print(f"| {name_of(case)} | {hosts} × {case.gpus} | {row} | {' | '.join(f'{each:.2f}' for each in ratios)} |", flush=True)
        if row in ("econtrol", "two_bits") and model.startswith("llama"):
            errors += [abs(each - 1) for each in ratios]
    if errors:
        verdict(max(errors) <= WORST, f"error with 2 bits: worst {max(errors):.1%} (at most {WORST:.0%})")


if __name__ == "__main__":
    main()
