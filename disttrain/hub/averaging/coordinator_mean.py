"""A coordinator's side of a compressed exchange: it decodes the sites' payloads, averages them, and compresses the mean.

A *coordinator* is the process of an elastic run that averages, so that each site downloads one mean instead of all payloads. A
payload is a site's compressed update of one fragment. If the spec ``has_work``, the payload ends with the site's weight in the
mean, as a float64.

A :class:`CodecSpec` from a site says how to decode the payloads. In a private run, the coordinator does not trust that spec, and
checks it by :func:`can_average` before anything is allocated.

The mean has at least four bits for each entry, and at least as many as the payloads. Its compression error is added to the
fragment's next mean: q = C(mean + e), e ← mean + e − q. Only the coordinator has e. One that takes over from another begins
with e = 0, which loses one rounding error, but all sites still agree. Plain floats are averaged exactly as sites would do it,
unless the run's owner has chosen a mean of `robust_means.py`.
"""

import math
from collections.abc import Iterable, Iterator, Sequence
from itertools import groupby

import numpy as np
import psutil
import torch
from torch import Tensor

from disttrain.compression.base import Compressor
from disttrain.compression.means.codecs import (
    Encoded,
    Runs,
    VectorRun,
    by_vectors,
    compressor_of_mean,
    norm_of_message,
)
from disttrain.hub.averaging.robust_means import PLAIN, MeanConfig, norms_of
from disttrain.hub.protocol.guards import Payload
from disttrain.hub.protocol.messages import CodecSpec
from disttrain.worlds.messages import Floats, Message, length_of
from disttrain.worlds.weighing import Weights, norm_without_work, without_work
from disttrain.worlds.world import CPU

MEMORY_SHARE = 1 / 4
"""Neither a payload nor its decoded vectors may take more of this host's memory."""


def can_average(spec: CodecSpec, size: int) -> bool:
    """Returns whether payloads of ``size`` bytes match this codec spec, and fit into memory."""
    decoded = sum(count * max(1, entries) for count, entries in spec.vectors) * getattr(torch, spec.dtype).itemsize
    if not decoded or max(size, decoded) > MEMORY_SHARE * psutil.virtual_memory().total:
        return False
    size -= torch.float64.itemsize * spec.has_work
    if spec.compressor is None:
        return bool(size == decoded)
    try:
        compressor = Compressor.model_validate(spec.compressor)
        has_its_mean = Compressor.model_validate(spec.mean_compressor) == compressor_of_mean(compressor)
        return has_its_mean and size == sum(run.number * run.payload_bytes(compressor) for run in _runs_of(spec))
    except (ArithmeticError, RuntimeError, TypeError, ValueError):
        return False


MOST_STACKED = 2**22
"""The entries of a mean that are computed at a time, unless one vector has more."""


def _runs_of(spec: CodecSpec) -> Runs:
    columns = spec.columns or [0] * len(spec.vectors)
    return [VectorRun(*vectors, each) for vectors, each in zip(spec.vectors, columns, strict=True)]


def codec_spec_of(message: Message) -> CodecSpec | None:
    """Describes a message to a coordinator, which may then answer with the mean. Returns None if it cannot average it."""
    codec = message.codec
    spec = None
    if isinstance(codec, Encoded):
        spec = codec_spec_for(codec.compressor, codec.runs, codec.dtype)
    elif isinstance(codec, Floats):
        dtype = str(message.rows.dtype).removeprefix("torch.")
        entries = message.rows.shape[1]
        spec = CodecSpec(dtype=dtype, vectors=((1, entries),), mean_bytes=entries * message.rows.element_size())
    if spec is None or message.header.work is None:
        return spec
    return spec.model_copy(update={"has_work": True})


def codec_spec_for(compressor: Compressor, runs: Runs, dtype: torch.dtype) -> CodecSpec | None:
    """Describes a message of such vectors. None for a user's own compressor, which no coordinator knows."""
    if not type(compressor).__module__.startswith("disttrain.compression."):
        return None
    of_mean = compressor_of_mean(compressor)
    runs = [VectorRun(sum(run.number for run in alike), *kind) for kind, alike in groupby(runs, key=lambda run: run[1:])]
    return CodecSpec(
        compressor=compressor.model_dump(mode="json"),
        mean_compressor=of_mean.model_dump(mode="json"),
        dtype=str(dtype).removeprefix("torch."),
        vectors=tuple((run.number, run.size) for run in runs),
        columns=tuple(run.columns for run in runs) if any(run.columns for run in runs) else (),
        mean_bytes=sum(run.number * run.payload_bytes(of_mean) for run in runs),
    )


class PayloadAverager:
    """Averages the payloads of one fragment, on the CPU. Raises a ValueError if it does not know the spec's compressors.

    It implements ``Averager`` of `hub/protocol/coordinator.py`. Only the thread in ``Coordinator.run()`` calls it.
    """

    def __init__(self, spec: CodecSpec, config: MeanConfig = PLAIN) -> None:
        self._config, self.is_robust = config, not config.is_plain
        self._spec, self._dtype = spec, getattr(torch, spec.dtype)
        configs = spec.compressor, spec.mean_compressor
        self._compressors = None if spec.compressor is None else [Compressor.model_validate(each) for each in configs]
        self._runs = [each for run in _runs_of(spec) for each in _portions(run)]
        self._errors: list[Tensor] = []
        self._next_errors = self._errors

    def norm_of(self, payload: Payload) -> float:
        try:
            message = self._rows([payload])[0]
            return norm_without_work(self._norm_of, message) if self._spec.has_work else self._norm_of(message)
        except (IndexError, RuntimeError):  # a damaged sparse payload has an index beyond its vector
            return math.nan  # so the guards leave it out

    def _norm_of(self, message: Tensor) -> float:
        if self._compressors is None:
            return length_of(message)
        return norm_of_message(message, self._runs, self._compressors[0])

    def mean(self, payloads: Sequence[Payload]) -> tuple[Payload, Sequence[float] | None]:
        """Returns the encoded mean, and each sender's weight in it. The weights are None if the payloads carry no work."""
        rows, work = self._rows(payloads), None
        if self._spec.has_work:
            rows, work = without_work(rows)
        weights = Weights(len(rows)) if work is None else Weights.of(work)
        if not self._config.is_plain:
            mean = self._robust_mean(rows, work if work and any(work) else [1.0] * len(rows))
        elif self._compressors is None:
            mean = weights.mean_of(rows)
        else:
            mean = self._compressed(self._plain_means(rows, weights.shares))
        return mean.flatten().view(torch.uint8).numpy().data, work and self._config.limited(work)

    def commit(self) -> None:
        """Keeps the compression error of the last :meth:`mean`, once that mean is in the round's record."""
        self._errors = self._next_errors

    def _plain_means(self, rows: Tensor, weights: Sequence[float] | None) -> Iterator[Tensor]:
        assert self._compressors is not None
        compressor = self._compressors[0]
        for received, run in zip(by_vectors(rows, self._runs, compressor), self._runs, strict=True):
            mean = torch.zeros(run.number, run.size, dtype=self._dtype, device=CPU)
            compressor.with_columns(run.columns).add_decoded_mean_(mean, received, weights)
            yield mean

    def _robust_mean(self, rows: Tensor, work: Sequence[float]) -> Tensor:
        if self._compressors is None:
            return self._config.mean(rows, work)
        norms = self._exact_norms(rows) if self._config.rule == "clipped" else None
        parts = zip(self._decoded(rows), self._runs, strict=True)
        return self._compressed(self._config.mean(part, work, norms).view(run.number, run.size) for part, run in parts)

    def _exact_norms(self, rows: Tensor) -> list[float]:
        """Decodes the payloads, for a compressor's own ``norm_of`` may only estimate."""
        by_runs = [norms_of(part) for part in self._decoded(rows)]
        return [math.hypot(*of_a_site) for of_a_site in zip(*by_runs, strict=True)]

    def _decoded(self, rows: Tensor) -> Iterator[Tensor]:
        """Yields ``[n, c · size]`` for each run of c vectors."""
        assert self._compressors is not None
        compressor = self._compressors[0]
        for received, run in zip(by_vectors(rows, self._runs, compressor), self._runs, strict=True):
            yield compressor.with_columns(run.columns).decode(received, run.size).to(self._dtype).transpose(0, 1).flatten(1)

    def _compressed(self, means: Iterable[Tensor]) -> Tensor:
        assert self._compressors is not None
        of_mean = self._compressors[1]
        payloads, self._next_errors = [], []
        for number, mean in enumerate(means):
            resting = mean == 0  # an old error is held back there, or it would move an entry that no site changes
            if self._errors:
                mean += self._errors[number]
            payloads.append(of_mean.encode(mean.masked_fill(resting, 0)))
            of_mean.add_decoded_(mean, payloads[-1], -1.0)
            self._next_errors.append(mean)
        return torch.cat([each.flatten() for each in payloads])

    def _rows(self, payloads: Sequence[Payload]) -> Tensor:
        rows = torch.empty(len(payloads), len(payloads[0]), dtype=torch.uint8, device=CPU)
        for row, payload in zip(rows.numpy(), payloads, strict=True):
            row[:] = np.frombuffer(payload, dtype=np.uint8)
        return rows.view(self._dtype) if self._compressors is None else rows


def _portions(run: VectorRun) -> Runs:
    """Cuts a run into runs of about ``MOST_STACKED`` entries at most, to limit memory."""
    most = max(1, MOST_STACKED // max(1, run.size))
    return [run._replace(number=min(most, run.number - start)) for start in range(0, run.number, most)]
