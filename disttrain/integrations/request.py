"""The arguments of ``attach``, as one object."""

from collections.abc import Mapping
from dataclasses import dataclass, field

import torch

from disttrain.core.errors import users_mistakes
from disttrain.driver.balance.settings import PaceSetting, given_pace
from disttrain.strategies import StrategyConfig


@dataclass(frozen=True)
class Request:
    """The arguments of ``attach``, which a Trainer completes when it begins. Raises a UserError if they make no sense."""

    strategy: StrategyConfig
    steps: int | None = None
    seed: int = 0
    scaler: torch.amp.GradScaler | None = None
    line: str | None = None
    """The argument ``join``: the join line of an elastic run."""
    pace: PaceSetting = "auto"
    batch_size: int | None = None
    loop_weighs_gradients: bool = False
    """Whether the loop itself scales its loss by its part of all workers' tokens."""
    is_a_known_loop: bool = False
    """Whether a Trainer's own code decides on the optimizer's steps."""
    hands_over_clipping: bool = False
    """Whether the loop leaves clipping to the driver where gradients are exchanged in the optimizer's step."""
    collects_optimizer_state: bool = False
    """Whether the loop follows ``optimizer.sharding``, and collects a host's parts of the state for each checkpoint."""
    site_name: str | None = None
    samples: int | None = None
    tokenizer: Mapping[str, str] = field(default_factory=dict)
    """Hashes of the tokenizer's vocabulary and chat template, which the workers compare."""
    to_resume_auto: StrategyConfig | None = None
    """Replaces a ``strategy`` that the user has not named, if a Trainer resumes from a checkpoint of ``auto``."""

    def __post_init__(self) -> None:
        with users_mistakes("attach(): "):
            given_pace(self.pace)
            if self.batch_size is not None and (type(self.batch_size) is not int or self.batch_size < 1):
                raise ValueError(f"batch_size must be the number of this worker's samples in a step, got {self.batch_size!r}")
            if self.samples is not None and (type(self.samples) is not int or self.samples < 1):
                raise ValueError(f"samples must be the number of training samples that this site has, got {self.samples!r}")
            if self.site_name is not None and self.line is None:
                raise ValueError("site_name is for runs that sites join: remove it, or add join=LINE")
