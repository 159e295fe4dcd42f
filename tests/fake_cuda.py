"""A CUDA device without a GPU: its tensors say ``cuda:0`` and compute on the CPU.

    with FakeCuda() as gpu:
        x = torch.ones(3, device="cuda")
        x[x > 0]
    assert gpu.kernels.total() == 3
    assert gpu.waits == ["tests/test_mine.py:3 nonzero for a boolean index: x[x > 0]"]

An operation that mixes devices raises a RuntimeError, as on a GPU. ``kernels`` counts launches by the operation's name. ``waits``
lists the operations for which the host would wait for the GPU, with their place in our code.

From Ampere on, products round their factors to TF32 if torch's switch says so. ``FakeCuda(device=MPS)`` is a Mac's GPU.

Backward, streams and all that a Trainer asks about are in ``fake_machine.py``. DDP needs the C++ side of a CUDA build.
"""

from __future__ import annotations

import ctypes
import gc
import linecache
import os
import sys
import threading
import weakref
from collections import Counter
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from types import FrameType, SimpleNamespace
from typing import Any
from unittest.mock import patch

import torch
from torch import Tensor
from torch._decomp import decomposition_table
from torch.nn.attention import SDPBackend, sdpa_kernel
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils._pytree import tree_flatten, tree_map_only, tree_unflatten

from disttrain.worlds.world import LaneThread

aten = torch.ops.aten
CUDA, MPS = torch.device("cuda:0"), torch.device("mps:0")
ROOT = Path(__file__).parents[1]
OURS = tuple(str(ROOT / folder) for folder in ("disttrain", "tests", "simulations"))
ANSWERS = {
    "_linalg_eigh", "_linalg_svd", "_local_scalar_dense", "_unique2", "equal", "is_nonzero", "linalg_cholesky", "masked_select",
    "nonzero", "unique_dim"
}  # fmt: skip
"""Operations whose result the host needs, or the size of it, or whether it failed."""
NO_KERNEL = {
    "_local_scalar_dense", "_reshape_alias", "_unsafe_view", "alias", "as_strided", "detach", "diagonal", "empty", "empty_like",
    "empty_strided", "expand", "new_empty", "new_empty_strided", "permute", "resize_", "select", "slice", "split",
    "split_with_sizes", "squeeze", "t", "transpose", "unbind", "unfold", "unsqueeze", "view"
}  # fmt: skip
ONLY_IN_CUDA = {"_fused_rms_norm_backward"}
"""A build of torch for CUDA chooses these, and has no kernel of them for the CPU."""
NAMES = {(9, 0): "NVIDIA H100", (7, 5): "Tesla T4"}
INDEXING = {"index", "index_put", "index_put_", "_index_put_impl_"}
FACTORS = {"mm": (0, 1), "bmm": (0, 1), "addmm": (1, 2), "addmm_": (1, 2), "baddbmm": (1, 2), "baddbmm_": (1, 2)}
"""The products that cuBLAS computes in TF32, and the places of their factors."""
_GUARDS: dict[int, tuple[Any, ...]] = {}  # C++ has only their addresses, so they are kept alive here


def in_tf32(x: Tensor) -> Tensor:
    """Rounds float32 to ten bits of mantissa."""
    return ((x.view(torch.int32) + 0x1000) & -0x2000).view(torch.float32)


def _has_dtensor(types: Any) -> bool:
    """A DTensor goes first, and comes back with operations on its shard."""
    return any(each.__name__ == "DTensor" for each in types)


class CudaTensor(Tensor):
    """A tensor of a :class:`FakeCuda`; ``host`` has its values."""

    host: Tensor
    gpu: FakeCuda
    __torch_function__ = torch._C._disabled_torch_function_impl

    @staticmethod
    def __new__(cls, host: Tensor, gpu: FakeCuda) -> CudaTensor:
        layout: dict[str, Any] = {"strides": host.stride(), "storage_offset": host.storage_offset(), "dtype": host.dtype}
        made: CudaTensor = Tensor._make_wrapper_subclass(cls, host.shape, device=gpu.device, **layout)
        made.host, made.gpu = host, gpu
        if gpu.counts_memory:
            gpu.hold(made)
        if host.ndim > 1:
            gpu.dtypes.add(host.dtype)
        return made

    @classmethod
    def __torch_dispatch__(cls, function: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        """Called outside the mode, as in another thread."""
        if _has_dtensor(types):
            return NotImplemented
        gpu = next(each.gpu for each in tree_flatten((args, kwargs))[0] if isinstance(each, CudaTensor))
        return gpu.call(function, args, kwargs or {})

    @property
    def data(self) -> CudaTensor:  # type: ignore[override]
        return self.detach()  # type: ignore[return-value]

    @data.setter
    def data(self, other: CudaTensor) -> None:
        Tensor.data.__set__(self, other)  # type: ignore[attr-defined]
        self.host = other.host

    def data_ptr(self) -> int:
        return self.host.data_ptr()

    def untyped_storage(self) -> torch.UntypedStorage:
        return self.host.untyped_storage()

    def tolist(self) -> Any:
        self.gpu.wait("tolist")
        return self.host.tolist()

    def numpy(self, *, force: bool = False) -> Any:
        raise TypeError("can't convert cuda:0 device type tensor to numpy")

    def __deepcopy__(self, memo: dict[int, Any]) -> Tensor:
        copied = self.detach().clone()
        memo[id(self)] = copied = torch.nn.Parameter(copied, self.requires_grad) if hasattr(self, "_is_param") else copied
        return copied

    def __reduce_ex__(self, protocol: Any) -> Any:
        return self.host.detach().__reduce_ex__(protocol)  # torch.save copies one storage after the other to the host

    def record_stream(self, stream: Any) -> None:
        """There is no allocator to tell."""

    def __repr__(self) -> str:  # type: ignore[override]
        return f"CudaTensor({self.host})"


class FakeCuda(TorchDispatchMode):
    """The device, by default an H100. Inside this context, ``device="cuda"`` makes its tensors; they keep working after it.

    ``dtypes`` has those of its tensors with two axes or more.
    """

    uuid = "fake"
    is_integrated = 0  # torch gives 1 for a GPU that shares the CPU's memory

    def __init__(
        self,
        capability: tuple[int, int] = (9, 0),
        free_bytes: int = 80 * 2**30,
        counts_memory: bool = False,
        device: torch.device = CUDA,
    ) -> None:
        super().__init__()
        self.device, self._thread = device, threading.current_thread()
        self.free_bytes, self.counts_memory = free_bytes, counts_memory
        self.peak_bytes = 0
        self._measures = False
        self._held = weakref.WeakSet[torch.UntypedStorage]()
        self.capability, self.dtypes = capability, set[torch.dtype]()
        self.kernels, self.waits = Counter[str](), list[str]()
        self._patches = ExitStack()

    def __enter__(self) -> FakeCuda:
        self._patches.enter_context(device_guard(self.device))  # first: if it fails, no patch stays behind for other tests
        self._patches.enter_context(_without_triton())
        self._patches.enter_context(patch("torch.cuda._lazy_init", lambda: None))
        self._patches.enter_context(patch("torch.cuda.get_device_capability", lambda device=None: self.capability))
        name = NAMES.get(self.capability, "a GPU")
        self._patches.enter_context(patch("torch.cuda.get_device_name", lambda device=None: name))
        self._patches.enter_context(patch("torch.cuda.mem_get_info", lambda device=None: (self.free_bytes, self.free_bytes)))
        self._patches.enter_context(patch("torch.cuda.get_device_properties", self.properties))
        for where in ("torch.utils._foreach_utils", "torch.optim.optimizer"):  # else optimizers loop over our tensors
            self._patches.enter_context(patch(f"{where}._foreach_supported_types", [Tensor, torch.nn.Parameter, CudaTensor]))
        overwrites = torch.__future__.get_overwrite_module_params_on_conversion()
        torch.__future__.set_overwrite_module_params_on_conversion(True)  # else module.to() would put our data into its tensors
        self._patches.callback(torch.__future__.set_overwrite_module_params_on_conversion, overwrites)
        if torch.version.cuda:  # such a build may ask the driver which fused attention it has
            self._patches.enter_context(sdpa_kernel(SDPBackend.MATH))
            self._patches.callback(setattr, torch.backends.cudnn, "enabled", torch.backends.cudnn.enabled)
            torch.backends.cudnn.enabled = False  # BatchNorm would take cuDNN's operation, which the CPU lacks
        lifted = torch._C._only_lift_cpu_tensors()
        torch._C._set_only_lift_cpu_tensors(True)  # torch.tensor(…, device="cuda") makes a CPU tensor, and copies it in our sight
        self._patches.callback(torch._C._set_only_lift_cpu_tensors, lifted)
        super().__enter__()
        return self

    def __exit__(self, *error: object) -> None:
        super().__exit__(*error)
        self._patches.close()

    @classmethod
    def _should_skip_dynamo(cls) -> bool:
        return False  # otherwise the first operation imports torch.compile, for seconds

    def properties(self, device: object = None) -> SimpleNamespace:
        major, minor = self.capability
        sizes = {"total_memory": self.free_bytes, "is_integrated": self.is_integrated}
        return SimpleNamespace(name=torch.cuda.get_device_name(), major=major, minor=minor, uuid=self.uuid, **sizes)

    def forget(self) -> None:
        """Begins to count anew."""
        self.kernels.clear()
        self.waits.clear()

    @contextmanager
    def measuring_memory(self) -> Iterator[None]:
        """Context in which ``peak_bytes`` is kept. Dispatching leaves cycles behind, so each new peak collects garbage."""
        gc.collect()
        gc.freeze()  # or each collection would take a second
        self.peak_bytes, self._measures = 0, True
        try:
            yield
        finally:
            self._measures = False

    @property
    def allocated_bytes(self) -> int:
        gc.collect()
        return self._held_bytes()

    def _held_bytes(self) -> int:
        return sum(storage.nbytes() for storage in list(self._held))  # FSDP frees a storage by resizing it

    def hold(self, tensor: CudaTensor) -> None:
        """Counts a tensor's memory until the last view of it is gone."""
        storage = tensor.host.untyped_storage()
        if storage not in self._held:
            self._held.add(storage)
            if self._measures and self._held_bytes() > self.peak_bytes:
                self.peak_bytes = max(self.peak_bytes, self.allocated_bytes)

    def wait(self, what: str) -> None:
        """Notes that the host waits for the GPU here; while a lane's thread does, training goes on."""
        place, line = _place()
        if not isinstance(threading.current_thread(), LaneThread):
            self.waits.append(f"{place} {what}: {line}")

    def enter_thread(self) -> None:
        """Makes this device exist in the present thread, too, for as long as that lives."""
        super().__enter__()

    def __torch_dispatch__(self, function: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        return NotImplemented if _has_dtensor(types) else self.call(function, args, kwargs or {})

    def call(self, function: Any, args: Any, kwargs: dict[str, Any]) -> Any:
        """Runs an operation on the CPU, and counts it if it belongs to the GPU."""
        if function is aten.is_pinned.default:
            return False
        if function is aten._pin_memory.default:
            return args[0].clone()
        flat, spec = tree_flatten((args, kwargs))
        ours = [each for each in flat if isinstance(each, CudaTensor)]
        device = kwargs.get("device")
        lands_here = bool(ours) if device is None else torch.device(device).type == self.device.type
        if not ours and not lands_here:
            return function(*args, **kwargs)
        name = function.overloadpacket.__name__
        self._check(name, args, kwargs, flat, lands_here)
        if name not in NO_KERNEL:
            self.kernels[name] += 1
        host_args, host_kwargs = tree_unflatten([each.host if isinstance(each, CudaTensor) else each for each in flat], spec)
        if device is not None:
            host_kwargs["device"] = torch.device("cpu")
        if name in FACTORS and self._has_tf32 and host_args[FACTORS[name][0]].dtype == torch.float32:
            host_args = [in_tf32(each) if place in FACTORS[name] else each for place, each in enumerate(host_args)]
        result = (decomposition_table[function] if name in ONLY_IN_CUDA else function)(*host_args, **host_kwargs)
        if not lands_here or name == "_local_scalar_dense" or (name == "copy_" and not isinstance(args[0], CudaTensor)):
            return result
        known = {id(each.host): each for each in ours}  # what is changed in place stays the same tensor
        return tree_map_only(Tensor, lambda host: known[id(host)] if id(host) in known else CudaTensor(host, self), result)

    @property
    def _has_tf32(self) -> bool:
        switches = torch.backends.cuda.matmul  # read here, because `gpu_step --commit` uses this file with earlier releases
        is_on = switches.fp32_precision == "tf32" if hasattr(torch.backends, "fp32_precision") else switches.allow_tf32
        return self.device == CUDA and self.capability >= (8, 0) and is_on

    def _check(self, name: str, args: Any, kwargs: dict[str, Any], flat: list[Any], lands_here: bool) -> None:
        """Notes what makes the host wait; raises a RuntimeError for mixed devices."""
        plain = [each for each in flat if isinstance(each, Tensor) and not isinstance(each, CudaTensor)]
        if self.device == MPS and lands_here and kwargs.get("dtype") == torch.float64:
            raise TypeError(f"MPS has no float64, in {' '.join(_place())}")
        if self.device == MPS and threading.current_thread() is not self._thread:
            raise RuntimeError(f"MPS takes kernels from one thread only, in {' '.join(_place())}")
        if name in ANSWERS:
            self.wait(name)
        if name in ("_to_copy", "copy_"):
            target = lands_here if name == "_to_copy" else isinstance(args[0], CudaTensor)
            source = isinstance(args[0 if name == "_to_copy" else 1], CudaTensor)
            blocks = not (kwargs.get("non_blocking") or (name == "copy_" and len(args) > 2 and args[2]))
            if source != target and blocks:
                self.wait("copy to the GPU" if target else "copy to the host")
            return
        if name in INDEXING:
            indices = [each for each in args[1] if each is not None]
            if any(each.dtype in (torch.bool, torch.uint8) for each in indices):
                self.wait("nonzero for a boolean index")
            if any(not isinstance(each, CudaTensor) for each in indices):
                self.wait("copy of an index to the GPU")
            plain = [each for each in (args[0], *args[2:3]) if isinstance(each, Tensor) and not isinstance(each, CudaTensor)]
        if any(each.ndim for each in plain) or any(isinstance(each, torch.Generator) for each in flat):  # numbers may be mixed
            raise RuntimeError(f"{name} mixes devices, cuda:0 and cpu, in {' '.join(_place())}")


@contextmanager
def _without_triton() -> Iterator[None]:
    """Switches the fused kernels off, because a Triton that this machine has would look for a real GPU."""
    before = os.environ.get("DISTTRAIN_TRITON")
    os.environ["DISTTRAIN_TRITON"] = "0"
    try:
        yield
    finally:
        os.environ.pop("DISTTRAIN_TRITON", None)
        if before is not None:
            os.environ["DISTTRAIN_TRITON"] = before


@contextmanager
def device_guard(device: torch.device) -> Iterator[None]:
    """Lets torch's C++ code switch to a CUDA device, as it does before some operations; a build for CPUs refuses.

    Torch has a guard for CUDA that does nothing. It puts that into its table of guards, where CUDA's is the second, if the one
    there finds no GPU. So we put one there that finds none: an object of C++ whose every method returns 0.
    Torch 2.9 cannot be asked for that guard. There, and for MPS, ours stays in the table.
    """
    library = ctypes.CDLL(str(Path(torch.__file__).with_name("lib") / "libc10.so"))
    guards = (ctypes.c_void_p * 14).in_dll(library, "_ZN3c104impl26device_guard_impl_registryE")
    before, before_for_mps = guards[1], guards[13]
    if hasattr(torch._C, "_ensureCUDADeviceGuardSet"):
        guards[1] = before or _guard_that_answers(0)
        torch._C._ensureCUDADeviceGuardSet()
    else:
        guards[1] = _guard_that_answers(1)
    if device == MPS:
        guards[13] = _guard_that_answers(13)
    try:
        yield
    finally:
        guards[1], guards[13] = before, before_for_mps


def _guard_that_answers(number: int) -> int:
    """The address of a guard whose every method returns ``number``: a type of device, and its first device, as C++ has them."""
    if number not in _GUARDS:
        method = ctypes.CFUNCTYPE(ctypes.c_int64, ctypes.c_void_p)(lambda _: number)
        methods = (ctypes.c_void_p * 64)(*[ctypes.cast(method, ctypes.c_void_p).value] * 64)
        _GUARDS[number] = ctypes.c_void_p(ctypes.addressof(methods)), methods, method
    return ctypes.addressof(_GUARDS[number][0])


def _place() -> tuple[str, str]:
    """The innermost line of our own code."""
    frame: FrameType | None = sys._getframe(1)
    while frame is not None:
        file, line = frame.f_code.co_filename, frame.f_lineno
        if file.startswith(OURS) and file != __file__:
            return f"{Path(file).relative_to(ROOT)}:{line}", linecache.getline(file, line).strip()
        frame = frame.f_back
    return "torch", ""
