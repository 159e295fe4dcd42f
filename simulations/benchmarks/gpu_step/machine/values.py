"""Guesses what the host reads from tensors that have no values: that all is finite, and that every parameter was used.

Each allocation has one value. That is a constant, such as a loss scale or a flag, or :data:`DATA`. Data count as 1 where they are
compared or read. So a flag is right whichever way round the product has it.
"""

from collections.abc import Callable, Sequence
from typing import Any

import torch
from torch import Tensor
from torch.utils._pytree import tree_map_only

Value = bool | int | float | None
DATA = None
FILLED = {"zero_": 0, "zeros": 0, "zeros_like": 0, "new_zeros": 0, "ones": 1, "ones_like": 1, "new_ones": 1}
FILLED_BY_ARGUMENT = {"scalar_tensor": 0, "fill_": 1, "full": 1, "full_like": 1, "new_full": 2}
KEEPING = {
    "_to_copy", "all", "amax", "amin", "any", "clone", "gather", "index", "index_select", "max", "mean", "min", "repeat"
}  # fmt: skip
"""Operations whose result has the value of their first argument."""


class Contents:
    """The value of an allocation. ``exact`` has all entries of a small one that the host has written, until it changes."""

    __slots__ = ("_dtype", "_num_bytes", "_value", "exact", "num_writes")

    def __init__(self, num_bytes: int) -> None:
        self._num_bytes = num_bytes
        self._value: Value = DATA
        self._dtype: torch.dtype | None = None  # None until something is written
        self.exact: Tensor | None = None
        self.num_writes = 0

    def value(self, view: Tensor) -> Value:
        return self._value if view.dtype == self._dtype or not self._value else DATA

    def write(self, view: Tensor, value: Value) -> None:
        is_all = self._dtype is None or view.nbytes >= self._num_bytes
        self._value = value if is_all or value == self.value(view) else DATA
        self._dtype = view.dtype
        self.exact = None
        self.num_writes += 1


def as_read(value: Value, dtype: torch.dtype) -> bool | int | float:
    """Returns the number that the host gets."""
    number = 1 if value is DATA else value
    return bool(number) if dtype == torch.bool else float(number) if dtype.is_floating_point else int(number)


def common(values: Sequence[Value]) -> Value:
    return values[0] if len(set(values)) == 1 else DATA


def result_value(function: Any, args: Any, kwargs: dict[str, Any], result: Tensor, value_of: Callable[[Tensor], Value]) -> Value:
    """Returns the value of an operation's first ``result``."""
    name = function.overloadpacket.__name__
    if name in FILLED:
        return FILLED[name]
    if name in FILLED_BY_ARGUMENT or name == "copy_":
        given = args[FILLED_BY_ARGUMENT.get(name, 1)]
        value = value_of(given) if isinstance(given, Tensor) else given
    elif name in ("cat", "stack"):
        value = common([value_of(each) for each in args[0]])
    elif torch.Tag.pointwise in function.tags or name == "masked_fill_":
        value = _pointwise(function, args, kwargs, result, value_of)
    elif name in KEEPING:
        value = value_of(args[0])
    elif name == "sum" and value_of(args[0]) is not DATA:
        value = value_of(args[0]) * (args[0].numel() // max(1, result.numel()))
    else:
        value = DATA
    return DATA if value is DATA else as_read(value, result.dtype)


def _pointwise(function: Any, args: Any, kwargs: dict[str, Any], result: Tensor, value_of: Callable[[Tensor], Value]) -> Value:
    values = [value_of(each) if isinstance(each, Tensor) else each for each in args]
    has_data = any(isinstance(each, Tensor) and value is DATA for each, value in zip(args, values, strict=True))
    if has_data and result.dtype != torch.bool:
        return 0 if function.overloadpacket.__name__ in ("mul", "mul_") and 0 in values else DATA

    def one_entry(tensor: Tensor) -> Tensor:
        return torch.tensor([as_read(value_of(tensor), tensor.dtype)], device="cpu").to(tensor.dtype)

    args, kwargs = tree_map_only(Tensor, one_entry, (args, kwargs))
    computed = function(*args, **kwargs)
    return computed.item() if isinstance(computed, Tensor) else DATA
