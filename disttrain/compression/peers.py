"""The transport of gossip: fetches the models of a worker's peers, among fixed workers or in an elastic run.

In an elastic run, every worker gathers all models. The workers that are present then form a topology of their own number, so the
graph is always as well connected. The guards measure each model's distance to the mean of the last round's models.
"""

from collections.abc import Callable, Iterable
from typing import NamedTuple, Protocol

import torch
from torch import Tensor
from torch.nn.functional import pad

from disttrain.compression.bounded_mean import bounded_mean, mean_between
from disttrain.worlds.messages import Attendance, Codec, Header, Message, Result, Vectors, length_of
from disttrain.worlds.weighing import Weights, rank_ordered_mean
from disttrain.worlds.world import Lane, MixingRound, World


class WeightedRound(Protocol):
    """The part of ``topology.Mixing`` that is needed here. This package must not import the strategies."""

    @property
    def senders(self) -> Tensor: ...
    @property
    def weights(self) -> Tensor: ...


class Received(NamedTuple):
    models: Iterable[tuple[slice, Tensor]]
    """Some rows at a time, with their peers' vectors ``[r, k, b]``."""
    weights: Tensor
    """``[L, k]``; 0 where a worker had no peer."""
    attendance: Attendance


class Peers:
    """Exchanges models between fixed workers, on a ``lane``. A message has ``vectors`` vectors of the model's size.

    :meth:`receive` and :meth:`merge` run in the lane's jobs. The other members are for the training loop's thread.

    Attributes:
        common: the last model that all workers have had in common, in an elastic run. The loop sets it before the first step, and
            each job replaces it. Nobody writes into the tensor, so it needs no lock.
    """

    def __init__(self, lane: Lane, vectors: int) -> None:
        self._lane, self._vectors = lane, vectors
        self.common: Tensor | None = None

    @staticmethod
    def of(lane: Lane, vectors: int) -> "Peers":
        return (_ElasticPeers if lane.elastic else Peers)(lane, vectors)

    @property
    def planned(self) -> int:
        """The number of workers for which a topology is built at the start."""
        return self._lane.size

    @property
    def needs_common_model(self) -> bool:
        """Whether :attr:`common` is to be set before the next step. Until then, a checkpoint or a snapshot may be loaded."""
        return False

    def receive(
        self, x: Tensor, header: Header, planned: WeightedRound, among: Callable[[int], WeightedRound | None]
    ) -> Received:
        """Exchanges ``x [L, b]`` in the ``planned`` round. ``among`` returns the round of another number of workers."""
        lane = self._lane
        assert isinstance(planned, MixingRound)
        models = lane.exchange_by_rows(x, planned, Vectors(self._vectors))
        return Received(models, planned.weights[lane.positions], lane.everybody(Weights(lane.size)))

    def merge(self, x: Tensor, header: Header, weights: Tensor | None = None) -> Tensor:
        """Returns the mean ``[1, d]`` of all workers' models. Fixed workers may give them ``weights [L, 1]``."""

        def mean(world: World, whole: Tensor) -> Result:
            return Result(bounded_mean(world, whole, weights), True, world.everybody(Weights(world.size)))

        return self._lane.with_whole(mean, x).rows


class _ElasticPeers(Peers):
    """The peers in an elastic run. Only the result of a gather says which workers are present, and so who the peers are."""

    @property
    def planned(self) -> int:
        return max(2, self._lane.size)  # others may join a single worker

    @property
    def needs_common_model(self) -> bool:
        return self.common is None

    def receive(
        self, x: Tensor, header: Header, planned: WeightedRound, among: Callable[[int], WeightedRound | None]
    ) -> Received:
        everybody, attendance = self._gather_sound(x, header, self._vectors)
        if attendance.left_out or (round := among(len(everybody))) is None:
            return Received([], torch.zeros(len(x), 0, device="cpu"), attendance)
        places = torch.tensor(attendance.places, device="cpu")
        return Received([(slice(None), everybody[round.senders[places]])], round.weights[places], attendance)

    def merge(self, x: Tensor, header: Header, weights: Tensor | None = None) -> Tensor:
        return mean_between(self._gather_sound(x, header)[0])

    def _gather_sound(self, x: Tensor, header: Header, vectors: int = 1) -> tuple[Tensor, Attendance]:
        """Returns the models ``[n, d]`` that the guards have let in, or the last common one if there are none."""
        d = x.shape[1] // vectors
        common = x if self.common is None else pad(self.common, (0, x.shape[1] - d))  # further vectors are differences

        def gather(world: World, whole: Tensor, whole_common: Tensor) -> Result:
            return world.exchange_update(Message(whole, _Models(whole_common[0].cpu()), header))

        everybody, _, attendance = self._lane.with_whole(gather, x, common, codec=Vectors(vectors))
        if not attendance.contributors:
            return common.clone(), attendance
        if self.common is not None:
            self.common = rank_ordered_mean(everybody[:, :d])[None]
        return everybody, attendance


class _Models(Codec):
    """Rows are whole models. The guards measure their distance to the ``common`` one ``[d]``."""

    def __init__(self, common: Tensor) -> None:
        self._common = common

    def norm_of(self, row: Tensor) -> float:
        return length_of(row - self._common)
