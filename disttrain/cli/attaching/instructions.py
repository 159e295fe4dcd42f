"""The instructions that ``disttrain attach`` passes to the processes of its command, in an environment variable."""

import json
import os
from dataclasses import asdict, dataclass
from typing import Self

from disttrain.core.component import Config
from disttrain.optim import OptimizerConfig
from disttrain.strategies import AutoConfig, StrategyConfig
from disttrain.training.config.load import from_overrides

VARIABLE = "DISTTRAIN_ATTACH"


class AttachedLayers(Config):
    imports: tuple[str, ...] = ()
    strategy: StrategyConfig = AutoConfig()
    optimizer: OptimizerConfig | None = None


@dataclass(frozen=True)
class Instructions:
    """The arguments of ``disttrain attach``. A process creates the file ``receipt`` when its Trainer begins to train."""

    overrides: list[str]
    join: str | None
    site_name: str | None
    receipt: str

    @classmethod
    def from_environment(cls) -> Self:
        return cls(**json.loads(os.environ[VARIABLE]))

    def environment(self) -> dict[str, str]:
        return {VARIABLE: json.dumps(asdict(self))}

    def layers(self) -> AttachedLayers:
        """Raises a ConfigError with every mistake in the overrides."""
        return from_overrides(self.overrides, AttachedLayers)
