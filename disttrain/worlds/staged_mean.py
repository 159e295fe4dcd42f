"""Averages the models of an elastic run in stages, so that no worker downloads more than a few in a round.

In the first stage, every four workers average their models. They are then a *party*: each of them holds the party's mean, and can
stand for it. In the next stage, every four parties average theirs, and so on. In the last stage all workers download the same
rows, so all get the same bits. A party is left out only if all of its workers are lost.

`peers.py` calls it to merge the models of gossip. Workers may come and go, so only a round's result names its contributors. A
worker's ``index`` counts among them, and is None if it was left out.
"""

from collections.abc import Sequence
from typing import NamedTuple

from torch import Tensor

from disttrain.worlds.bounded_mean import mean_between
from disttrain.worlds.messages import EMPTY_HEADER, Header, Message, Result
from disttrain.worlds.weighing import Weights
from disttrain.worlds.world import World

AT_A_TIME = 4
"""The number of parties that average together, and so of the models that a worker downloads in a stage."""


class Party(NamedTuple):
    """The ``workers`` that hold the same mean. ``models`` counts the models in that mean, and is its weight in the next stage."""

    workers: tuple[int, ...]
    models: int


class Stage(NamedTuple):
    """One round, with the ``parties`` that the round before has formed. In the first (None), each contributor is a party."""

    parties: list[Party] | None = None

    def batches(self, contributors: Sequence[int]) -> list[list[Party]]:
        """Returns the parties that average together, each with those of its workers that have come."""
        parties = [Party((worker,), 1) for worker in contributors] if self.parties is None else self.parties
        present = []
        for party in parties:
            workers = tuple(worker for worker in party.workers if worker in contributors)
            if workers:
                present.append(Party(workers, party.models))
        return [present[start : start + AT_A_TIME] for start in range(0, len(present), AT_A_TIME)]

    def batch_of(self, contributors: Sequence[int], index: int | None) -> list[Party]:
        """Returns the parties that a worker averages. A worker that is left out gets none, except in the last stage."""
        batches = self.batches(contributors)
        worker = None if index is None else contributors[index]
        for batch in batches:
            if len(batches) == 1 or any(worker in party.workers for party in batch):
                return batch
        return []

    def needs(self, contributors: Sequence[int], indices: Sequence[int | None]) -> list[int]:
        """Returns the indices whose models this process downloads. A party's first worker stands for it."""
        return sorted({contributors.index(party.workers[0]) for index in indices for party in self.batch_of(contributors, index)})


def mean_in_stages(world: World, x: Tensor, header: Header, otherwise: Tensor) -> Result:
    """Averages ``x [L, d]`` over the workers that the guards let in. If there are none, the result's row is ``otherwise``."""
    stage = Stage()
    while True:
        rows, _, attendance = world.exchange_update(Message(x, header=header, needs=stage.needs))
        contributors = attendance.contributors
        batches = stage.batches(contributors)
        fetched = stage.needs(contributors, attendance.indices)  # the index of each of the `rows`
        if not batches:
            fallback = otherwise if stage.parties is None else x[:1]  # after the first stage, x has the party's mean
            return Result(fallback.clone(), is_mean=True, attendance=attendance)
        x = x.clone()
        for row, index in enumerate(attendance.indices):
            batch = stage.batch_of(contributors, index)
            if batch:
                terms = rows[[fetched.index(contributors.index(party.workers[0])) for party in batch]]
                x[row] = _mean(terms, [party.models for party in batch])
        if len(batches) == 1:
            return Result(x[:1], is_mean=True, attendance=attendance)
        stage = Stage([_joined(batch) for batch in batches])
        header = EMPTY_HEADER  # the guards check only the first stage


def _joined(parties: Sequence[Party]) -> Party:
    return Party(tuple(worker for party in parties for worker in party.workers), sum(party.models for party in parties))


def _mean(rows: Tensor, models: Sequence[int]) -> Tensor:
    """Averages ``rows [n, d]``, each of which stands for so many models. An entry on which all agree keeps its bits."""
    if len(set(models)) == 1:
        return mean_between(rows)
    return Weights.of(models).mean_of(rows.clone()).clamp_(rows.amin(0), rows.amax(0))
