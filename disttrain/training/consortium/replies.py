"""Encodes and decodes a site's reply: a few float64, and then each vector that has a weight.

::

    gradients, scored samples, losses, their sum, validation accuracy | a weight for each vector | the vectors

The length of a reply shows only which vectors it has. A reply to the last call has none.
"""

import math
import struct
from typing import NamedTuple

import torch
from torch import Tensor

from disttrain.compression import Compressor
from disttrain.compression.base import from_bytes, to_bytes
from disttrain.core.errors import UserError
from disttrain.federated import FederatedConfig
from disttrain.federated.link_compression import compresses
from disttrain.federated.work import AlgorithmConfig, Ledger, Part, Reply
from disttrain.hub.protocol.guards import Payload

NUM_METRICS = 5
LEAST_WEIGHT, LARGEST_NUMBER = 2.0**-20, 2.0**40
"""Beyond these, a weighted sum in float32 could vanish or overflow."""


class SiteReply(NamedTuple):
    """The reply of one client, as rows ``[1, d]``."""

    reply: Reply
    ledger: Ledger
    accuracy: float = math.nan


class ReplyFormat:
    """Encodes and decodes the replies for a model like ``x [d]``."""

    def __init__(self, section: FederatedConfig, x: Tensor) -> None:
        self.names, self._size, self._dtype = section.algorithm.replied, len(x), x.dtype
        compressor: Compressor = getattr(section.algorithm, "compressor", section.up)
        self._compressor = compressor if compresses(compressor) else None
        self._numbers = struct.Struct(f"<{NUM_METRICS + len(self.names)}d")
        self._vector_bytes = compressor.payload_bytes(len(x)) if self._compressor else x.nbytes
        self.least_bytes = self._numbers.size + self._vector_bytes
        self.most_bytes = self._numbers.size + len(self.names) * self._vector_bytes

    def encode(self, answer: SiteReply) -> Tensor:
        reply, ledger = answer.reply, answer.ledger
        if reply:
            AlgorithmConfig.check_reply(reply, self.names)
        weights = [float(reply[name].weights) if reply else 0.0 for name in self.names]
        metrics = [*map(float, (ledger.evaluations, ledger.scored, ledger.losses, ledger.loss_sums)), answer.accuracy]
        numbers = torch.frombuffer(bytearray(self._numbers.pack(*metrics, *weights)), dtype=torch.uint8)
        return torch.cat(
            [numbers, *(self._encoded(reply[name]) for name, weight in zip(self.names, weights, strict=True) if weight)]
        )

    def _encoded(self, part: Part) -> Tensor:
        if self._compressor is None:
            return to_bytes(part.values[0])
        if part.payload is None:
            raise UserError("an algorithm that has a compressor must pass it to work.send() for every vector")
        return part.payload[0]

    def decode(self, payload: Payload) -> SiteReply | None:
        """Returns None for a malformed payload. The vectors need not be finite."""
        if len(payload) < self._numbers.size:
            return None
        evaluations, scored, losses, loss_sum, accuracy, *weights = self._numbers.unpack_from(payload)
        if not all(each == 0 or LEAST_WEIGHT <= each <= LARGEST_NUMBER for each in (evaluations, scored, losses, *weights)):
            return None
        data = torch.frombuffer(bytearray(payload), dtype=torch.uint8)[self._numbers.size :]
        if len(data) != self._vector_bytes * sum(map(bool, weights)):
            return None
        pieces, reply = iter(data[None].split(self._vector_bytes, dim=1)), {}
        for name, weight in zip(self.names, weights, strict=True):
            values = self._decoded(next(pieces)) if weight else torch.zeros(1, self._size, dtype=self._dtype)
            reply[name] = Part(values, torch.tensor([weight], dtype=torch.float64))
        counts = torch.tensor([[int(evaluations)], [int(losses)], [int(scored)], [len(data)]])
        return SiteReply(reply, Ledger(counts[0], torch.tensor([loss_sum], dtype=torch.float64), *counts[1:]), accuracy)

    def _decoded(self, piece: Tensor) -> Tensor:
        if self._compressor is None:
            return from_bytes(piece, self._dtype)
        try:
            return self._compressor.decode(piece.clone(), self._size).to(self._dtype)
        except (RuntimeError, IndexError, ValueError):  # such as an index beyond the vector
            return torch.full((1, self._size), math.nan, dtype=self._dtype)
