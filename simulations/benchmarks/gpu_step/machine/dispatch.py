"""Sees each of torch's operations, gives it results of the right shapes, and records what a GPU would do for it.

Torch finds many shapes in slow Python. So the :class:`Plan` of an operation is kept for all calls with such arguments.
"""

import threading
from collections.abc import Iterable
from functools import cache
from math import prod
from typing import Any, NamedTuple

import torch
from torch import Tensor
from torch.distributed._functional_collectives import AsyncCollectiveTensor
from torch.distributed.tensor import DTensor
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils._pytree import tree_leaves, tree_map_only

from simulations.benchmarks.gpu_step.costs import COSTS
from simulations.benchmarks.gpu_step.machine import copies, groups
from simulations.benchmarks.gpu_step.machine.copies import SMALL_BYTES, value_of
from simulations.benchmarks.gpu_step.machine.devices import CUDA, touch
from simulations.benchmarks.gpu_step.machine.kernels import Cost, cost_of, launch_kernel, takes_only_a_shape
from simulations.benchmarks.gpu_step.machine.recorder import RECORDER
from simulations.benchmarks.gpu_step.machine.tensors import (
    CPU,
    META,
    allocate,
    extents_of,
    follow_a_resize,
    has_no_values,
    memory_of,
    undisguised,
)
from simulations.benchmarks.gpu_step.machine.values import DATA, Value, as_read, result_value
from simulations.benchmarks.gpu_step.trace import Kind
from tests.fake_cuda import ANSWERS, INDEXING, NO_KERNEL, device_guard

LARGE_BYTES = 2**25
"""A new tensor on the host has no memory from this size on. Metadata of 512 workers must still fit."""
SIZED = {"empty": 0, "empty_strided": 0, "zeros": 0, "ones": 0, "full": 0, "new_empty": 1, "new_zeros": 1, "new_full": 1}
"""The operations that make a tensor, and the place of its shape among their arguments."""
UNDECLARED_VIEWS = {"_unsafe_view", "unsafe_split", "unsafe_split_with_sizes", "unsafe_chunk"}
RESIZING = {"resize_", "resize_as_"}
KEEPING_VALUES = {"_amp_foreach_non_finite_check_and_unscale_", "_amp_update_scale_"}
_FAKE = torch._C._TorchDispatchModeKey.FAKE


class Operation(NamedTuple):
    name: str
    is_view: bool
    changed: tuple[int | str, ...]
    """The places of the arguments that it writes to, or the names of those that are keywords."""


class New(NamedTuple):
    shape: torch.Size
    stride: tuple[int, ...]
    dtype: torch.dtype


class Given(NamedTuple):
    """A result that is one of the operation's tensors, by its number."""

    number: int


class Plan(NamedTuple):
    results: Any
    """What the operation returns, with a :class:`New` or a :class:`Given` for each tensor."""
    value: Value
    cost: Cost


_plans: dict[Any, Plan] = {}


@cache
def _operation(function: Any) -> Operation:
    name, arguments = function.overloadpacket.__name__, function._schema.arguments
    is_view = function.is_view or name in UNDECLARED_VIEWS or (torch.Tag.inplace_view in function.tags)
    written = [(place, each) for place, each in enumerate(arguments) if each.alias_info is not None and each.alias_info.is_write]
    return Operation(name, is_view, tuple(each.name if each.kwarg_only else place for place, each in written))


class Dispatch(TorchDispatchMode):
    @classmethod
    def _should_skip_dynamo(cls) -> bool:
        return False

    def __torch_dispatch__(self, function: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        kwargs = kwargs or {}
        if DTensor in types:
            if not _needs_only_shards(function, args):
                return NotImplemented  # DTensor comes back with operations on its shards
            args, kwargs = tree_map_only(DTensor, lambda each: each._local_tensor, (args, kwargs))
        if AsyncCollectiveTensor in types:  # an older torch wraps a collective's result, for which nobody needs to wait here
            args, kwargs = tree_map_only(AsyncCollectiveTensor, lambda each: each.elem, (args, kwargs))
        if torch._C._get_dispatch_mode(_FAKE) is not None:  # DTensor looks for the shapes of results
            return function(*args, **kwargs)
        if function.namespace == "_c10d_functional":
            return groups.functional(function, args)
        operation = _operation(function)
        if operation.is_view or function.namespace == "profiler":
            result = function(*args, **kwargs)
            if operation.name in RESIZING:
                follow_a_resize(result.untyped_storage())
            RECORDER.work(COSTS.OPERATION_SECONDS + (len(result) * COSTS.LISTED_TENSOR_SECONDS if type(result) is list else 0))
            return result
        if operation.name == "all_gather_copy_in":  # FSDP's own, which is a _foreach_copy_ into a part of its output
            own, _ = function(*args, **kwargs)
            self.__torch_dispatch__(torch.ops.aten._foreach_copy_.default, (), (own.split(args[2]), args[0]))
            return own, args[1]
        return _run(function, operation, args, kwargs)


def _needs_only_shards(function: Any, args: Any) -> bool:
    """Says whether an operation changes lists of tensors that are all sharded alike, as an optimizer's does.

    DTensor finds that out in quadratic time, which is minutes for 3,000 tensors.
    """
    if function._schema.returns or not _operation(function).name.startswith(("_fused_", "_foreach_")):
        return False
    placements = {each.placements for each in tree_leaves(args) if isinstance(each, DTensor)}
    return len(placements) == 1 and not any(each.is_partial() for each in placements.pop())


def _run(function: Any, operation: Operation, args: Any, kwargs: dict[str, Any]) -> Any:
    name, tensors = operation.name, list[Tensor]()
    key = (function, _describe(args, tensors), tuple(kwargs), _describe(kwargs.values(), tensors))
    RECORDER.work(COSTS.OPERATION_SECONDS + max(0, len(tensors) - 3) * COSTS.LISTED_TENSOR_SECONDS)
    if name in ("is_pinned", "_pin_memory"):
        return _pinning(name, args[0])
    memories = [memory_of(each) for each in tensors if has_no_values(each)]
    source = CUDA if any(memory.device is CUDA for memory in memories) else CPU
    device = _device_of_the_result(kwargs.get("device"), source, has_tensors=bool(tensors))
    if device is CUDA or source is CUDA:
        named = kwargs.get("device")
        touch(named if named is not None and named.type == "cuda" else CUDA)
    if name == "_to_copy" and device is not source:
        return copies.to_copy(args[0], device, kwargs)
    if name == "copy_" and args[0].is_cuda != args[1].is_cuda:
        return copies.copy_(*args, **kwargs)
    if device is CPU:
        return _on_the_host(function, operation, args, kwargs, tensors, key if memories else None)
    if name in ANSWERS or name in INDEXING:
        return _with_a_read(function, operation, args, kwargs, tensors, key)
    return _on_the_gpu(function, operation, args, kwargs, tensors, key)


def _describe(values: Any, tensors: list[Tensor]) -> tuple[Any, ...]:
    """Returns all that a plan depends on, and appends the tensors among ``values`` to ``tensors``."""
    described = []
    for value in values:
        if isinstance(value, Tensor):
            tensors.append(value)
            if has_no_values(value):
                known = (memory_of(value) or copies.adopt(value)).contents.value(value)
            else:
                known = "real" if value.ndim else value.item()
            described.append((value.shape, value.stride(), value.dtype, known))
        elif isinstance(value, list | tuple):
            described.append(_describe(value, tensors))
        else:
            described.append((type(value), value))
    return tuple(described)


def _device_of_the_result(named: torch.device | None, source: torch.device, has_tensors: bool) -> torch.device:
    """C++ names the meta device where it means that of another tensor."""
    if named is None or (named == META and has_tensors):
        return source
    return CPU if named == CPU else CUDA


def _pinning(name: str, tensor: Tensor) -> Any:
    if name == "is_pinned":
        return getattr(memory_of(tensor), "is_pinned", False)
    pinned = torch.empty(tensor.shape, dtype=tensor.dtype, device=META) if has_no_values(tensor) else tensor.clone()
    allocate(pinned, CPU, is_pinned=True)
    return pinned


# --- on the GPU --------------------------------------------------------------------------------------------------------------


def _on_the_gpu(function: Any, operation: Operation, args: Any, kwargs: dict[str, Any], tensors: list[Tensor], key: Any) -> Any:
    result, cost = _imitate(function, operation, args, kwargs, tensors, key, CUDA)
    if cost.launches and operation.name != "scalar_tensor":  # for `x[i] = 1`, C++ makes that on the host if x is on a GPU
        read, written = _accesses(operation, args, kwargs, tensors, result)
        launch_kernel(operation.name, cost, read, written)
    return result


def _accesses(
    operation: Operation, args: Any, kwargs: dict[str, Any], tensors: list[Tensor], result: Any
) -> tuple[list[Tensor], list[Tensor]]:
    """Returns the tensors that an operation reads, and those that it writes."""
    results = [result] if isinstance(result, Tensor) else [each for each in tree_leaves(result) if isinstance(each, Tensor)]
    written = {id(each): each for each in (*_arguments_at(operation.changed, args, kwargs), *results)}
    read = [] if takes_only_a_shape(operation.name) else [each for each in tensors if id(each) not in written]
    return read, list(written.values())


def _with_a_read(function: Any, operation: Operation, args: Any, kwargs: dict[str, Any], tensors: list[Tensor], key: Any) -> Any:
    """Runs an operation for which the host may wait. Where a result's size depends on values, all entries count as chosen."""
    name, first = operation.name, args[0]
    if name in ("_local_scalar_dense", "is_nonzero"):
        return copies.to_copy(first, CPU, {}).item()
    if name in INDEXING:
        indices = [_as_an_index(each) for each in args[1]]
        args = (first, [each for index in indices for each in index], *args[2:])
        tensors = []
        key = (function, _describe(args, tensors))
        return _on_the_gpu(function, operation, args, kwargs, tensors, key)
    if name not in ("equal", "nonzero", "masked_select"):
        result = _on_the_gpu(function, operation, args, kwargs, tensors, key)
        RECORDER.read(name)
        return result
    _count_and_read(name, first)
    if name == "equal":
        return True
    return _new((first.numel(), first.ndim), torch.int64) if name == "nonzero" else _new((first.numel(),), first.dtype)


def _as_an_index(index: Tensor | None) -> list[Tensor | None]:
    if index is None:
        return [None]
    if index.dtype == torch.bool and index.is_cuda:
        _count_and_read("nonzero for a boolean index", index)
        return [_new((index.numel(),), torch.int64) for _ in range(index.ndim)]
    places = index.nonzero().unbind(1) if index.dtype == torch.bool else [index]
    return [each if each.is_cuda else copies.to_copy(each, CUDA, {}) for each in places]


def _count_and_read(name: str, tensor: Tensor) -> None:
    seconds = 2 * COSTS.KERNEL_SECONDS + 2 * tensor.nbytes / COSTS.MEMORY_BYTES_PER_SECOND
    launch_kernel(name, Cost(2, 2 * tensor.nbytes, seconds), [tensor], [])
    RECORDER.read(name)


def _new(shape: tuple[int, ...], dtype: torch.dtype) -> Tensor:
    tensor = torch.empty(shape, dtype=dtype, device=META)
    allocate(tensor, CUDA)
    return tensor


# --- on the host -------------------------------------------------------------------------------------------------------------


def _on_the_host(function: Any, operation: Operation, args: Any, kwargs: dict[str, Any], tensors: list[Tensor], key: Any) -> Any:
    """Computes for real, unless a tensor has no values or would be large. There is a ``key`` if one has no values."""
    name, is_pinned = operation.name, bool(kwargs.get("pin_memory"))
    kwargs = {option: value for option, value in kwargs.items() if option != "pin_memory"}
    if key is None and name in SIZED and prod(args[SIZED[name]]) * (kwargs.get("dtype") or torch.uint8).itemsize >= LARGE_BYTES:
        key = (function, _describe([*args, *kwargs.values()], []))
    if name == "_local_scalar_dense" and key is not None:
        return as_read(value_of(args[0]), args[0].dtype)
    if key is None:
        result = function(*args, **kwargs)
    else:
        result, _ = _imitate(function, operation, args, kwargs, tensors, key, CPU)
        result = tree_map_only(Tensor, lambda each: _with_values(each, tensors), result)
    if is_pinned:
        allocate(result, CPU, is_pinned=True)
    if name not in NO_KERNEL:
        _note_pinned_memory(name, *_accesses(operation, args, kwargs, tensors, result))
        RECORDER.work(sum(each.nbytes for each in tree_leaves(result) if isinstance(each, Tensor)) / COSTS.HOST_BYTES_PER_SECOND)
    return result


def _note_pinned_memory(name: str, read: list[Tensor], written: list[Tensor]) -> None:
    """Notes that the host uses memory from which, or to which, the GPU may still be copying."""
    reads = extents_of(read)
    writes = extents_of(written)
    if reads or writes:
        RECORDER.wait(Kind.MARK, name, (), reads=reads, writes=writes)


def _with_values(result: Tensor, given: list[Tensor]) -> Tensor:
    if result.nbytes > SMALL_BYTES or any(result is each for each in given):
        return result
    return torch.full(result.shape, as_read(value_of(result), result.dtype), dtype=result.dtype, device=CPU)


# --- without values ----------------------------------------------------------------------------------------------------------


def _imitate(
    function: Any, operation: Operation, args: Any, kwargs: dict[str, Any], tensors: list[Tensor], key: Any, device: torch.device
) -> tuple[Any, Cost]:
    changed = _arguments_at(operation.changed, args, kwargs)
    if (plan := _plans.get((key, device))) is None:
        shapes = [each.shape for each in changed]
        plan = _plan(function, operation, args, kwargs, tensors, changed, device)
        if shapes == [each.shape for each in changed]:  # an `out` that is resized needs the real call
            _plans[key, device] = plan
        else:
            for tensor in changed:
                follow_a_resize(tensor.untyped_storage())
    if operation.name == "_foreach_copy_":
        for target, source in zip(args[0], args[1], strict=True):
            copies.fill_from(target, source)
    elif operation.name not in KEEPING_VALUES:
        for tensor in filter(has_no_values, changed):
            memory_of(tensor).contents.write(tensor, plan.value)
    return _results(plan.results, tensors, device, plan.value, is_written=plan.cost.launches > 0), plan.cost


def _arguments_at(places: Iterable[int | str], args: Any, kwargs: dict[str, Any]) -> list[Tensor]:
    tensors: list[Tensor] = []
    for place in places:
        given = kwargs.get(place) if isinstance(place, str) else args[place]
        tensors += [given] if isinstance(given, Tensor) else given or []
    return tensors


def _plan(
    function: Any,
    operation: Operation,
    args: Any,
    kwargs: dict[str, Any],
    tensors: list[Tensor],
    changed: list[Tensor],
    device: torch.device,
) -> Plan:
    name = operation.name
    if device is CUDA and any(each.ndim and not each.is_cuda for each in tensors):
        raise RuntimeError(f"{name} mixes devices, {CUDA} and cpu")
    with undisguised():
        result = _on_meta(function, name, args, kwargs)
    numbers = {id(each): number for number, each in reversed(list(enumerate(tensors)))}
    if changed and isinstance(result, Tensor):
        result = changed[0]
    new = [each for each in tree_leaves(result) if isinstance(each, Tensor) and id(each) not in numbers]
    written = [*changed, *new]
    value = result_value(function, args, kwargs, written[0], value_of) if written else DATA
    outs = set(map(id, _arguments_at([place for place in operation.changed if isinstance(place, str)], args, kwargs)))
    read = [each for each in tensors if id(each) not in outs]
    in_place = [each for each in changed if id(each) not in outs]
    cost = cost_of(name, args, read, in_place, [*new, *(each for each in changed if id(each) in outs)])
    return Plan(_template(result, numbers), value, cost)


def _on_meta(function: Any, name: str, args: Any, kwargs: dict[str, Any]) -> Any:
    if not function._schema.returns:  # such as an in-place _foreach, which takes long to do nothing
        return None
    args, kwargs = tree_map_only(Tensor, lambda each: each.to(META) if each.ndim else each, (args, kwargs))
    if "device" in kwargs or any(each.name == "device" for each in function._schema.arguments):
        kwargs = kwargs | {"device": META}
    return function(*args, **kwargs)


def _template(result: Any, numbers: dict[int, int]) -> Any:
    if isinstance(result, Tensor):
        return Given(numbers[id(result)]) if id(result) in numbers else New(result.shape, result.stride(), result.dtype)
    return [_template(each, numbers) for each in result] if isinstance(result, list | tuple) else result


def _results(template: Any, tensors: list[Tensor], device: torch.device, value: Value, is_written: bool) -> Any:
    if type(template) is Given:
        return tensors[template.number]
    if type(template) is New:
        tensor = torch.empty_strided(template.shape, template.stride, dtype=template.dtype, device=META)
        memory = allocate(tensor, device)
        if is_written:
            memory.contents.write(tensor, value)
        return tensor
    return [_results(each, tensors, device, value, is_written) for each in template] if type(template) is list else template


def install() -> None:
    """Enters the mode for good, in this thread and in all later ones."""
    _guard.__enter__()
    torch._C._set_only_lift_cpu_tensors(True)  # torch.tensor(…, device="cuda") then copies in our sight
    mode = Dispatch()  # in_the_mode keeps it alive: torch 2.9 crashes when it suspends a mode to which Python has no reference
    mode.__enter__()
    bootstrap = threading.Thread._bootstrap_inner

    def in_the_mode(thread: threading.Thread) -> None:
        torch._C._set_only_lift_cpu_tensors(True)
        torch._C._push_on_torch_dispatch_stack(mode)
        bootstrap(thread)
        torch._C._pop_torch_dispatch_stack(None)

    threading.Thread._bootstrap_inner = in_the_mode


_guard = device_guard(CUDA)
