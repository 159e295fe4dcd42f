"""The search for a learning rate, on a grid of factors of 2."""

import math
from collections.abc import Callable, Mapping
from typing import Any

from disttrain.config import RunConfig
from disttrain.optim import OptimizerConfig, optimizers

FIRST_FACTORS = (1.0, 2.0, 0.5)
MOST_FACTOR = 32.0
"""The search goes no further from the config's rate, up or down."""


def beyond_edge(losses: Mapping[float, float]) -> float | None:
    """Returns the next rate to try, a factor of 2 beyond the best one; None if that has a neighbour on both sides.

    ``losses`` are by rate, and infinite where training has diverged. If all are, the search goes down.
    """
    best = min(losses, key=lambda rate: (losses[rate], rate))
    if best == min(losses):
        return best / 2
    return 2 * best if best == max(losses) else None


def factors_to_try(loss_at: Callable[[float], float | None]) -> list[float]:
    """Returns the factors that the search needs, as far as that is known. ``loss_at`` returns None for an unknown loss."""
    factors = list(FIRST_FACTORS)
    while True:
        losses = {factor: loss for factor in factors if (loss := loss_at(factor)) is not None}
        following = beyond_edge(losses) if len(losses) == len(factors) else None
        if following is None or abs(math.log2(following)) > math.log2(MOST_FACTOR):
            return factors
        factors.append(following)


def rates_of(optimizer: OptimizerConfig) -> dict[str, float]:
    """Returns an optimizer's learning rates by key. Muon, SOAP and COSMOS have a second one, for what they leave to AdamW."""
    return {key: value for key, value in optimizer if key.split("_")[-1] == "lr" and isinstance(value, float)}


def rate_of(config: RunConfig) -> float:
    return (config.optimizer if config.federated is None else config.federated.optimizer or config.federated).lr


def with_rate_factor(config: RunConfig, factor: float) -> RunConfig:
    """Returns the config with all of its learning rates multiplied by ``factor``."""
    if (section := config.federated) is None:
        return config.model_copy(update={"optimizer": _scaled(config.optimizer, factor)})
    changes = {"lr": section.lr * factor} if section.optimizer is None else {"optimizer": _scaled(section.optimizer, factor)}
    return config.model_copy(update={"federated": section.model_copy(update=changes)})


def _scaled(optimizer: OptimizerConfig, factor: float) -> OptimizerConfig:
    return optimizer.model_copy(update={key: rate * factor for key, rate in rates_of(optimizer).items()})


def in_place_of(own: OptimizerConfig, name: str) -> dict[str, Any]:
    """Returns the settings of the optimizer ``name``, whose rates are as far from its defaults as those of ``own`` are.

    Its decays are its defaults, which go with those rates.
    """
    usual = type(own).model_fields["lr"].default
    factor = own.lr / usual if isinstance(usual, float) else 1.0
    defaults = {key: info.default for key, info in optimizers[name].model_fields.items() if key.split("_")[-1] == "lr"}
    rates = {key: float(f"{rate * factor:.3g}") for key, rate in defaults.items() if isinstance(rate, float)}
    decays = {key: info.default for key, info in optimizers[name].model_fields.items() if key.endswith("weight_decay")}
    return {"name": name, "roles": own.roles} | rates | {key: decay for key, decay in decays.items() if isinstance(decay, float)}
