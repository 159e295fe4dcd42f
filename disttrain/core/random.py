"""Counter-based randomness. Every draw has its own key, so no result depends on the order of draws or on the machine.

A key is a 63-bit integer, hashed from four words:

    seed, stream (what the draw is for), round (when), worker (for whom)

No state is carried from draw to draw. Resuming at round 1000 therefore needs no saved state. A simulation, which hashes a tensor
of all workers at once, draws in row r what worker r would draw alone.

The words are absorbed one by one, ``state ← mix(state + γ + word)`` modulo 2⁶⁴, where γ and mix are those of SplitMix64 (Steele,
Lea and Flood, "Fast splittable pseudorandom number generators", OOPSLA 2014; mix is Stafford's variant 13). Each step is a
bijection. Keys that differ in only one word therefore never collide, except through the sign bit, which is dropped.
"""

import math
import random
from collections.abc import Iterator
from contextlib import contextmanager
from enum import IntEnum
from typing import TypeAlias, overload

import numpy as np
import torch
from torch import Tensor

SEED_STRIDE = 1_000_003
"""The distance between two workers' seeds in :func:`seed_of`."""

Word: TypeAlias = int | Tensor


class Stream(IntEnum):
    """The purpose of a draw. Never change a number: old runs would no longer repeat."""

    INIT = 0  # the initial parameters
    DATA = 1  # synthetic data
    WORKER = 2  # a worker's own randomness during training, such as dropout
    ORDER = 3  # the order in which samples are visited
    PARTITION = 4  # which worker owns which samples
    COMPRESSION = 5  # the randomness of compressors
    TOPOLOGY = 6  # the topology of a round of gossip
    COMMUNICATION = 7  # the pairs that exchange in a round of gossip
    COHORT = 8  # the clients that a server selects in a round
    BATCHES = 9  # the samples of a client's local steps
    LARGE_BATCH = 10  # the samples of a client's large batch
    COIN = 11  # a client's random choices in a round
    DROPOUT = 12  # whether a client fails to answer
    LATENCY = 13  # a client's latency
    NOISE_UP = 14  # the noise of a client's uplink
    NOISE_DOWN = 15  # the noise of a client's downlink
    CURRICULUM = 16  # a client's random order of its samples
    DIRECTION = 17  # the direction in which workers compare losses


@overload
def key(seed: int, stream: int, round: int = 0, worker: int = 0) -> int: ...
@overload
def key(seed: int, stream: int, round: Word, worker: Tensor) -> Tensor: ...
@overload
def key(seed: int, stream: int, round: Tensor, worker: int = 0) -> Tensor: ...
def key(seed: int, stream: int, round: Word = 0, worker: Word = 0) -> Word:
    """The key of one draw, in [0, 2⁶³): an int, or an int64 tensor if ``round`` or ``worker`` is one, such as ``world.ids [L]``.

    ``round`` may also be a step or an epoch, and ``worker`` any number that tells a round's draws apart.
    """
    state = _absorb(_absorb(0, seed), stream)
    for word in (round, worker):
        if isinstance(word, Tensor) and word.dtype != torch.int64:  # a narrower type would overflow differently
            raise TypeError(f"random.key needs int64 tensors, got {word.dtype}")
        state = _absorb(state, word)
    return state & 0x7FFF_FFFF_FFFF_FFFF


def generator(seed: int, stream: int, round: int = 0, worker: int = 0) -> torch.Generator:
    """A new CPU generator, seeded with this draw's key.

    torch's CPU generator (a Mersenne twister) uses only the low 32 bits of its seed, so among 77,000 generators two are likely to
    be the same. For many small draws, such as one per worker and round, use `key` and `bits` instead.
    """
    return torch.Generator().manual_seed(key(seed, stream, round, worker))


def bits(keys: Tensor, n: int, start: int = 0) -> Tensor:
    """n draws for each key: int64 ``[...]`` to int64 ``[..., n]``, uniform in [0, 2⁶³), the same on every device.

    The first ``start`` draws are skipped, so that a long vector can be drawn in chunks.
    """
    numbers = torch.arange(start, start + n, dtype=torch.int64, device=keys.device)
    drawn = _absorb(keys[..., None], numbers)
    assert isinstance(drawn, Tensor)
    return drawn & 0x7FFF_FFFF_FFFF_FFFF


def uniform(keys: Tensor, n: int, start: int = 0) -> Tensor:
    """n draws for each key: int64 ``[...]`` to float32 ``[..., n]``, uniform multiples of 2⁻²⁴ in [0, 1); as in `bits`."""
    return (bits(keys, n, start) >> 39).float().mul_(2.0**-24)


def normal(keys: Tensor, n: int, start: int = 0) -> Tensor:
    """n draws for each key: int64 ``[...]`` to float64 ``[..., n]``, standard normal (Box and Muller, one of each pair)."""
    uniforms = (bits(keys, 2 * n, 2 * start).double() + 0.5) / 2.0**63  # never 0, which has no logarithm
    first, second = uniforms.unflatten(-1, (n, 2)).unbind(-1)
    return (-2 * first.log()).clamp_min(0).sqrt() * (2 * math.pi * second).cos()


def _wrap(x: Word) -> Word:
    """``x`` modulo 2⁶⁴ as a signed 64-bit integer. A tensor's arithmetic wraps in the same way by itself."""
    return x if isinstance(x, Tensor) else (x + 2**63) % 2**64 - 2**63


GAMMA = _wrap(0x9E3779B97F4A7C15)
MULTIPLIERS = _wrap(0xBF58476D1CE4E5B9), _wrap(0x94D049BB133111EB)


def _absorb(state: Word, word: Word) -> Word:
    # Wrap before adding: an int that does not fit into 64 bits cannot be added to a tensor.
    return _mix(_wrap(_wrap(state + GAMMA) + _wrap(word)))


def _mix(z: Word) -> Word:
    """A bijection of 64-bit integers. Flipping a bit of ``z`` flips each bit of the result for half of all ``z``."""
    z = _wrap((z ^ _shift(z, 30)) * MULTIPLIERS[0])
    z = _wrap((z ^ _shift(z, 27)) * MULTIPLIERS[1])
    return z ^ _shift(z, 31)


def _shift(z: Word, bits: int) -> Word:
    """``z`` shifted right as an unsigned integer. ``>>`` alone would fill in copies of the sign."""
    return (z >> bits) & ((1 << (64 - bits)) - 1)


def seed_model(seed: int) -> None:
    torch.manual_seed(key(seed, Stream.INIT))


def seed_worker(seed: int, worker: int) -> None:
    """Seeds the randomness during training (dropout, a user's augmentation): different on every worker."""
    own = key(seed, Stream.WORKER, worker=worker)
    torch.manual_seed(own)
    random.seed(own)
    np.random.seed(own % 2**32)


def seed_of(seed: int, worker: int) -> int:
    """Returns a seed for a site, given its ``worker`` number in the run's log.

    That number is new after a restart, so a restarted site does not draw its first samples again.
    """
    return (seed + SEED_STRIDE * worker) % 2**32 if worker else seed


@contextmanager
def preserved_random_state() -> Iterator[None]:
    """Context that restores the global generators of Python, numpy and torch's CPU. It never touches a GPU."""
    python_state = random.getstate()
    numpy_state = np.random.get_state()
    torch_state = torch.get_rng_state()
    try:
        yield
    finally:
        random.setstate(python_state)
        np.random.set_state(numpy_state)
        torch.set_rng_state(torch_state)
