"""Robust aggregation for a coordinator: means that one broken site cannot spoil, and a limit on the weight that a site claims.

::

    limit     w_i ← min(w_i, max_weight · median w)
    clipped   Σ w_i min(1, median ‖Δ‖ / ‖Δ_i‖) Δ_i / Σ w_i
    trimmed   in each entry, the weighted mean without the k largest and the k smallest values

The trimmed mean is that of "Byzantine-Robust Distributed Learning" (arXiv 1803.01498), which has no weights. Medians and trimming
count sites here, and not their weights, since a weight is only a claim. Sites of weight 0 count for nothing at all.

The run's owner chooses the mean. :class:`StoredMeanConfig` keeps that choice in the store, so that a spare or restarted
coordinator cannot forget it.
"""

import math
from collections.abc import Sequence
from statistics import median_low
from typing import Literal

import torch
from pydantic import Field, ValidationError
from torch import Tensor

from disttrain.core.component import Config
from disttrain.core.errors import UserError
from disttrain.core.log import logger
from disttrain.hub.protocol.connection import Connection
from disttrain.hub.protocol.messages import Record
from disttrain.hub.protocol.run_state import RunState

LEAST_SITES = 5
DEFAULT_TRIM = 0.2
DEFAULT_MAX_WEIGHT = 3.0
"""With this limit, one site has less than half of the weight among four other, equal sites."""
MOST_SORTED = 2**20
"""The numbers that are sorted at a time."""

Rule = Literal["plain", "clipped", "trimmed"]


class MeanConfig(Config):
    """The way in which the sites' updates become one."""

    rule: Rule = "plain"
    """plain: the weighted mean. clipped: longer updates are first shortened to the median norm. trimmed: each entry's largest
    and smallest values are left out. The last two need five sites."""
    trim: float = Field(DEFAULT_TRIM, gt=0, lt=0.5)
    """The share of a round's sites that trimmed leaves out at each end. It is rounded down, to one site at least."""
    max_weight: float | None = Field(None, ge=1)
    """A site counts at most so many times as much as the median site. Default: no limit under plain, otherwise 3."""

    def check_settings(self) -> None:
        if self.trim != DEFAULT_TRIM and self.rule != "trimmed":
            raise ValueError(f"trim has no effect on a {self.rule} mean: remove it, or use the trimmed mean")

    def __str__(self) -> str:
        trim = f" ({100 * self.trim:g} % at each end)" if self.rule == "trimmed" else ""
        limit = "" if self._limit is None else f", with weights up to {self._limit:g} times the median"
        return f"the {self.rule} mean{trim}{limit}"

    @property
    def is_plain(self) -> bool:
        """Whether this is the weighted mean, without any limit."""
        return self._limit is None

    @property
    def least_sites(self) -> int:
        return 1 if self.rule == "plain" else LEAST_SITES

    @property
    def _limit(self) -> float | None:
        return self.max_weight or (None if self.rule == "plain" else DEFAULT_MAX_WEIGHT)

    def shortfall(self, num_sites: int) -> str:
        """Returns a message if so many sites are too few, or else "". The caller must act: :meth:`mean` takes any number."""
        if num_sites >= self.least_sites:
            return ""
        return f"the {self.rule} mean needs {self.least_sites} sites to outvote a broken one, and has {num_sites}"

    def limited(self, weights: Sequence[float]) -> list[float]:
        """Returns the weights that count, for those that the sites have claimed."""
        if self._limit is None or not any(weights):
            return list(weights)
        most = self._limit * median_low(each for each in weights if each)
        return [min(each, most) for each in weights]

    def mean(self, rows: Tensor, weights: Sequence[float], norms: Sequence[float] | None = None) -> Tensor:
        """Averages ``rows [n, d]`` to ``[d]``. It limits the ``weights``; rows of weight 0 need not be finite.

        If the rows are parts of longer vectors, ``norms`` has the norms of the whole vectors.
        """
        weights = self.limited(weights)
        if not (counted := [site for site, weight in enumerate(weights) if weight]):
            return torch.zeros_like(rows[0])
        wide = rows[counted].to(torch.promote_types(rows.dtype, torch.float32))
        shares = _shares([weights[site] for site in counted])
        if self.rule == "trimmed":
            return _trimmed_mean(wide, shares, self._num_trimmed(len(counted))).to(rows.dtype)
        if self.rule == "clipped":
            shares = _clipped(shares, norms_of(wide) if norms is None else [norms[site] for site in counted])
        return _weighted_sum(wide, shares).to(rows.dtype)

    def _num_trimmed(self, num_sites: int) -> int:
        return min(max(1, math.floor(round(self.trim * num_sites, 9))), (num_sites - 1) // 2)


PLAIN = MeanConfig()


def _shares(weights: Sequence[float]) -> list[float]:
    most = max(weights)
    total = math.fsum(each / most for each in weights)  # the weights' own sum may overflow
    return [each / most / total for each in weights]


def norms_of(rows: Tensor) -> list[float]:
    return [float(torch.linalg.vector_norm(row, dtype=torch.float64)) for row in rows]


def _clipped(shares: Sequence[float], norms: Sequence[float]) -> list[float]:
    most = median_low(norms)
    return [share if norm <= most else share * most / norm for share, norm in zip(shares, norms, strict=True)]


def _weighted_sum(rows: Tensor, factors: Sequence[float]) -> Tensor:
    total = torch.zeros_like(rows[0])
    for row, factor in zip(rows, factors, strict=True):
        total.add_(row * factor)
    return total


def _trimmed_mean(rows: Tensor, shares: Sequence[float], num_trimmed: int) -> Tensor:
    weights = rows.new_tensor(shares).clamp_(min=torch.finfo(rows.dtype).tiny)  # the lightest may be all that is left
    middle = slice(num_trimmed, len(rows) - num_trimmed)
    means = []
    for part in rows.split(max(1, MOST_SORTED // len(rows)), dim=1):
        values, sites = part.sort(dim=0, stable=True)
        kept = weights[sites[middle]]
        means.append((values[middle] * (kept / kept.sum(0))).sum(0))
    return torch.cat(means)


PREFIX = "averaging/"


class StoredMeanConfig:
    """Keeps the owner's choice of mean in the store, and warns whenever that mean cannot protect the run.

    A ``given`` mean replaces the stored one. Only the thread that runs the coordinator calls this class.
    """

    def __init__(self, run_state: RunState, given: MeanConfig | None) -> None:
        own = run_state.connection
        self._connection = Connection(own.store, own.timeouts, own.clock)  # outside the folder of this attempt
        self._config, self._shortfall = PLAIN, ""
        if given is not None and given != self._stored():
            self._store(given)
            if run_state.coordinator is not None:
                logger.warning(f"another coordinator may still act, with the earlier mean: end it, so that {given} holds")
        self.read()

    def read(self) -> MeanConfig:
        if (config := self._stored()) != self._config:
            self._config = config
            logger.info(f"this run uses {config}")
            if not config.is_plain and not self._connection.store.is_private:
                logger.warning("this run is not private, so sites use the plain mean in rounds that they close themselves: "
                               "while no coordinator acts, and for gossip, their own compressor or tiny updates")  # fmt: skip
        return config

    def note(self, record: Record) -> None:
        """Logs when rounds begin or cease to have too few sites."""
        if record.mean is None:
            return
        num_sites = sum(map(bool, record.mean.work or ())) or len(record.contributions)
        if (shortfall := self._config.shortfall(num_sites)) and shortfall != self._shortfall:
            logger.warning(f"step {record.step}: {shortfall}; it protects less until more take part")
        elif self._shortfall and not shortfall:
            logger.info(f"step {record.step}: the {self._config.rule} mean has enough sites")
        self._shortfall = shortfall

    def _store(self, config: MeanConfig) -> None:
        connection, data = self._connection, config.model_dump_json(exclude_defaults=True).encode()
        while not connection.create(f"{PREFIX}{connection.first_free(PREFIX, 0)}", data):
            pass

    def _stored(self) -> MeanConfig:
        if not (count := self._connection.first_free(PREFIX, 0)):
            return PLAIN
        try:
            return MeanConfig.model_validate_json(self._connection.get(f"{PREFIX}{count - 1}") or b"")
        except ValidationError:
            raise UserError("the run uses a mean that this host does not know: install the newest disttrain") from None
