"""Averages models so that each entry lies between the workers' values. An entry on which all agree then keeps its bits.

An all-reduce does not promise that: three thirds of a float, each rounded, need not add up to it. Here every worker receives one
part of all models, and clamps that part's mean to their range. That sends as much as an all-reduce of a vector that is padded to
equal parts.

:func:`bounded_mean` and :func:`guarded_mean` are blocking collectives, which all workers must call.
L counts the workers of this process.
"""

from torch import Tensor

from disttrain.worlds.messages import EMPTY_HEADER, Floats, Header, Message
from disttrain.worlds.parts import cut
from disttrain.worlds.weighing import rank_ordered_mean
from disttrain.worlds.world import World


def bounded_mean(world: World, x: Tensor, weights: Tensor | None = None) -> Tensor:
    """Averages ``x [L, d]`` over all workers to ``[1, d]``; with ``weights [L, 1]``, these are relative to each other."""
    if world.elastic and weights is None:
        return guarded_mean(world, x, EMPTY_HEADER, otherwise=x)
    if weights is None and _is_all_reduced(x.shape[1], world.size):
        return world.mean(x)
    terms = world.transpose(cut(x, world.size)).transpose(0, 1)  # [size, L, part]
    if weights is None:
        mean = rank_ordered_mean(terms)
    else:
        all_weights = world.gather(weights)[0, :, None]
        sum_dtype = x.dtype if x.element_size() >= 4 else weights.dtype
        mean = rank_ordered_mean((terms * all_weights).to(sum_dtype)) / rank_ordered_mean(all_weights.to(sum_dtype))
    mean = mean.to(x.dtype).clamp_(terms.amin(0), terms.amax(0))
    return world.gather(mean).flatten(1)[:, : x.shape[1]].contiguous()


def guarded_mean(world: World, x: Tensor, header: Header, otherwise: Tensor) -> Tensor:
    """Like :func:`bounded_mean`, but an elastic run may leave workers out. If it leaves out all, the result is ``otherwise``."""
    if not world.elastic:
        return bounded_mean(world, x)
    # Elastic workers cannot each average a part, so they send whole models.
    if world.is_private:  # a coordinator averages; in float64, it rounds far below the last bit of narrower floats
        message = Message(x.double(), Floats(), header)
    else:
        message = Message(x, header=header)
    rows, is_mean, attendance = world.exchange_update(message)
    if not attendance.contributors:
        return otherwise.clone()
    return rows.to(x.dtype) if is_mean else mean_between(rows)


def mean_between(rows: Tensor) -> Tensor:
    """Averages ``[n, d]`` to ``[1, d]``, and clamps each entry to the range of its n values."""
    return rank_ordered_mean(rows).clamp_(rows.amin(0), rows.amax(0))[None]


def sent_entries(d: int, num_workers: int) -> int:
    """Returns ``d`` plus the padding of :func:`bounded_mean`, which sends as much as an all-reduce of that many entries."""
    if _is_all_reduced(d, num_workers):
        return d
    padding = -d % num_workers
    return d + padding


def _is_all_reduced(d: int, num_workers: int) -> bool:
    """Whether a plain all-reduce is used: halving rounds nothing, and a very short vector's parts would be largely padding."""
    return num_workers <= 2 or d < 2 * num_workers
