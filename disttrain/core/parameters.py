"""Stores a module's trainable parameters in one flat vector, each in row-major order. As a rule, they are views of it.

Strategies exchange and mix vectors ``[workers, d]``, not modules. The vector is the model: writing to it changes the parameters
without a copy, and vice versa. Every parameter starts at a multiple of ``alignment`` entries, so that no block of a compressor
spans two parameters. The entries between parameters are always zero. The vector is real: a complex parameter has a last axis of 2
in it.

A ``ParameterSlice`` says where one parameter lies, a ``Layout`` lists them all, and a ``ParameterVector`` owns the memory.
Throughout the package, a variable ``param`` is such a slice, and ``parameter`` is torch's tensor.
"""

from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from functools import cached_property, reduce
from math import ceil, prod

import torch
from torch import Tensor, nn

from disttrain.core.complex_pairs import as_reals, complex_if, shape_as_reals
from disttrain.core.errors import UserError
from disttrain.core.log import logger
from disttrain.core.memory_formats import is_permuted, strided_like
from disttrain.core.shared_memory import held_elsewhere
from disttrain.core.tensors import dtype_and_shape

CACHE_LINE_BYTES = 64  # torch's own CPU allocations are aligned like this: kernels take the same path
CONVERT = "convert the module, or freeze the odd ones out"
ONE_GPU_EACH = (
    "start one process for each GPU by torchrun, or choose one by CUDA_VISIBLE_DEVICES=0. If a Trainer of TRL has loaded the "
    'model, give it model_init_kwargs={"device_map": None}'
)
CONVERTED_LATE = (
    "parameter {name} has got another memory format, such as channels_last, while a strategy is attached. It gets its earlier "
    "format back: convert the model before attach() or prepare()"
)


@dataclass(frozen=True)
class ParameterSlice:
    """A parameter's name and shape, and its slice of the flat vector: entries ``offset`` to ``offset + numel``."""

    name: str
    shape: tuple[int, ...]
    offset: int

    @cached_property
    def numel(self) -> int:
        return prod(self.shape)

    def of(self, x: Tensor) -> Tensor:
        """The parameter's part of flat vectors ``[..., d]``, as a view ``[..., *shape]``."""
        return self.flat(x).view(x.shape[:-1] + self.shape)

    def flat(self, x: Tensor) -> Tensor:
        """The parameter's part of flat vectors ``[..., d]``, as a view ``[..., numel]``."""
        return x.narrow(-1, self.offset, self.numel)


@dataclass(frozen=True)
class Layout:
    """The slice of each parameter in a vector of ``d`` entries; the same on every worker."""

    params: tuple[ParameterSlice, ...]
    d: int

    @property
    def numel(self) -> int:
        return sum(param.numel for param in self.params)

    @property
    def units(self) -> tuple[ParameterSlice, ...]:
        """``params``, under the name that users' strategies know from ``Strategy.reduce``."""
        return self.params

    def named(self, x: Tensor) -> Iterator[tuple[str, Tensor]]:
        """The parameters inside flat vectors ``[..., d]``, by name, as views ``[..., *shape]``."""
        for param in self.params:
            yield param.name, param.of(x)

    def locate(self, parameters: Iterable[Tensor], x: Tensor) -> dict[Tensor, tuple[int, ParameterSlice]]:
        """Returns the row and the slice of each of the ``parameters`` that is a view of the flat vectors ``x [L, d]``."""
        params = {param.offset: param for param in self.params}
        found = {}
        for parameter in parameters:
            start = (parameter.data_ptr() - x.data_ptr()) // x.element_size()
            row, offset = divmod(start, self.d)
            if 0 <= row < len(x):
                found[parameter] = (row, params[offset])
        return found


@dataclass(frozen=True)
class Fragment:
    """Some of a vector's parameters, which are exchanged together.

    R counts the vectors in a shape: L for the workers' own, or 1 for a common one such as the anchor.
    """

    number: int
    params: tuple[ParameterSlice, ...]  # whole parameters, or some of their rows
    ranges: tuple[slice, ...]  # their slices of the flat vector, with neighbours joined
    lead: int  # local steps by which its rounds close earlier than those of fragment 0

    def of(self, x: Tensor) -> Tensor:
        """Returns this part of vectors ``[R, d]``: a view if it is contiguous, otherwise a copy."""
        parts = [x[:, span] for span in self.ranges]
        return parts[0] if len(parts) == 1 else torch.cat(parts, dim=1)

    def put(self, x: Tensor, part: Tensor) -> None:
        """Writes ``part``, which has the shape that :meth:`of` returns, back into the vectors ``x [R, d]``."""
        slices = part.split([span.stop - span.start for span in self.ranges], dim=1)
        for span, values in zip(self.ranges, slices, strict=True):
            x[:, span] = values.to(x.dtype)

    @cached_property
    def layout(self) -> Layout:
        """The layout of the vectors that :meth:`of` returns."""
        moved = []
        offset = 0
        for span in self.ranges:
            inside = (param for param in self.params if span.start <= param.offset < span.stop)
            moved += [ParameterSlice(param.name, param.shape, param.offset - span.start + offset) for param in inside]
            offset += span.stop - span.start
        return Layout(tuple(moved), offset)


class ParameterVector:
    """Moves parameters into one vector ``x [1, d]`` and keeps them there as views.

    The parameters keep their identity, so existing optimizers stay valid. By default, they are aligned to cache lines.

    Four kinds of parameters cannot be views. The vector holds copies of them, which :meth:`read` and :meth:`write` synchronize:

    - Parameters of a narrower dtype. The vector has the widest dtype, and ``remainders`` keeps their rounding errors, by name.
    - Parameters whose device is not their :func:`exchange_device`.
    - The ``permuted`` parameters, such as those in ``channels_last``, which keep their strides. The vector does not follow them,
      because checkpoints and other workers rely on its order.
    - The ``staying`` parameters, whose memory other tensors share.
    """

    _keeps_strides = True  # if False, permuted parameters become contiguous views
    _has_warned = False

    def __init__(
        self, parameters: Mapping[str, nn.Parameter], alignment: int | None = None, staying: Collection[str] = ()
    ) -> None:
        self.parameters = dict(parameters)
        self._names = {id(parameter): name for name, parameter in self.parameters.items()}
        named = list(self.parameters.items())
        check_alike(named, dtypes=False)
        dtype = reduce(torch.promote_types, {p.dtype.to_real() for _, p in named})
        self.layout = lay_out(named, alignment or alignment_of(dtype))
        self.x = torch.zeros(1, self.layout.d, dtype=dtype, device=exchange_device(named[0][1].device))
        self._slices = dict(self.layout.named(self.x[0]))  # each parameter's view of the vector
        self.permuted = {name: p for name, p in named if self._keeps_strides and is_permuted(p)}
        self._memory: dict[str, Tensor] = {}  # the memory that each parameter is to have; restore_memory() moves it there
        self.exact_copies: dict[str, nn.Parameter] = {}
        self.staying: list[str] = []  # those that would otherwise be views
        self.remainders: dict[str, Tensor] = {}
        for name, parameter in named:
            self._assign_memory(name, parameter, stays=name in staying)
        self.restore_memory()
        self.read()

    def _assign_memory(self, name: str, parameter: nn.Parameter, stays: bool) -> None:
        """Decides whether a parameter is a rounded copy of its slice of the vector, an exact copy, or a view."""
        if parameter.dtype.to_real() != self.x.dtype:
            self._memory[name] = parameter.data
            self.remainders[name] = torch.zeros_like(self._slices[name])
        elif parameter.device != self.x.device or name in self.permuted:
            self._memory[name] = parameter.data
            self.exact_copies[name] = parameter
        elif stays:
            self._memory[name] = parameter.data
            self.exact_copies[name] = parameter
            self.staying.append(name)
        else:
            self._memory[name] = self._view_for(self._slices[name], parameter)

    def _view_for(self, entries: Tensor, parameter: Tensor) -> Tensor:
        """Returns a view of ``entries`` with a storage object of its own. Otherwise ``torch.save`` writes the whole vector."""
        if type(entries) is not Tensor or entries.is_meta or not entries.numel():
            return complex_if(parameter, entries)
        start = entries.storage_offset() * entries.element_size()
        storage = entries.untyped_storage()[start : start + entries.nbytes]  # shares the vector's memory
        view = entries.new_empty(0).set_(storage).view(entries.shape)
        view = complex_if(parameter, view)
        # A 1 × 1 kernel in channels_last is contiguous too. Only its strides tell torch which format the output should have.
        view = view.as_strided(view.shape, parameter.stride()) if parameter.is_contiguous() else view
        return view.data  # which keeps no base, so that only this tensor and the parameter use the storage

    @torch.no_grad()
    def restore_memory(self, only: Iterable[Tensor] | None = None) -> None:
        """Moves parameters that have been given other memory back into the vector, with their values. By default, checks all.

        ``p.data = …``, ``module.to(memory_format=…)`` and ``nn.utils.vector_to_parameters`` give parameters other memory. Workers
        would then exchange a stale vector. A parameter also gets its strides back, which DDP's buckets and the optimizer's state
        have too. Raises a UserError if it has changed its shape, dtype or device.
        """
        names: Iterable[str] = self.parameters
        if only is not None:
            names = [self._names[id(p)] for p in only if id(p) in self._names]
        for name in names:
            parameter = self.parameters[name]
            memory = self._memory[name]
            if parameter.data_ptr() == memory.data_ptr():
                continue
            now = f"{dtype_and_shape(parameter)} on {parameter.device}"
            before = f"{dtype_and_shape(memory)} on {memory.device}"
            if now != before:
                raise UserError(f"parameter {name} was {before} in prepare(), and is {now} now: convert the model before that")
            was_converted = self._keeps_strides and is_permuted(parameter) and parameter.stride() != memory.stride()
            if was_converted and not self._has_warned:
                self._has_warned = True
                logger.warning(CONVERTED_LATE.format(name=name))
            move(parameter, memory)

    def undo_conversions(self) -> None:
        """Reclaims the parameters whose strides have changed, as by ``module.to(memory_format=…)``. It runs before a forward."""
        self.restore_memory([p for name, p in self.parameters.items() if p.stride() != self._memory[name].stride()])

    @torch.no_grad()
    def make_contiguous(self) -> None:
        """Makes the ``permuted`` parameters contiguous, for workers whose memory formats differ. They do not become views."""
        for name, parameter in self.permuted.items():
            self._memory[name] = torch.empty_like(parameter, memory_format=torch.contiguous_format)
            move(parameter, self._memory[name])

    @property
    def memory(self) -> list[Tensor]:
        """The tensors by which this object holds the parameters' memory."""
        return list(self._memory.values())

    def is_in_vector(self, parameter: Tensor) -> bool:
        """Returns whether a parameter has the memory that the vector has given it."""
        return parameter.data_ptr() == self._memory[self._names[id(parameter)]].data_ptr()

    def read(self) -> None:
        """Copies the parameters that are not views into the vector, and adds their remainders."""
        self._copy(self._memory, self._slices)
        for name, remainder in self.remainders.items():
            torch.add(remainder, as_reals(self._memory[name]).to(self.x.device), out=self._slices[name])

    def drop_remainders(self) -> None:
        """Makes the vector equal to the parameters, after a script has overwritten those."""
        for remainder in self.remainders.values():
            remainder.zero_()
        self.read()

    def write(self) -> None:
        """Copies the vector into the parameters that are not views, and keeps the rounding errors as remainders."""
        self._copy(self._slices, self._memory)
        for name, remainder in self.remainders.items():
            rounded = as_reals(self._memory[name]).copy_(self._slices[name])
            torch.sub(self._slices[name], rounded.to(self.x.device), out=remainder)

    def _copy(self, sources: Mapping[str, Tensor], targets: Mapping[str, Tensor]) -> None:
        """Copies the parameters that have the vector's dtype, but are not views of it."""
        read = [as_reals(sources[name]) for name in self.exact_copies]
        written = [as_reals(targets[name]) for name in self.exact_copies]
        if read and read[0].device == written[0].device:
            torch._foreach_copy_(written, read)
        else:
            for target, source in zip(written, read, strict=True):
                target.copy_(source)

    @contextmanager
    def live(self) -> Iterator[None]:
        """Context in which the vector equals the parameters: calls :meth:`read`, and at its end :meth:`write` if needed."""
        self.read()
        version = self.x._version  # torch counts the in-place writes to a tensor and its views
        yield
        if self.x._version != version:
            self.write()

    @property
    def rounded(self) -> list[Tensor]:
        """The parameters of a narrower dtype, followed by their remainders. The driver saves and restores these tensors."""
        return [*(as_reals(self._memory[name]) for name in self.remainders), *self.remainders.values()]

    def release(self) -> None:
        """Gives the parameters memory of their own again, unless other tensors share theirs by now, and would not follow."""
        held = held_elsewhere(self.parameters, self.memory) if self._keeps_strides else ()
        for name, parameter in self.parameters.items():
            if parameter.data_ptr() == self._slices[name].data_ptr() and name not in held:
                parameter.data = parameter.data.clone()


def move(parameter: Tensor, memory: Tensor) -> None:
    """Gives a parameter other memory, with its values. Its gradient follows the new strides, as fused optimizers need."""
    has_other_strides = parameter.stride() != memory.stride()
    memory.copy_(parameter)
    parameter.data = memory
    if has_other_strides and parameter.grad is not None:
        parameter.grad = strided_like(parameter.grad, memory)


class FlatParameters(ParameterVector):
    """The vector of a module's trainable parameters, which must have one dtype. So no parameter is rounded.

    All parameters become contiguous views, because a simulation gives a module each worker's row without a copy.

    Tied parameters appear once, under their first name. Frozen parameters stay where they are, because they are never exchanged.
    """

    _keeps_strides = False

    def __init__(self, module: nn.Module, alignment: int | None = None) -> None:
        named = [(name, p) for name, p in module.named_parameters() if p.requires_grad]
        check_alike(named)
        super().__init__(dict(named), alignment)

    def _view_for(self, entries: Tensor, parameter: Tensor) -> Tensor:
        """Returns a plain view, which has the vector's storage object and contiguous strides."""
        return complex_if(parameter, entries)


def exchange_device(device: torch.device) -> torch.device:
    """Returns where a strategy computes for a model on ``device``: on the host, unless it is a GPU with CUDA.

    A Mac's GPU has no float64, takes kernels from one thread only, and no backend can send from it.
    """
    return device if device.type in ("cuda", "meta") else torch.device("cpu")


def check_alike(named: list[tuple[str, nn.Parameter]], dtypes: bool = True) -> None:
    """Raises ValueError unless there are parameters, all on one device and, with ``dtypes``, of one dtype."""
    if not named:
        raise ValueError("the module has no trainable parameter")
    first_name, first = named[0]
    for name, parameter in named:
        has_other_dtype = parameter.dtype.to_real() != first.dtype.to_real()
        if parameter.device != first.device or (dtypes and has_other_dtype):
            common = "dtype and device" if dtypes else "device"
            fix = ONE_GPU_EACH if first.is_cuda and parameter.device != first.device else CONVERT
            raise ValueError(
                f"trainable parameters must share one {common}: {first_name} is {first.dtype} on {first.device}, "
                f"{name} is {parameter.dtype} on {parameter.device}; {fix}"
            )


def alignment_of(dtype: torch.dtype) -> int:
    return max(1, CACHE_LINE_BYTES // dtype.itemsize)


def lay_out(named: Sequence[tuple[str, Tensor]], alignment: int = 1) -> Layout:
    """Lays parameters out one after another, each at a multiple of ``alignment`` entries."""
    params = []
    offset = 0
    for name, parameter in named:
        param = ParameterSlice(name, shape_as_reals(parameter), offset)
        params.append(param)
        offset += ceil(param.numel / alignment) * alignment
    return Layout(tuple(params), offset)
