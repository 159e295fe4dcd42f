"""The transport of gossip: fetches the models of a worker's peers, among fixed workers or in an elastic run.

In an elastic run, each worker uploads its model, and downloads its peers'. Each round's contributors form a topology of their own
number, so the graph is always as well connected. A worker's ``index`` counts among them.

In shapes, L counts the workers of this process, k a worker's peers, d the model's entries, and b those of a message.
"""

from collections.abc import Callable, Iterable, Sequence
from functools import partial
from typing import NamedTuple, Protocol

import torch
from torch import Tensor
from torch.nn.functional import pad

from disttrain.worlds.bounded_mean import bounded_mean
from disttrain.worlds.messages import Attendance, Header, Message, Result, Vectors, length_of
from disttrain.worlds.staged_mean import mean_in_stages
from disttrain.worlds.weighing import Weights, rank_ordered_mean
from disttrain.worlds.world import MixingRound, World


class WeightedRound(Protocol):
    """The part of ``topology.Mixing`` that is needed here.

    It is the graph of one gossip step: worker i receives from ``senders[i]``, and gives their models the ``weights[i]``.
    """

    @property
    def senders(self) -> Tensor: ...
    @property
    def weights(self) -> Tensor: ...


GraphAmong = Callable[[int], WeightedRound | None]
"""Returns the graph for a number of contributors; None if nobody has a peer."""


class Received(NamedTuple):
    models: Iterable[tuple[slice, Tensor]]
    """Pairs of a slice, which selects r of this process's workers, and the vectors ``[r, k, b]`` of their peers."""
    weights: Tensor
    """``[L, k]``: the mixing weight of each peer; 0 where a worker had no peer."""
    attendance: Attendance


class Peers:
    """Exchanges models between fixed workers, on a ``lane``. A message has ``vectors`` vectors of the model's size.

    :meth:`receive` and :meth:`merge` run in the lane's jobs. The other members are for the training loop's thread.

    Attributes:
        common: in an elastic run, the mean of the models that a worker and its peers have sent last. The guards measure the next
            model's distance to it. The loop sets it before the first step, and each job replaces it. Nobody writes into the
            tensor, so it needs no lock.
    """

    def __init__(self, lane: World, vectors: int) -> None:
        self._lane = lane
        self._vectors = vectors
        self.common: Tensor | None = None

    @staticmethod
    def of(lane: World, vectors: int) -> "Peers":
        """Returns an instance of the class that suits the lane's run: fixed or elastic."""
        return _ElasticPeers(lane, vectors) if lane.elastic else Peers(lane, vectors)

    @property
    def planned(self) -> int:
        """The number of workers for which a topology is built at the start."""
        return self._lane.size

    @property
    def needs_common_model(self) -> bool:
        """Whether the loop must still set :attr:`common`. It does so only at a step, because weights may be loaded before."""
        return False

    def receive(self, x: Tensor, header: Header, planned: WeightedRound, among: GraphAmong) -> Received:
        """Sends ``x [L, b]``, and returns the peers' vectors.

        Fixed workers use the ``planned`` graph. An elastic run calls ``among`` with its number of contributors.
        """
        lane = self._lane
        assert isinstance(planned, MixingRound)
        models = lane.exchange_by_rows(x, planned, Vectors(self._vectors))
        return Received(models, planned.weights[lane.positions], lane.everybody(Weights(lane.size)))

    def merge(self, x: Tensor, header: Header, weights: Tensor | None = None) -> Tensor:
        """Returns the mean ``[1, d]`` of all workers' models. Fixed workers may give them ``weights [L, 1]``."""

        def mean(world: World, whole: Tensor) -> Result:
            return Result(bounded_mean(world, whole, weights), is_mean=True, attendance=world.everybody(Weights(world.size)))

        # with_whole() calls mean(lane, x). If a sharded worker sends through its leader, it first joins the processes' parts.
        return self._lane.with_whole(mean, x).rows


class _Downloads(NamedTuple):
    """The ``models [n, b]`` that this process has downloaded, and the index of each one's sender."""

    models: Tensor
    indices: list[int]

    def rows_of(self, indices: Sequence[int]) -> list[int]:
        return [self.indices.index(index) for index in indices]


class _ElasticPeers(Peers):
    """The peers in an elastic run. Only a round's record says which workers are present, and so who the peers are."""

    @property
    def planned(self) -> int:
        return max(2, self._lane.size)  # others may join a single worker

    @property
    def needs_common_model(self) -> bool:
        return self.common is None

    def receive(self, x: Tensor, header: Header, planned: WeightedRound, among: GraphAmong) -> Received:
        needs = partial(_indices_to_download, among)

        def fetch(world: World, whole: Tensor, common: Tensor) -> Result:
            return world.exchange_update(Message(whole, header=_with_distance(header, whole, common), needs=needs))

        d = x.shape[1] // self._vectors
        # The vectors after the model are differences, so their distance is measured from zero.
        common = x if self.common is None else pad(self.common, (0, x.shape[1] - d))
        models, _, attendance = self._lane.with_whole(fetch, x, common, codec=Vectors(self._vectors))
        downloads = _Downloads(models, indices=needs(attendance.contributors, attendance.indices))
        self._update_common(downloads, attendance, among, d)

        graph = None if attendance.left_out else among(len(attendance.contributors))
        if graph is None:
            return Received(models=[], weights=torch.zeros(len(x), 0, device="cpu"), attendance=attendance)
        indices = torch.tensor(attendance.indices, device="cpu")
        senders = torch.tensor([downloads.rows_of(peers) for peers in graph.senders[indices].tolist()], device="cpu")
        return Received([(slice(None), models[senders])], graph.weights[indices], attendance)

    def _update_common(self, downloads: _Downloads, attendance: Attendance, among: GraphAmong, d: int) -> None:
        """Sets each worker's :attr:`common` to the mean of its own model and its peers'."""
        if not attendance.contributors or self.common is None:
            return
        means = []
        for index in attendance.indices:
            rows = downloads.rows_of(_neighbourhood(among, len(attendance.contributors), index))
            means.append(rank_ordered_mean(downloads.models[rows, :d].to(self.common.dtype)))
        self.common = torch.stack(means)

    def merge(self, x: Tensor, header: Header, weights: Tensor | None = None) -> Tensor:
        """Averages in stages, so that nobody downloads all models. If all are left out, returns the common one."""

        def mean(world: World, whole: Tensor, common: Tensor) -> Result:
            return mean_in_stages(world, whole, _with_distance(header, whole, common), otherwise=common[:1])

        return self._lane.with_whole(mean, x, x if self.common is None else self.common).rows


def _neighbourhood(among: GraphAmong, num_contributors: int, index: int | None) -> list[int]:
    """Returns a worker's index and its peers'. One that is left out (None) gets index 0, as a model to go back to."""
    if index is None:
        return [0] if num_contributors else []
    graph = among(num_contributors)
    if graph is None:
        return [index]
    return sorted({index, *graph.senders[index].tolist()})


def _indices_to_download(among: GraphAmong, contributors: Sequence[int], own_indices: Sequence[int | None]) -> list[int]:
    return sorted({peer for index in own_indices for peer in _neighbourhood(among, len(contributors), index)})


def _with_distance(header: Header, x: Tensor, common: Tensor) -> Header:
    """Tells the guards how far the model is from the ``common`` one, because whoever closes the round does not download it."""
    if header.update is None:
        return header
    return header._replace(update=header.update._replace(norm=length_of(x - common)))
