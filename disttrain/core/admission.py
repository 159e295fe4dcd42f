"""Lists what a trained tensor may be. Every entry point calls :func:`admit`, which refuses anything else.

=============  ============================================================================================================
dtype          float64, float32, bfloat16 or float16; or a complex dtype, unless the model is sharded
layout         dense: not sparse, nested or a lazy conjugate
strides        any, such as those of ``channels_last``, as long as each entry has its own address
class          ``nn.Parameter``, a subclass that leaves the computing to torch, or FSDP2's DTensor
values         present: not lazy, and on the meta device only if the model is still to be sharded
shared memory  none with another trained parameter. One parameter may have several names
=============  ============================================================================================================

Sharding and simulating move the trained tensors, and whatever shared their memory would no longer follow them. There, they may
share none with a frozen parameter, a buffer or a view that a module keeps either.
"""

from collections import defaultdict
from collections.abc import Collection, Iterator, Mapping
from typing import NamedTuple

import torch
from torch import Tensor, nn
from torch.nn.parameter import is_lazy

from disttrain.core.dtensors import fsdp_modules_of, is_sharded
from disttrain.core.errors import UserError

REAL_DTYPES = (torch.float64, torch.float32, torch.bfloat16, torch.float16)
COMPLEX_DTYPES = (torch.complex128, torch.complex64, torch.complex32)


def admit(
    module: nn.Module, ignored: Collection[str] = (), will_be_sharded: bool = False, keeps_its_memory: bool = False
) -> None:
    """Raises a UserError, with a name and a fix, unless all trained parameters are allowed. The ``ignored`` are not checked.

    With ``keeps_its_memory``, as in a whole model, the parameters may share memory with tensors that are not trained.
    """
    trained = {
        name: parameter for name, parameter in module.named_parameters() if parameter.requires_grad and name not in ignored
    }
    _admit_each(trained, will_be_sharded or bool(fsdp_modules_of(module)))
    if keeps_its_memory:
        _refuse_shared_memory(trained, trained.keys())
    else:
        _refuse_views(module, trained)


def admit_more(trained: Mapping[str, Tensor]) -> None:
    """Like :func:`admit`, for a whole model's parameters, once its loop has added some. They may be outside the module."""
    _admit_each(trained, may_be_sharded=False)
    _refuse_shared_memory(trained, trained.keys())


def _admit_each(trained: Mapping[str, Tensor], may_be_sharded: bool) -> None:
    for name, tensor in trained.items():
        obstacle = _obstacle(tensor, may_be_sharded)
        if obstacle:
            raise UserError(f"the trained parameter {name} {obstacle}")


def _obstacle(tensor: Tensor, may_be_sharded: bool) -> str:
    """Returns what is wrong with a tensor, and the fix; empty if it is allowed."""
    if is_lazy(tensor):
        return "has no shape yet: call the model once before training begins, so that its lazy layers are built"
    if tensor.dtype not in REAL_DTYPES + COMPLEX_DTYPES:
        return f"has {tensor.dtype}, which cannot be averaged: keep it in float32 and convert it in forward, or freeze it"
    if tensor.is_complex() and may_be_sharded:
        return "is complex, and the model is sharded: store torch.view_as_real() of it, and call view_as_complex() in forward"
    if tensor.is_nested or tensor.layout != torch.strided:
        kind = "is nested" if tensor.is_nested else f"has the layout {tensor.layout}"
        return f"{kind}: train its values as a dense parameter and build it of them in forward, or freeze it"
    if is_sharded(tensor):
        return "" if may_be_sharded else "is a DTensor, which only FSDP2 may make: shard by fully_shard, or not at all"
    if _computes_by_itself(tensor):
        return (
            f"is a {type(tensor).__name__}, a tensor class with its own storage and operations: train a plain parameter and "
            "convert it in forward, or freeze it and train an adapter"
        )
    if tensor.device.type == "meta" and not may_be_sharded:
        return "is on the meta device, and has no values: load or initialise the weights first"
    if tensor.is_conj() or tensor.is_neg():
        return "is a lazy conjugate: make the parameter of tensor.resolve_conj().resolve_neg()"
    if _overlaps_itself(tensor):
        return "has entries that share their memory, as after expand(): make the parameter of tensor.clone().contiguous()"
    return ""


def _computes_by_itself(tensor: Tensor) -> bool:
    """Returns whether a tensor's class overrides torch's operations, unless all tensors on its device have that class."""
    if type(tensor).__torch_dispatch__ is Tensor.__torch_dispatch__:
        return False
    return type(tensor) is not type(torch.empty(0, device=tensor.device))


def _overlaps_itself(tensor: Tensor) -> bool:
    """Returns whether two entries may share memory: some axis has a stride below the span of the axes with smaller ones."""
    if not tensor.numel():
        return False
    axes = sorted((stride, size) for size, stride in zip(tensor.shape, tensor.stride(), strict=True) if size > 1)
    span = 1
    for stride, size in axes:
        if stride < span:
            return True
        span += stride * (size - 1)
    return False


# --- shared memory -----------------------------------------------------------------------------------------------------------


class _Span(NamedTuple):
    """The bytes of a storage from a tensor's first entry to its last."""

    start: int
    stop: int
    name: str


def _refuse_views(module: nn.Module, trained: Mapping[str, Tensor]) -> None:
    _refuse_shared_memory({**dict(module.named_parameters()), **dict(module.named_buffers()), **trained}, trained.keys())
    _refuse_kept_views(module, trained)


def _refuse_shared_memory(tensors: Mapping[str, Tensor], trained: Collection[str]) -> None:
    for one, other in _overlapping_spans(tensors):
        if (one.name in trained or other.name in trained) and _have_common_bytes(tensors, one, other):
            first, second = (one, other) if one.name in trained else (other, one)
            raise UserError(
                f"the trained parameter {first.name} shares its memory with {second.name}, which would not follow it: to tie "
                "them, assign the parameter itself, or compute the view in forward. Otherwise clone() one of them"
            )


def _overlapping_spans(tensors: Mapping[str, Tensor]) -> Iterator[tuple[_Span, _Span]]:
    """Yields the pairs of spans that overlap in one storage, each with the earlier one first."""
    by_storage: dict[int, list[_Span]] = defaultdict(list)
    for name, tensor in tensors.items():
        if _has_plain_memory(tensor):
            by_storage[tensor.untyped_storage()._cdata].append(_span_of(name, tensor))
    for spans in by_storage.values():
        earlier: list[_Span] = []
        for span in sorted(spans):
            earlier = [other for other in earlier if other.stop > span.start]
            yield from ((other, span) for other in earlier)
            earlier.append(span)


def _has_plain_memory(tensor: Tensor) -> bool:
    if is_lazy(tensor) or tensor.is_nested or tensor.layout != torch.strided or _computes_by_itself(tensor):
        return False
    return tensor.numel() > 0


def _span_of(name: str, tensor: Tensor) -> _Span:
    first = int(tensor.storage_offset())
    last = first + sum(stride * (size - 1) for size, stride in zip(tensor.shape, tensor.stride(), strict=True))
    return _Span(first * tensor.element_size(), (last + 1) * tensor.element_size(), name)


def _have_common_bytes(tensors: Mapping[str, Tensor], one: _Span, other: _Span) -> bool:
    """Returns whether two tensors share a byte; ``one`` starts first.

    Overlapping spans do not prove that, as a matrix's left and right half show. So this marks the bytes of ``one`` in a mask, and
    looks for a mark among the bytes of ``other``.
    """
    marks = torch.zeros(max(one.stop, other.stop) - one.start, dtype=torch.bool, device="cpu")

    def marks_of(span: _Span) -> Tensor:
        tensor = tensors[span.name]
        size = tensor.element_size()
        strides = [stride * size for stride in tensor.stride()]
        return marks.as_strided((*tensor.shape, size), (*strides, 1), span.start - one.start)

    marks_of(one).fill_(True)
    return bool(marks_of(other).any())


def _refuse_kept_views(module: nn.Module, trained: Mapping[str, Tensor]) -> None:
    """Refuses an attribute such as ``self.decoder = self.encoder.weight.T``, through which gradients flow."""
    names = {id(parameter): name for name, parameter in trained.items()}
    for path, part in module.named_modules():
        for attribute, value in vars(part).items():
            if isinstance(value, Tensor) and value.requires_grad and id(value._base) in names:
                view = f"{path}.{attribute}".lstrip(".")
                raise UserError(
                    f"{view} is a view of the trained parameter {names[id(value._base)]}, and would not follow it: "
                    "compute the view in forward, and keep it in no attribute"
                )
