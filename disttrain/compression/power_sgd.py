"""PowerSGD: every matrix as the product of two thin ones, which are linear in the gradient and so can be all-reduced.

"PowerSGD: Practical Low-Rank Gradient Compression for Distributed Optimization" (arXiv 1905.13727), algorithm 1: one step of
subspace iteration from the last step's factor. For workers' matrices Mᵢ [rows, columns] and the shared Q [columns, rank]

    P = orth(mean MᵢQ)    Qᵢ = MᵢᵀP    Q = mean Qᵢ    mean M ≈ PQᵀ

A worker's own payload decodes to PQᵢᵀ, so error feedback remembers the worker's own error, as in the paper's text (the public
code takes PQᵀ). Where workers' data differ, what cancels in the mean never enters P. Under EF14 every worker goes on remembering
it, and its error grows by about that much in each step; the estimates of EF21 stay bounded. Vectors, and matrices that would not
become smaller, are averaged as they are.

Entries that are zero on all workers stay zero. Whole rows and columns of zeros show in the factors. Scattered zeros do not, so a
worker that has some sends infinity in place of its first factor. The mean shows that to all workers. They then send the true
factor, and one bit for each entry that says whether it is zero.

The class implements ``Exchange`` of `means/reducers.py`, and has no ``encode``. Its state "factor" is Q. In shapes, c counts
stacked parameters of one shape, L the workers of this process, and d a parameter's entries.
"""

from collections.abc import Mapping, Sequence
from functools import partial, reduce
from math import prod, sqrt
from typing import ClassVar, Literal, NamedTuple

import torch
from pydantic import Field
from torch import Tensor

from disttrain.compression.base import Bound, Compressor, Contraction, compressors, pack, unpack
from disttrain.compression.means.reducers import Exchange, ReduceRequest, ReduceResult, as_sent, averaged
from disttrain.compression.zeros import may_have_zeros
from disttrain.core.parameters import ParameterSlice
from disttrain.core.products import product
from disttrain.core.random import Stream, generator
from disttrain.worlds.messages import EMPTY_HEADER, Attendance, Header, Message
from disttrain.worlds.parts import cut
from disttrain.worlds.traffic import all_reduce_wire_bytes
from disttrain.worlds.weighing import Weights
from disttrain.worlds.world import World


class _Factors(NamedTuple):
    """The sizes of P ``[rows, rank]`` and Q ``[columns, rank]``."""

    rows: int
    columns: int
    rank: int


@compressors.register
class PowerSGD(Compressor, Exchange):
    """Matrices as products of two thin ones, which are all-reduced.

    PowerSGD is its own reducer, because the second factor depends on the mean of the first: a worker alone has no payload.
    """

    name: Literal["power_sgd"] = "power_sgd"
    rank: int = Field(4, ge=1)
    """Columns of the factors."""
    is_linear: ClassVar[bool] = True
    shared: ClassVar[tuple[str, ...]] = ("factor",)

    def bound(self, d: int) -> Bound:
        """δ is about rank / √d for a square matrix, in the mean over random factors; the worst factor would see nothing."""
        return Contraction(min(1.0, self.rank / sqrt(max(1, d))))

    def sizes(self, unit: ParameterSlice, num_workers: int) -> Mapping[str, int]:
        factors = self._factors(unit)
        return {} if factors is None else {"factor": factors.columns * factors.rank}

    def start(self, number: int, state: Mapping[str, Tensor], seed: int) -> None:
        """Draws the first Q of parameter ``number``, equal on all workers."""
        if "factor" in state:
            draw = torch.randn(state["factor"].shape, generator=generator(seed, Stream.COMPRESSION, worker=number), device="cpu")
            state["factor"].copy_(draw)

    def wire_bytes(self, units: Sequence[ParameterSlice], num_workers: int) -> int:
        """Counts the two all-reduces of float32, without the extra messages for scattered zeros."""
        p_entries = 0
        q_entries = 0
        for param in units:
            factors = self._factors(param)
            if factors is None:
                p_entries += param.numel
            else:
                p_entries += factors.rows * factors.rank
                q_entries += factors.columns * factors.rank
        return all_reduce_wire_bytes(4 * p_entries, num_workers) + all_reduce_wire_bytes(4 * q_entries, num_workers)

    def run(self, world: World, proposals: Sequence[ReduceRequest], weighing: Header = EMPTY_HEADER) -> list[ReduceResult]:
        """Makes one step of the iteration. In an elastic run, a worker that misses any of its messages counts as left out."""
        # The first all-reduce averages MᵢQ of matrices, and all other parameters as they are.
        firsts = [self._first(request) for request in proposals]
        matrices = [number for number, request in enumerate(proposals) if self._factors(request.param) is not None]
        announced = [_announce(proposals[number], first) if number in matrices else first for number, first in enumerate(firsts)]
        means, attendance = averaged(world, announced, weighing)
        results = [as_sent(mean, first) for mean, first in zip(means, firsts, strict=True)]  # final, except for matrices

        # Where a worker has announced scattered zeros, all send MᵢQ again, and find the zeros that they have in common.
        unchanged: dict[int, Tensor] = {}  # by a request's index, the entries that are zero on all workers
        with_zeros = _announced(means, matrices)
        if with_zeros:
            repeated, latest = averaged(world, [firsts[number] for number in with_zeros], weighing)
            attendance = latest.after(attendance)
            for number, mean in zip(with_zeros, repeated, strict=True):
                if attendance.contributors:
                    means[number] = mean
                    unchanged[number], latest = _zero_on_all(world, proposals[number].x, weighing)
                    attendance = latest.after(attendance)

        # The second all-reduce averages MᵢᵀP. The next step begins from that mean.
        if matrices and attendance.contributors:
            pairs = [self._second(proposals[number], means[number]) for number in matrices]
            mean_qs, latest = averaged(world, [own_q for _, own_q in pairs], weighing)
            attendance = latest.after(attendance)
            for number, (p, own_q), mean_q in zip(matrices, pairs, mean_qs, strict=True):
                proposals[number].new["factor"].copy_(mean_q)
                mean = _product(p, mean_q, unchanged.get(number))
                results[number] = ReduceResult.of(mean, partial(_add_product_, p, own_q, unchanged.get(number)))
        return [result._replace(attendance=attendance) for result in results]

    def _factors(self, param: ParameterSlice) -> _Factors | None:
        """Returns the rows, columns and rank of a parameter as a matrix; None if it is sent as it is."""
        if len(param.shape) < 2:
            return None
        rows = param.shape[0]
        columns = prod(param.shape[1:])
        rank = min(self.rank, rows, columns)
        return _Factors(rows, columns, rank) if rank * (rows + columns) < rows * columns else None

    def _first(self, request: ReduceRequest) -> Tensor:
        """Returns the flat MᵢQ of this process's workers, ``[c, L, rows · rank]``, or ``[c, L, d]`` if it is sent as it is."""
        x = request.x.to(request.sum_dtype)
        factors = self._factors(request.param)
        if factors is None:
            return x.clone()
        rows, columns, rank = factors
        return (x.unflatten(-1, (rows, columns)) @ request.old["factor"].unflatten(-1, (columns, rank))).flatten(-2)

    def _second(self, request: ReduceRequest, mean: Tensor) -> tuple[Tensor, Tensor]:
        """Returns P ``[c, 1, rows, rank]`` from the ``mean`` of all MᵢQ, and the flat Qᵢ = MᵢᵀP of this process's workers."""
        rows = request.param.shape[0]
        tall = mean.unflatten(-1, (rows, -1)).nan_to_num()
        nonzero_rows = tall.ne(0).any(-1, keepdim=True)
        orthonormal, triangular = torch.linalg.qr(tall)
        signs = 1 - 2 * (triangular.diagonal(dim1=-2, dim2=-1)[..., None, :] < 0)  # each device's QR may choose its own
        # QR does not keep rows of zeros, so they are restored. But a P of all zeros would make every later factor zero.
        kept_rows = nonzero_rows | ~nonzero_rows.any(-2, keepdim=True)
        p = orthonormal * (signs * kept_rows)
        own_q = request.x.to(p.dtype).unflatten(-1, (rows, -1)).mT @ p
        return p, own_q.flatten(-2)


def _announce(request: ReduceRequest, first: Tensor) -> Tensor:
    """Returns the first factors, as infinity for each matrix that has zeros outside its rows and columns of zeros."""
    if not may_have_zeros(request.x):
        return first
    zero = (request.x == 0).unflatten(-1, (request.param.shape[0], -1))
    scattered = zero & ~zero.all(-1, keepdim=True) & ~zero.all(-2, keepdim=True)
    return first.masked_fill(scattered.flatten(-2).any(-1, keepdim=True), torch.inf)


def _announced(means: Sequence[Tensor], matrices: Sequence[int]) -> list[int]:
    """Returns those of the ``matrices`` for which any worker has sent infinity. The host waits for a GPU once, for all."""
    if not matrices:
        return []
    are_infinite = torch.stack([means[number][..., 0].isposinf().any() for number in matrices]).tolist()
    return [number for number, is_infinite in zip(matrices, are_infinite, strict=True) if is_infinite]


def _zero_on_all(world: World, x: Tensor, header: Header) -> tuple[Tensor, Attendance]:
    """Finds the entries of ``x [c, L, d]`` that are zero on all workers, ``[c, 1, d]``. Each worker compares one part."""
    bits = pack((x == 0).transpose(0, 1).flatten(1), 1)
    if world.elastic:  # elastic workers cannot each compare a part
        rows, _, attendance = world.exchange_update(Message(bits, header=header._replace(work=None)))
        common_bits = reduce(torch.bitwise_and, rows, torch.full_like(bits[0], 0xFF))[None]
    else:
        own_part = reduce(torch.bitwise_and, world.transpose(cut(bits, world.size)).unbind(1))
        common_bits = world.gather(own_part).flatten(1)
        attendance = world.everybody(Weights(world.size))
    common = unpack(common_bits, x[:, 0].numel(), 1)
    return common.view(len(x), 1, -1).bool(), attendance


def _product(p: Tensor, factor: Tensor, unchanged: Tensor | None) -> Tensor:
    """Returns the flat PQᵀ, from ``p [c, 1, rows, rank]`` and ``factor [c, L, columns · rank]``; 0 where ``unchanged``."""
    whole = product(p, factor.unflatten(-1, (-1, p.shape[-1])).mT).flatten(-2)  # all workers must get the same bits
    return whole if unchanged is None else whole.mul_(~unchanged)


def _add_product_(p: Tensor, own: Tensor, unchanged: Tensor | None, out: Tensor, scale: float) -> None:
    out.add_(_product(p, own, unchanged), alpha=scale)
