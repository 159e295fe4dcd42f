"""The rules of dealing, for real workers and for simulated ones: which shares a config means, and what a step's deal is."""

from collections.abc import Iterable, Sequence
from dataclasses import replace

import torch
from torch import Tensor, nn
from torch.nn.modules.batchnorm import _BatchNorm

from disttrain.config import RunConfig
from disttrain.data.shares import Deal, Shares, check_changes, gradient_weights
from disttrain.driver.step_counts import Plan, Setting
from disttrain.errors import users_mistakes
from disttrain.strategies.base import Strategy
from disttrain.worlds import World


def why_equal(config: RunConfig, module: nn.Module) -> str:
    """Returns why shares cannot differ in this run; empty if they can."""
    if config.partition.name != "none":
        return f"partition.name={config.partition.name} gives each worker samples of its own"
    if getattr(config.strategy, "inner", None) == "fsdp":
        return "strategy.inner=fsdp needs all workers of a group in every pass"
    if any(isinstance(layer, nn.SyncBatchNorm) for layer in module.modules()):
        return "SyncBatchNorm needs all workers in every pass"
    return ""


def least_in_a_pass(config: RunConfig, module: nn.Module, num_workers: int) -> int:
    """Returns 2 for a model with BatchNorm, which may need that many samples, unless equal shares have fewer."""
    has_norm = any(isinstance(layer, _BatchNorm) for layer in module.modules())
    return min(1 + has_norm, config.training.batch_size // num_workers // config.training.gradient_accumulation)


def given_shares(config: RunConfig, module: nn.Module, world: World, unit: int = 1, obstacle: str = "") -> Shares:
    """Returns what ``training.shares`` names, in multiples of ``unit``. Raises a UserError if it does not fit the run."""
    setting, slot = config.training.shares, config.training.batch_size // world.size
    shares = Shares.from_setting(setting, slot, unit, unit * least_in_a_pass(config, module, world.size))
    with users_mistakes("training.shares: "):
        if not isinstance(setting, str) and not world.elastic:
            rows: list[Sequence[object]] = [samples for _, samples in shares.changes if samples] if shares.changes else [setting]
            for row in rows:
                if (named := sum(map(bool, row))) != world.size or len(row) != world.size:
                    raise ValueError(f"names {named} workers, and the run has {world.size}: give one number for each")
        if shares.changes and (reason := obstacle or why_equal(config, module)):
            raise ValueError(f"must be auto or equal, because {reason}")
        check_changes(shares.changes, slot, unit)
    return shares


def given_pace(config: RunConfig) -> Setting:
    pace = config.training.pace
    if isinstance(pace, str):
        return pace
    return {each[0]: each[1] for each in pace if isinstance(each, tuple)} or [each for each in pace if isinstance(each, int)]


def deal_of(step: int, shares: Shares, plan: Plan, strategy: Strategy, workers: Iterable[int]) -> Deal:
    """Returns the deal of the step that ``strategy`` makes next, with the workers that pass it."""
    deal = shares.at(step)
    if not plan.is_uneven(step):
        return deal
    return replace(deal, idle=frozenset(each for each in {*workers, *deal.samples} if not plan.trains(each, step, strategy)))


def weigh_gradients(strategy: Strategy, sizes: Sequence[float] | None) -> None:
    """Lets the next step's gradients count by all workers' ``sizes``; None: equally."""
    weights: Tensor | None = None
    if sizes is not None:
        together = strategy.group_size if strategy.gradient_lanes else strategy.world.size
        weights = torch.tensor(gradient_weights(sizes, together), dtype=torch.float64, device="cpu")[strategy.world.positions]
    strategy.gradient_weights = weights


def share_facts(shares: Shares, step: int, workers: Sequence[int]) -> dict[str, dict[int, int]]:
    """Returns the summary's entry on these workers' samples in ``step``; none without workers."""
    return {"shares": {worker: shares.at(step).of(worker) for worker in workers}} if workers else {}
