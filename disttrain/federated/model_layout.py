"""Names the entries of a federated model's flat vectors, so that optimizers and files of weights need none of its code.

A model has up to three vectors::

    x            the trained parameters that all sites share. The algorithm sees only this one
    statistics   the buffers and frozen weights that are merged, such as BatchNorm's running statistics or a teacher. Under
                 every algorithm, the server averages the floats by the sites' rows, and merges integers by `integer_state.py`
    personal     the parameters and buffers that a site keeps to itself. They are part of its state, and are never sent

All vectors are of floats. They hold an integer tensor's bits in pieces of at most 16, which float32 represents exactly.
"""

import math
from collections.abc import Mapping, Sequence
from typing import Literal, Self

import torch
from pydantic import Field, NonNegativeInt, model_validator
from torch import Tensor

from disttrain.core.complex_pairs import as_reals, shape_as_reals
from disttrain.hub.protocol.messages import WireMessage
from disttrain.optim.base import Role

STATISTICS, PERSONAL = "statistics", "personal"
IntegerName = Literal["bool", "uint8", "int8", "int16", "int32", "int64", "uint16", "uint32", "uint64"]


class TensorEntry(WireMessage):
    name: str = Field(min_length=1, max_length=1000)
    shape: tuple[NonNegativeInt, ...] = Field(max_length=16)
    role: Role | None = None
    """How an optimizer treats a parameter. A buffer has none."""
    integer: IntegerName | None = None
    """The dtype of a tensor that is not of floats."""
    is_complex: bool = False
    """Whether the model has a complex tensor, of which ``shape`` and the vectors have the pairs of reals."""
    is_saved: bool = True
    """Whether files of weights have the tensor. They lack a non-persistent buffer."""

    @property
    def numel(self) -> int:
        return math.prod(self.shape)

    @property
    def size(self) -> int:
        """The number of entries that the tensor takes in a vector."""
        return self.numel * (1 if self.integer is None else max(1, self._dtype.itemsize // 2))

    @property
    def _dtype(self) -> torch.dtype:
        dtype: torch.dtype = getattr(torch, str(self.integer))
        return dtype

    @property
    def _piece_dtype(self) -> torch.dtype:
        return self._dtype if self._dtype.itemsize == 1 else torch.int16

    def encoded(self, tensor: Tensor, dtype: torch.dtype) -> Tensor:
        """Returns a tensor on the CPU as its part ``[size]`` of a vector."""
        if self.integer is None:
            return as_reals(tensor).to(dtype).flatten()
        dense = torch.empty(self.numel, dtype=self._dtype, device="cpu").copy_(tensor.flatten())
        return dense.view(self._piece_dtype).to(dtype)

    def decoded(self, part: Tensor) -> Tensor:
        """Undoes :meth:`encoded`. A tensor of floats is a view of ``part``."""
        if self.integer is None:
            return part.view(self.shape)
        return part.to(self._piece_dtype).view(self._dtype).view(self.shape)


def size_of(entries: Sequence[TensorEntry]) -> int:
    return sum(each.size for each in entries)


def views_of(entries: Sequence[TensorEntry], vector: Tensor) -> dict[str, Tensor]:
    """Returns the tensors inside a flat vector by name, as views. Only integer tensors are copies."""
    pieces = vector.split([each.size for each in entries]) if entries else ()
    return {each.name: each.decoded(piece) for each, piece in zip(entries, pieces, strict=True)}


class ModelLayout(WireMessage):
    """The tensors in each vector, in order.

    In ``statistics``, floats stand before integers. In ``personal``, the trained parameters stand before the other tensors.
    """

    shared: tuple[TensorEntry, ...] = Field(min_length=1)
    statistics: tuple[TensorEntry, ...] = ()
    personal: tuple[TensorEntry, ...] = ()
    dtype_name: Literal["float32", "float64"] = "float32"

    @model_validator(mode="after")
    def _has_each_name_once(self) -> Self:
        names = [each.name for entries in self.entries.values() for each in entries]
        if len(set(names)) < len(names) or "__metadata__" in names:
            raise ValueError("a tensor's name stands twice, or is reserved")
        return self

    @model_validator(mode="after")
    def _has_its_integers_in_place(self) -> Self:
        are_integers = [each.integer is not None for each in self.statistics]
        if are_integers != sorted(are_integers) or any(each.integer for each in self.shared):
            raise ValueError("integers stand among the trained parameters, or before floats")
        return self

    @property
    def integers(self) -> tuple[TensorEntry, ...]:
        """The entries at the end of ``statistics`` that are not averaged."""
        return tuple(each for each in self.statistics if each.integer is not None)

    @property
    def dtype(self) -> torch.dtype:
        return torch.float64 if self.dtype_name == "float64" else torch.float32

    @property
    def entries(self) -> dict[str, tuple[TensorEntry, ...]]:
        """The entries of each vector that the model has."""
        everything = {"x": self.shared, STATISTICS: self.statistics, PERSONAL: self.personal}
        return {name: entries for name, entries in everything.items() if entries}

    @property
    def common(self) -> Self:
        """The part that must be the same at all sites."""
        return self.model_copy(update={"personal": ()})

    def tensors(self, vectors: Mapping[str, Tensor]) -> dict[str, Tensor]:
        """Returns the tensors in those of the model's vectors that are given, as a file of weights has them."""
        given = [views_of(entries, vectors[name]) for name, entries in self.entries.items() if name in vectors]
        unsaved = {each.name for each in self.personal if not each.is_saved}
        saved = {name: tensor for tensors in given for name, tensor in tensors.items() if name not in unsaved}
        pairs = [each.name for entries in self.entries.values() for each in entries if each.is_complex and each.name in saved]
        return saved | {name: torch.view_as_complex(saved[name].clone()) for name in pairs}  # a clone begins at an even place

    def vectors(self, tensors: Mapping[str, Tensor]) -> dict[str, Tensor]:
        """Returns new vectors on the CPU. Raises a ValueError if a tensor is missing, or has another shape."""
        for each in (each for entries in self.entries.values() for each in entries):
            if each.name not in tensors or shape_as_reals(tensors[each.name]) != each.shape:
                raise ValueError(f"they are of another model, because they lack {each.name} of the shape {list(each.shape)}")
        return {
            name: torch.cat([each.encoded(tensors[each.name].detach().cpu(), self.dtype) for each in entries])
            for name, entries in self.entries.items()
        }


def model_in(vectors: Mapping[str, Tensor]) -> dict[str, Tensor]:
    """Returns the common model among the server's vectors."""
    return {name: vectors[name] for name in ("x", STATISTICS) if name in vectors}


def concatenated(vectors: Mapping[str, Tensor]) -> Tensor:
    return torch.cat(list(vectors.values()))


def divided_like(like: Mapping[str, Tensor], whole: Tensor) -> dict[str, Tensor]:
    """Undoes :func:`concatenated`. ``whole`` may also be its bytes."""
    pieces = whole.view(like["x"].dtype).split([len(each) for each in like.values()])
    return dict(zip(like, pieces, strict=True))
