"""Retired settings of gossip's topologies and budgets."""

from typing import Any, Literal

import numpy as np
from pydantic import Field

from disttrain.strategies.gossip.communication import Affordable
from disttrain.strategies.topology import EdgesConfig, Topology


def torus(size: int, rows: int) -> Topology:
    if size > 1 and (size % rows or size // rows < 2):
        raise ValueError(
            f"a torus of {size} workers cannot have {rows} rows: both sides must be at least 2, and multiply to {size}"
        )
    grid = np.arange(size).reshape(min(rows, size), -1)
    pairs = np.concatenate([np.stack([grid, np.roll(grid, -1, axis)], -1).reshape(-1, 2) for axis in (0, 1)])
    topology = EdgesConfig(edges=[pair for pair in pairs.tolist() if pair[0] != pair[1]]).build(size)
    topology.name = "torus"
    return topology


def with_rows(base: Any) -> Any:
    class Config(base):
        rows: int = Field(ge=2)

        def build(self, size: int, seed: int = 0) -> Topology:
            return torus(size, self.rows)

    return Config


class _SpentAtOnce(Affordable):
    early: bool

    def rate(self, step: int) -> float:
        number = step // self.period
        return float(number <= self.rounds if self.early else number > self.of - self.rounds)


def with_spend(base: Any) -> Any:
    class Config(base):
        spend: Literal["early", "late"]

        def fitted(self, *costs: Any) -> Affordable:
            return _SpentAtOnce(**dict(super().fitted(*costs)), early=self.spend == "early")

    return Config
