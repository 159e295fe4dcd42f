"""The interface of a compressor: a pure function from vectors to bytes, and back to an approximation of them.

A compressor works on one parameter, or on a fixed block inside it, and never on one of DDP's buckets, whose borders move. Leading
axes are batch, so row r of a simulation is compressed exactly as worker r compresses alone. The first byte of a payload says
whether all of the input was finite: a quantizer would hide a NaN, and with it a worker that diverges.

An entry that is exactly zero decodes to exactly zero, so weights that no worker changes stay as they are.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from math import prod
from typing import ClassVar, Literal, NamedTuple

import numpy as np
import torch
from torch import Tensor

from disttrain.core.component import ComponentConfig, Registry
from disttrain.core.errors import UserError
from disttrain.core.tensors import fresh_zeros, is_on_cpu
from disttrain.worlds.parts import Parts


@dataclass(frozen=True)
class Contraction:
    """The error bound of a contractive compressor C: E‖C(x) − x‖² ≤ (1 − δ)‖x‖²."""

    delta: float


@dataclass(frozen=True)
class Variance:
    """The error bound of an unbiased compressor C: E C(x) = x and E‖C(x) − x‖² ≤ ω‖x‖²."""

    omega: float


Bound = Contraction | Variance


class Recurrence(NamedTuple):
    """A rule of error feedback as two coefficients, so that a compressor C can apply it while it encodes a gradient g.

    The rule has the state ``error`` e, the state ``estimate`` h, or both; a missing one counts as zero. It sends q = C(g − h +
    fed_back · e); then e ← g − h + kept · e − q, and h ← h + q.
    """

    fed_back: float = 0.0
    kept: float = 0.0


class MissingMethod(UserError, NotImplementedError):
    """A compressor lacks a method that the run needs."""


def _missing(compressor: "Compressor", method: str) -> MissingMethod:
    return MissingMethod(f"the compressor {type(compressor).__name__} must define {method}; see docs/extend.md")


class Compressor(ComponentConfig):
    """Turns vectors ``[..., d]`` into payloads whose length depends on ``d`` alone.

    A compressor consists of its settings, so it is its own config, which a file gives as ``{name: int8, block: 64}``.
    It keeps no state, so a lane's thread and the training loop's may both call it.

    A subclass has a ``name``, and defines ``encode``, ``decode``, ``payload_bytes`` and ``bound``. A payload's first byte is its
    status byte: 1 if the vector was finite, and otherwise 0. docs/extend.md has the whole contract.
    """

    is_random: ClassVar[bool] = False
    """Whether the compressor draws random numbers. ``encode`` then needs ``keys``: a seed for each vector."""
    is_linear: ClassVar[bool] = False
    """Whether payloads could be summed instead of gathered."""
    has_level_zero: ClassVar[bool] = True
    """Whether small entries beside large ones become zero. If not, an error that is fed back never comes to rest."""
    fuses_feedback: ClassVar[bool] = False
    """Whether the compressor has :meth:`encode_with_feedback_`."""
    decodes_senders_together: ClassVar[bool] = False
    """Whether a GPU decodes all senders' payloads at once for a mean, so that its launches do not grow with them."""

    def __str__(self) -> str:
        settings = ", ".join(f"{key}={value}" for key, value in self if key != "name")
        return f"{self.name}({settings})"

    def for_shape(self, shape: Sequence[int]) -> "Compressor":
        """Returns the compressor for the flattened vector of a parameter. Most treat all shapes alike, and return themselves.

        One that needs the matrix's rows overrides the next two methods. They are separate because a message's description
        (`means/codecs.py`) has only the number of columns, and no shape.
        """
        return self.with_columns(self.columns_for(shape))

    def columns_for(self, shape: Sequence[int]) -> int:
        """Returns the length of the rows in which a parameter is compressed; 0 if it is not compressed by rows."""
        return 0

    def with_columns(self, columns: int) -> "Compressor":
        """Returns the compressor for vectors with rows of this length, which :meth:`columns_for` has returned."""
        return self

    def bytes_for(self, shape: Sequence[int]) -> int:
        return self.for_shape(shape).payload_bytes(prod(shape))

    def parts(self, shape: Sequence[int], count: int) -> Parts:
        """Returns how a parameter is cut if ``count`` workers each average one part of it."""
        return Parts.flat(prod(shape), count)

    def bound(self, d: int) -> Bound:
        """Returns the error bound for vectors of ``d`` entries, up to rounding in float32 and without denormal entries."""
        raise _missing(self, "bound(d), which returns Contraction(delta), or Variance(omega) if it is unbiased")

    @property
    def nominal_delta(self) -> float:
        """The δ of :class:`Contraction` for a long vector: the share of ‖x‖² that is kept. EControl's η defaults to it."""
        bound = self.bound(2**20)
        return bound.delta if isinstance(bound, Contraction) else 1 / (1 + bound.omega)

    def payload_bytes(self, d: int) -> int:
        """Returns the length of the payload for ``d`` entries, including the status byte."""
        raise _missing(self, "payload_bytes(d), which returns a payload's length")

    def encode(self, x: Tensor, keys: Tensor | None = None) -> Tensor:
        """Compresses floats ``[..., d]`` to uint8 ``[..., payload_bytes(d)]``; random ones need ``keys``, int64 ``[...]``."""
        raise _missing(self, "encode(x, keys=None), which returns payloads of uint8")

    def encode_with_feedback_(self, g: Tensor, rule: Recurrence, old: Mapping[str, Tensor], new: Mapping[str, Tensor]) -> Tensor:
        """Compresses what a ``rule`` sends for ``g``, and writes its ``new`` states, which are float32 and shaped like ``g``."""
        raise _missing(self, "encode_with_feedback_(), because it sets fuses_feedback")

    def decode(self, payload: Tensor, d: int) -> Tensor:
        """Expands uint8 ``[..., payload_bytes(d)]`` to floats ``[..., d]``; all NaN where the input was not finite."""
        raise _missing(self, "decode(payload, d), which returns floats")

    def norm_of(self, payload: Tensor, d: int) -> float:
        """Estimates the Euclidean norm of all that ``payload [..., bytes]`` decodes to, for the guards of an elastic run."""
        return float(torch.linalg.vector_norm(self.decode(payload, d).float()))

    def add_decoded_(self, out: Tensor, payload: Tensor, scale: float = 1.0) -> None:
        """``out [..., d] += scale · decode(payload)``; if the input was not finite, at least one entry becomes NaN."""
        out.add_(self.decode(payload, out.shape[-1]).to(out.dtype), alpha=scale)

    def add_decoded_mean_(self, out: Tensor, payloads: Tensor, weights: Sequence[float] | None = None) -> None:
        """``out [..., d] +=`` the mean of decoded ``payloads [..., n, payload_bytes(d)]``, added in the senders' order.

        The n ``weights`` add up to 1; None: they are equal.
        """
        n = payloads.shape[-2]
        for payload, weight in zip(payloads.unbind(-2), weights or [1 / n] * n, strict=True):
            out += self.decode(payload, out.shape[-1]).to(out.dtype) * weight

    def decode_mean(
        self, payloads: Tensor, d: int, dtype: torch.dtype, in_any_order: bool = False, out: Tensor | None = None
    ) -> Tensor:
        """Returns the mean ``[..., d]`` of equally weighted ``payloads [..., n, payload_bytes(d)]`` that :meth:`encode` has made.

        The result is bitwise that of :meth:`add_decoded_mean_` on zeros. With ``in_any_order``, the senders may be added
        in another order, which rounds differently. If ``out`` is given, it is overwritten and returned.
        """
        if in_any_order and self.decodes_senders_together and not is_on_cpu(payloads):
            mean = self.decode(payloads, d).mean(-2, dtype=dtype)
            return mean if out is None else out.copy_(mean)
        if out is None:
            mean = fresh_zeros(payloads[..., 0, :1].expand(*payloads.shape[:-2], d), dtype)  # the view only gives the shape
        else:
            mean = out.zero_()
        self.add_decoded_mean_(mean, payloads)
        return mean


compressors = Registry(Compressor, "compressor")
"""The compressors that a config can name. ``@compressors.register`` adds a class."""


STATUS_BYTES = 1
FINITE = 1
NO_SPIKE = 2
"""A compressor writes the status byte 0 or ``FINITE``. A reducer raises ``FINITE`` to ``NO_SPIKE`` unless the gradient is far
larger than the recent ones: see `feedback/spikes.py`."""


def is_built_in(component: ComponentConfig) -> bool:
    """Whether a compressor or a rule is one of this package's, and no user's class or subclass."""
    return type(component).__module__.startswith("disttrain.compression.")


def header(finite: Tensor) -> Tensor:
    """Returns the payloads' status bytes, uint8 ``[..., 1]``, that say which inputs were ``finite [...]``."""
    flags = finite.view(torch.uint8) if finite.dtype == torch.bool else finite.to(torch.uint8)
    return flags[..., None]


def is_finite(payload: Tensor) -> Tensor:
    """Whether the inputs of payloads ``[..., b]`` were finite, by their status bytes: booleans ``[...]``."""
    return payload[..., 0] != 0


def all_finite(x: Tensor) -> Tensor:
    """Whether vectors ``[..., d]`` are finite: booleans ``[...]``, an order of magnitude faster than ``isfinite().all(-1)``."""
    return (x * 0).sum(-1) == 0  # infinity · 0 is NaN


def nan_unless_finite(values: Tensor, payload: Tensor) -> Tensor:
    """Sets ``values [..., d]`` to NaN, in place, where the payload's status byte says that the input was not finite."""
    factor = torch.where(payload[..., :1] != 0, 1.0, torch.nan)
    return values.mul_(factor.to(values.dtype))  # leaves other bits alone; ten times as fast as masked_fill_


def weighted_(values: Tensor, weights: Sequence[float] | None) -> Tensor:
    """Multiplies the ``values [..., n, m]`` of n senders by their weights, in place; None: by 1 / n."""
    if weights is None:
        return values.mul_(1 / values.shape[-2])
    factors = torch.tensor(weights, dtype=values.dtype, device="cpu")[:, None]
    return values.mul_(factors.to(values.device, non_blocking=True))


def to_bytes(x: Tensor) -> Tensor:
    """Returns the bytes of ``x [..., n]``: uint8 ``[..., n · itemsize]``."""
    return x.contiguous().view(torch.uint8)


def from_bytes(part: Tensor, dtype: torch.dtype) -> Tensor:
    """Returns a copy of the numbers in a payload's ``part``; the reverse of :func:`to_bytes`."""
    if part.shape[-1] == 0:  # its strides are too short to be viewed
        return torch.empty(part.shape, dtype=dtype, device=part.device)
    # A slice with one row counts as contiguous whatever its offset, yet cannot be viewed as a wider dtype: copy it.
    return part.clone(memory_format=torch.contiguous_format).view(dtype)


def ceil_div(numerator: int, denominator: int) -> int:
    return -(-numerator // denominator)


def packed_bytes(n: int, bits: int) -> int:
    return ceil_div(n * bits, 8)


def pack(x: Tensor, bits: int) -> Tensor:
    """Packs integers ``[..., n]`` in [0, 2^bits) into uint8 ``[..., ⌈n · bits / 8⌉]``, the first in the lowest bits.

    ``bits`` is 1, 2, 4 or 8.
    """
    x = x.view(torch.uint8) if x.dtype == torch.bool else x.to(torch.uint8)
    if bits == 8:
        return x
    if bits == 1 and x.device.type == "cpu":  # numpy's is twenty times as fast
        return torch.from_numpy(np.packbits(x.numpy(), axis=-1, bitorder="little"))
    per_byte = 8 // bits
    parts = torch.nn.functional.pad(x, (0, -x.shape[-1] % per_byte)).unflatten(-1, (-1, per_byte))
    packed: Tensor = parts[..., 0].clone()
    for index in range(1, per_byte):
        packed |= parts[..., index] << (bits * index)
    return packed


def unpack(packed: Tensor, n: int, bits: int) -> Tensor:
    """Unpacks uint8 ``[..., ⌈n · bits / 8⌉]`` into uint8 integers ``[..., n]``."""
    if bits == 8:
        return packed
    if bits == 1 and packed.device.type == "cpu":
        return torch.from_numpy(np.unpackbits(packed.numpy(), axis=-1, count=n, bitorder="little"))
    parts = [(packed >> (bits * index)) & (2**bits - 1) for index in range(8 // bits)]
    return torch.stack(parts, dim=-1).flatten(-2)[..., :n]


DTYPES = {"bf16": torch.bfloat16, "fp16": torch.float16, "fp32": torch.float32, "fp64": torch.float64}


class _Floats(Compressor):
    """Sends every entry as a float. Payload: status byte, then d floats."""

    sent_dtype: ClassVar[torch.dtype] = torch.float32
    decodes_senders_together: ClassVar[bool] = True

    def payload_bytes(self, d: int) -> int:
        return STATUS_BYTES + d * self.sent_dtype.itemsize

    def encode(self, x: Tensor, keys: Tensor | None = None) -> Tensor:
        rounded = x.to(self.sent_dtype)
        return torch.cat([header(all_finite(rounded)), to_bytes(rounded)], dim=-1)

    def decode(self, payload: Tensor, d: int) -> Tensor:
        floats = from_bytes(payload[..., STATUS_BYTES:], self.sent_dtype)
        return nan_unless_finite(floats.to(torch.promote_types(self.sent_dtype, torch.float32)), payload)

    def bound(self, d: int) -> Bound:
        """Relative errors are at most 2⁻⁸ for bf16 and 2⁻¹¹ for fp16, within its range; float32 counts as exact."""
        relative_error = torch.finfo(self.sent_dtype).eps / 2 if self.sent_dtype.itemsize < 4 else 0.0
        return Contraction(1 - relative_error**2)


@compressors.register
class Identity(_Floats):
    """No compression."""

    name: Literal["identity"] = "identity"
    is_linear: ClassVar[bool] = True


@compressors.register
class Cast(_Floats):
    """Every entry rounded to 16 bits, or to another ``dtype``."""

    name: Literal["cast"] = "cast"
    dtype: Literal["bf16", "fp16", "fp32", "fp64"] = "bf16"
    """bf16 has float32's range. fp16 has three bits more precision, and overflows beyond 65,504: the step is then non-finite.
    fp32 and fp64 round nothing, for comparisons."""

    @property
    def sent_dtype(self) -> torch.dtype:  # type: ignore[override]
        return DTYPES[self.dtype]
