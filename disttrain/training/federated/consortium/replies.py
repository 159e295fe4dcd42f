"""Encodes and decodes a site's reply: a few float64, and then each vector that has a weight.

::

    gradients, scored samples, losses, their sum, validation accuracy | a weight for each vector | the vectors

Running statistics count as one more vector, which is never compressed. The length of a reply shows only which vectors it has.
A reply to the last call has none.
"""

import math
import struct
from typing import NamedTuple

import torch
from torch import Tensor

from disttrain.compression import Compressor
from disttrain.compression.base import from_bytes, to_bytes
from disttrain.compression.contract import check_contract
from disttrain.core.errors import UserError
from disttrain.federated import FederatedConfig
from disttrain.federated.link_compression import compresses
from disttrain.federated.model_layout import STATISTICS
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
    """Encodes and decodes the replies for a model like ``x [d]``, with running statistics like ``statistics [s]``."""

    def __init__(self, section: FederatedConfig, x: Tensor, statistics: Tensor | None = None) -> None:
        self._lengths = dict.fromkeys(section.algorithm.replied, len(x)) | (
            {} if statistics is None else {STATISTICS: len(statistics)}
        )
        self.names, self._dtype = tuple(self._lengths), x.dtype
        compressor: Compressor = getattr(section.algorithm, "compressor", section.up)
        check_contract(compressor)
        self._compressors = dict.fromkeys(section.algorithm.replied if compresses(compressor) else (), compressor)
        self._numbers = struct.Struct(f"<{NUM_METRICS + len(self.names)}d")
        self._bytes = {
            name: compressor.payload_bytes(length) if name in self._compressors else length * x.element_size()
            for name, length in self._lengths.items()
        }
        self.least_bytes = self._numbers.size + self._bytes[self.names[0]] + self._bytes.get(STATISTICS, 0)
        self.most_bytes = self._numbers.size + sum(self._bytes.values())

    def encode(self, answer: SiteReply) -> Tensor:
        reply, ledger = answer.reply, answer.ledger
        if reply:
            AlgorithmConfig.check_reply(reply, self.names)
        weights = [float(reply[name].weights) if reply else 0.0 for name in self.names]
        metrics = [*map(float, (ledger.evaluations, ledger.scored, ledger.losses, ledger.loss_sums)), answer.accuracy]
        numbers = torch.frombuffer(bytearray(self._numbers.pack(*metrics, *weights)), dtype=torch.uint8)
        return torch.cat(
            [numbers, *(self._encoded(name, reply[name]) for name, weight in zip(self.names, weights, strict=True) if weight)]
        )

    def _encoded(self, name: str, part: Part) -> Tensor:
        if name not in self._compressors:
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
        sizes = [self._bytes[name] * bool(weight) for name, weight in zip(self.names, weights, strict=True)]
        if len(data) != sum(sizes):
            return None
        reply = {}
        for name, weight, piece in zip(self.names, weights, data[None].split(sizes, dim=1), strict=True):
            values = self._decoded(name, piece) if weight else torch.zeros(1, self._lengths[name], dtype=self._dtype)
            reply[name] = Part(values, torch.tensor([weight], dtype=torch.float64))
        counts = torch.tensor([[int(evaluations)], [int(losses)], [int(scored)], [len(data)]])
        return SiteReply(reply, Ledger(counts[0], torch.tensor([loss_sum], dtype=torch.float64), *counts[1:]), accuracy)

    def _decoded(self, name: str, piece: Tensor) -> Tensor:
        if name not in self._compressors:
            return from_bytes(piece, self._dtype)
        try:
            return self._compressors[name].decode(piece.clone(), self._lengths[name]).to(self._dtype)
        except (RuntimeError, IndexError, ValueError):  # such as an index beyond the vector
            return torch.full((1, self._lengths[name]), math.nan, dtype=self._dtype)
