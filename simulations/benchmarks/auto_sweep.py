"""Does strategy.name=auto choose well? Compares its choice with the best of a sweep, for four thin links.

    python -m simulations.benchmarks.auto_sweep [--widths 32] [--steps 500] [--seeds 2]

What counts is the time until two workers have the loss that ddp ends with. It is a product:

- Steps. Simulated workers train with each setting, for as many steps as ddp. If their loss is higher, they need more steps. How
  many follows from what ddp itself gains in a longer run.
- Seconds per step, as `disttrain plan` predicts them if a worker computes for 50 ms. `check_plan.py` compares such predictions
  with emulated runs. The time for compression is left out, because it depends on the machine.

Prints a table. results/auto_sweep.json keeps the losses, so that no training is repeated.
"""

import argparse
import json
import math
import statistics

from disttrain.config import RunConfig, load_config
from disttrain.planning.choice import Situation, Worker, forecast, forecast_of_auto
from disttrain.planning.prediction import Link
from disttrain.planning.trial import Trial
from disttrain.process.start import start_cpu
from disttrain.strategies import DDPCastConfig, DDPConfig, StrategyConfig, ThinLinkConfig
from disttrain.worlds.world import CPU
from simulations.shared.emulated_runs import verdict
from simulations.shared.places import CONFIGS, RESULTS
from simulations.shared.side_by_side import validation_losses

RESULT_FILE = RESULTS / "auto_sweep.json"
BUDGETS = (32, 0.13, 0.06, 0.03)
"""Bits for each parameter and step. From about 200 on, auto averages gradients."""
WORKERS = 2
COMPUTE_SECONDS = 0.05
SWEEP = (
    DDPConfig(),
    DDPCastConfig(),
    ThinLinkConfig(),
    *(ThinLinkConfig(period=each, fragments=8) for each in (8, 16, 24, 32, 48)),
)
LONGER = 1.5
"""The length of the run that shows what further steps gain, as a multiple of the others'."""
MOST_BEHIND = 0.1


def main() -> None:
    """Trains and prints."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--widths", type=int, nargs="+", default=[32])
    parser.add_argument("--steps", type=int, default=500)
    parser.add_argument("--seeds", type=int, default=2)
    options = parser.parse_args()
    start_cpu(threads=1, local_world_size=1)
    print(f"{'parameters':>10} {'budget':>8}  {'auto':<40} {'best':<40} {'auto needs':>10}")
    behind = [each for width in options.widths for each in compare(width, options.steps, options.seeds)]
    verdict(
        max(behind) <= MOST_BEHIND, f"auto needs at most {max(behind):.0%} more time than the best (at most {MOST_BEHIND:.0%})"
    )


def compare(width: int, steps: int, seeds: int) -> list[float]:
    """Prints what auto chooses for each budget, and what is best. Returns how much longer auto needs, as a share."""
    layout = Trial(model_of(width, steps), WORKERS, CPU).attached.strategy.layout
    links = [Link(budget * layout.numel / COMPUTE_SECONDS) for budget in BUDGETS]
    situations = [Situation(layout, (Worker(COMPUTE_SECONDS, link),) * WORKERS, "muon", steps) for link in links]
    chosen = [forecast_of_auto(each) for each in situations]
    swept = [[forecast(each, situation) for each in SWEEP] for situation in situations]
    factors = steps_needed(width, steps, seeds, {str(each): each.strategy for each in sum(swept, chosen) if each.strategy})
    behind = []
    for budget, choice, among in zip(BUDGETS, chosen, swept, strict=True):
        seconds = {str(each): each.step_seconds * factors[str(each)] for each in (choice, *among)}
        best = min(seconds, key=seconds.__getitem__)
        behind.append(seconds[str(choice)] / seconds[best] - 1)
        print(f"{layout.numel:>10,} {budget:>8}  {choice!s:<40} {best:<40} {behind[-1]:>+10.1%}", flush=True)
    return behind


def steps_needed(width: int, steps: int, seeds: int, strategies: dict[str, StrategyConfig]) -> dict[str, float]:
    """Returns how many times as many steps as ddp each strategy needs for the same loss."""
    ddp: dict[str, StrategyConfig] = {"ddp": DDPConfig()}
    losses = mean_losses(width, steps, seeds, strategies | ddp)
    gained = (losses["ddp"] - mean_losses(width, round(LONGER * steps), seeds, ddp)["ddp"]) / math.log2(LONGER)
    print(f"{'':>19}  nats behind ddp, which gains {gained:.3f} by twice as many steps: ", end="")
    print(", ".join(f"{name} {loss - losses['ddp']:+.3f}" for name, loss in losses.items() if name != "ddp"))
    return {name: 2 ** ((loss - losses["ddp"]) / gained) for name, loss in losses.items()}


def mean_losses(width: int, steps: int, seeds: int, strategies: dict[str, StrategyConfig]) -> dict[str, float]:
    """Returns the validation losses by the strategies' names; ddp_cast's is that of ddp."""
    by_seed = [losses_of(model_of(width, steps, seed), f"{width} {steps} {seed}", strategies) for seed in range(seeds)]
    return {name: statistics.mean(each[name.replace("ddp_cast", "ddp")] for each in by_seed) for name in strategies}


def losses_of(config: RunConfig, title: str, strategies: dict[str, StrategyConfig]) -> dict[str, float]:
    known = json.loads(RESULT_FILE.read_text()) if RESULT_FILE.exists() else {}
    own = known.setdefault(title, {})
    if new := [name for name in strategies if name not in own and name != "ddp_cast"]:
        own |= zip(new, validation_losses(config, [strategies[name] for name in new], WORKERS), strict=True)
        RESULT_FILE.write_text(json.dumps(known, indent=1) + "\n")
    return own


def model_of(width: int, steps: int, seed: int = 0) -> RunConfig:
    settings = [f"model.width={width}", "model.layers=2", "model.heads=2", "data.sequence_length=64"]
    return load_config(CONFIGS / "quickstart.yaml", [*settings, f"training.steps={steps}", f"training.seed={seed}"]).config


if __name__ == "__main__":
    main()
