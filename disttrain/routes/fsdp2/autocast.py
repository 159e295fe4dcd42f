"""Keeps autocast's 16-bit copies of gathered matrices from outliving their layer.

FSDP frees a sharded module's float32 parameters after its forward pass. Autocast's copies of them would stay, in its cache and in
autograd's graph, and add up to the whole model in every process. So saved-tensor hooks let autograd keep only a reference to the
parameter behind such a copy. Backward casts the parameter again, which FSDP has gathered once more by then. Results do not
change.

FSDP's own MixedPrecisionPolicy does not serve here. It must be chosen before a script enters its autocast, and it also casts
what autocast leaves in float32, such as norms and routers.

The layers' hooks run in the thread of the forward pass, and keep their state thread-local. ``unpack`` runs in the thread of
backward.
"""

import threading
from contextlib import ExitStack
from functools import partial
from typing import Any, NamedTuple
from weakref import WeakKeyDictionary, WeakSet

import torch
from torch import Tensor, nn
from torch.autograd.graph import saved_tensors_hooks
from torch.utils._python_dispatch import TorchDispatchMode

from disttrain.core.dtensors import fsdp_modules_of

HALVES = (torch.bfloat16, torch.float16)
CHANGED_IN_PLACE = "one of the variables needed for gradient computation has been modified by an inplace operation"
"""Torch's own message. Torch leaves this check to whoever has set hooks for saved tensors."""
_HOOKED = WeakSet[nn.Module]()
_RUNNING = threading.local()
"""Holds the ``layer`` whose forward this thread is in, and the ``contexts`` that end with that forward."""


def free_autocast_copies(module: nn.Module) -> None:
    """Hooks the layers in the sharded submodules of ``module``, for any autocast. Other parameters are whole anyway."""
    fsdp_modules = (part for part in fsdp_modules_of(module) if part is not module)
    innermost = {layer: fsdp_module for fsdp_module in fsdp_modules for layer in fsdp_module.modules()}
    for layer, fsdp_module in innermost.items():
        has_inner_modules = any(part is not layer for part in fsdp_modules_of(layer))
        if _has_matrices(layer) and not has_inner_modules and layer not in _HOOKED:
            _HOOKED.add(layer)
            layer.register_forward_pre_hook(partial(_enter, fsdp_module))
            layer.register_forward_hook(_leave, prepend=True, always_call=True)  # before FSDP's own


def _has_matrices(layer: nn.Module) -> bool:
    lists = (child for child in layer.children() if isinstance(child, nn.ParameterList | nn.ParameterDict))
    return any(p.ndim > 1 for owner in (layer, *lists) for p in owner.parameters(recurse=False))


def _is_casting(layer: nn.Module) -> bool:
    """Returns whether autocast casts this layer's parameters now. Under ``torch.compile``, the compiler decides what is kept."""
    if torch.compiler.is_compiling():
        return False
    return any(p.dtype == torch.float32 and torch.is_autocast_enabled(p.device.type) for p in layer.parameters())


def _enter(fsdp_module: Any, layer: nn.Module, _: Any) -> None:
    """Runs before a layer's forward: begins to record its casts, and to pack the tensors that autograd saves."""
    if _is_casting(layer) and _autograd_keeps_tensors():
        copies = _Copies(fsdp_module)
        _RUNNING.layer = layer
        _RUNNING.contexts = ExitStack()
        _RUNNING.contexts.enter_context(copies)
        _RUNNING.contexts.enter_context(saved_tensors_hooks(copies.pack, lambda packed: packed.unpack()))


def _leave(layer: nn.Module, *_: Any) -> None:
    """Runs after a layer's forward, even a failed one: drops autocast's cached copies, and ends what ``_enter`` has begun."""
    if _is_casting(layer):
        torch.clear_autocast_cache()  # type: ignore[attr-defined]
        if getattr(_RUNNING, "layer", None) is layer:
            _RUNNING.layer = None
            _RUNNING.contexts.close()


def _autograd_keeps_tensors() -> bool:
    """Returns False if other hooks take the saved tensors: of gradient checkpointing, of offloading, or of an enclosing layer."""
    autograd: Any = torch._C._autograd
    has_hooks = autograd._top_saved_tensors_default_hooks(True) is not None
    return torch.is_grad_enabled() and not has_hooks and autograd._saved_tensors_hooks_is_enabled()


class _Kept(NamedTuple):
    """A saved tensor that is no copy of a parameter, and is kept as it is."""

    tensor: Tensor
    version: int

    def unpack(self) -> Tensor:
        if self.tensor._version != self.version:
            raise RuntimeError(f"{CHANGED_IN_PLACE}: {self.tensor.dtype} {list(self.tensor.shape)}")
        return self.tensor


class _Recast(NamedTuple):
    """Stands for a saved view of the 16-bit copy of ``source``, which is a parameter of ``fsdp_module`` or a view of one."""

    fsdp_module: Any
    source: Tensor
    dtype: torch.dtype
    view: tuple[Any, ...]  # shape, strides and storage offset, for as_strided

    def unpack(self) -> Tensor:
        # FSDP gathers a module when backward reaches its outputs. A loss on the module's inner values may get here before that.
        if not self.source.untyped_storage().nbytes():
            self.fsdp_module.unshard()
        return self.source.detach().to(self.dtype).as_strided(*self.view)


class _Copies(TorchDispatchMode):
    """Records the parameter behind each 16-bit copy. Autograd's graph does not have that for a frozen parameter."""

    supports_higher_order_operators = True

    def __init__(self, fsdp_module: Any) -> None:
        super().__init__()  # type: ignore[no-untyped-call]
        self._fsdp_module = fsdp_module
        self._sources = WeakKeyDictionary[torch.UntypedStorage, Tensor]()

    @classmethod
    def ignore_compile_internals(cls) -> bool:
        return True  # otherwise a compiled function inside the layer would run uncompiled

    def __torch_dispatch__(self, function: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        kwargs = kwargs or {}
        result = function(*args, **kwargs)
        if function is torch.ops.aten._to_copy.default and _is_copy_of_a_parameter(result, args[0], kwargs):
            self._sources[result.untyped_storage()] = args[0]
        return result

    def pack(self, tensor: Tensor) -> _Kept | _Recast:
        """Returns what autograd keeps in place of ``tensor``. A copy that was changed in place cannot be recast, and is kept."""
        may_be_a_copy = tensor.layout == torch.strided and tensor.dtype in HALVES and not tensor._version
        source = self._sources.get(tensor.untyped_storage()) if may_be_a_copy else None
        if source is not None:
            return _Recast(self._fsdp_module, source, tensor.dtype, (tensor.shape, tensor.stride(), tensor.storage_offset()))
        return _Kept(tensor.detach(), tensor._version)


def _is_copy_of_a_parameter(copy: Tensor, source: Tensor, options: dict[str, Any]) -> bool:
    """Returns whether ``source`` is a parameter, and ``source.to(copy.dtype)`` would remake ``copy``, with its strides."""
    is_parameter = isinstance(source if source._base is None else source._base, nn.Parameter)
    is_cast = source.dtype == torch.float32 and copy.dtype in HALVES and copy.device == source.device
    return is_parameter and is_cast and options.get("memory_format") in (None, torch.preserve_format)
