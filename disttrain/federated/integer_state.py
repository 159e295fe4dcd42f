"""Merges the clients' integer tensors, such as flags, counters and index tables. Their mean would be none of these.

Each tensor is decided as a whole, by a weighted vote among the clients that have changed it in the round. So a flag that one
client has set stays set, a counter advances as at one client, and a permutation stays a permutation.
"""

from collections.abc import Sequence

import torch
from torch import Tensor

from disttrain.federated.model_layout import TensorEntry


def voted(entries: Sequence[TensorEntry], before: Tensor, rows: Sequence[Tensor], weights: Sequence[float]) -> Tensor:
    """Returns the next vector ``[s]`` of the ``entries``, given the last one and each client's. A tie goes to the earlier row."""
    sizes = [each.size for each in entries]
    by_tensor = zip(before.split(sizes), *(row.split(sizes) for row in rows), strict=True)
    return torch.cat([_winner(last, candidates, weights) for last, *candidates in by_tensor])


def _winner(last: Tensor, candidates: Sequence[Tensor], weights: Sequence[float]) -> Tensor:
    values: dict[bytes, Tensor] = {}
    votes: dict[bytes, float] = {}
    for candidate, weight in zip(candidates, weights, strict=True):
        if weight and not torch.equal(candidate, last):
            key = candidate.numpy().tobytes()
            values[key] = candidate
            votes[key] = votes.get(key, 0.0) + weight
    return values[max(votes, key=votes.__getitem__)] if votes else last
