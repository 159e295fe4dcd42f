"""Vectors as a compressor may meet them: of many sizes and dtypes, with ties, zeros, heavy tails and extreme magnitudes."""

from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, replace
from math import prod

import torch
from hypothesis import strategies as st
from torch import Tensor

from disttrain.compression import Compressor
from disttrain.core import random

Shape = tuple[int, ...]
DTYPES = (torch.float32, torch.float16, torch.bfloat16, torch.float64)
SEEDS = st.integers(0, 2**40)
SHAPES: tuple[Shape, ...] = ((1,), (2,), (7,), (16,), (33,), (97,), (255,), (256,), (257,), (16, 40), (16, 4, 3, 3), (4099,))


def gaussian(*shape: int, seed: int = 0, dtype: torch.dtype = torch.float64) -> Tensor:
    return torch.randn(shape, generator=torch.Generator().manual_seed(seed), dtype=torch.float64).to(dtype)


def keys(*shape: int, seed: int = 0) -> Tensor:
    """Returns a key for each vector, int64 ``[*shape]``."""
    return random.key(seed, random.Stream.COMPRESSION, 0, torch.arange(prod(shape)).view(shape))


def keys_for(compressor: Compressor, x: Tensor, seed: int = 0) -> Tensor | None:
    """Returns the keys for vectors ``[..., d]``. As in a run, only a random compressor gets any."""
    return keys(*x.shape[:-1], seed=seed) if compressor.is_random else None


def encoded(compressor: Compressor, x: Tensor, seed: int = 0) -> Tensor:
    return compressor.encode(x.clone(), keys_for(compressor, x, seed))


def decoded(compressor: Compressor, x: Tensor, seed: int = 0) -> Tensor:
    """Returns what becomes of vectors ``[..., d]``, each with a key of its own."""
    return compressor.decode(encoded(compressor, x, seed), x.shape[-1])


def _one_hot(x: Tensor) -> Tensor:
    middle = x.shape[-1] // 2
    result = torch.zeros_like(x)
    result[..., middle : middle + 1] = 3.0
    return result


PATTERNS: dict[str, Callable[[Tensor], Tensor]] = {
    "gaussian": lambda x: x,
    "heavy-tailed": lambda x: x**5,
    "equal": lambda x: torch.full_like(x, 0.7),
    "tied": lambda x: x.sign() * (1 + x.abs().floor()),
    "one-hot": _one_hot,
    "zero": torch.zeros_like,
    "partly zero": lambda x: x * (x.abs() > 0.7),
}
"""Functions that turn Gaussian vectors into other kinds."""
KINDS = (*PATTERNS, "small", "tiny", "huge")


@dataclass(frozen=True)
class TrialInput:
    """Describes ``rows`` vectors for a parameter of some ``shape``, and the range of magnitudes that the compressor supports."""

    shape: Shape
    smallest: float
    largest: float
    kind: str = "gaussian"
    dtype: torch.dtype = torch.float32
    rows: int = 3
    seed: int = 0

    @property
    def d(self) -> int:
        return prod(self.shape)

    def vectors(self) -> Tensor:
        """Returns new vectors ``[rows, d]``."""
        x = gaussian(self.rows, self.d, seed=self.seed)
        scales = {"small": 10 * self.smallest, "tiny": self.smallest / 10, "huge": self.largest / 10}
        x = x * scales[self.kind] if self.kind in scales else PATTERNS[self.kind](x)
        limit = min(self.largest, 0.9 * torch.finfo(self.dtype).max)
        return x.clamp(-limit, limit).to(self.dtype)

    def __str__(self) -> str:
        text = f"{self.kind} vectors, {self.dtype} [{self.rows}, {self.d}]"
        if len(self.shape) > 1:
            text += f", of a parameter {list(self.shape)}"
        if self.rows * self.d <= 16:
            text += f": {self.vectors().tolist()}"
        return text


def drawn_inputs(shapes: Sequence[Shape], smallest: float, largest: float) -> st.SearchStrategy[TrialInput]:
    return st.builds(
        TrialInput,
        shape=st.sampled_from(sorted(shapes, key=prod)),  # hypothesis shrinks towards the first
        smallest=st.just(smallest),
        largest=st.just(largest),
        kind=st.sampled_from(KINDS),
        dtype=st.sampled_from(DTYPES),
        rows=st.integers(1, 3),
        seed=SEEDS,
    )


def fixed_inputs(shapes: Sequence[Shape], smallest: float, largest: float) -> Iterator[TrialInput]:
    """Yields every shape, kind and dtype at least once. A few draws may miss some of them."""
    usual = TrialInput(usual_shape(shapes), smallest, largest)
    for shape in shapes:
        yield replace(usual, shape=shape)
    for kind in KINDS[1:]:
        yield replace(usual, kind=kind)
    for dtype in DTYPES[1:]:
        yield replace(usual, dtype=dtype)


def usual_shape(shapes: Sequence[Shape]) -> Shape:
    """Returns the shape that is nearest to a hundred entries, and is not empty."""
    return min(filter(prod, shapes), key=lambda shape: abs(prod(shape) - 100))
