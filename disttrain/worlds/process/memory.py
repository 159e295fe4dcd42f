"""Measures the memory that this process has used, and estimates how much more it could get."""

import sys
from contextlib import suppress
from pathlib import Path

import psutil
import torch

USED_SHARE = 0.5
"""The share of the free memory that larger batches may take. Other workers want theirs, and samples differ in length."""
CONTAINER = Path("/sys/fs/cgroup")
"""The folder in which Linux shows a container's limits."""
MODELS_IN_A_HEAP = 8
"""A process that trains a sharded model on the CPU stays below this multiple of the model's size, even if its heap never
shrinks."""


def out_of_memory_advice(has_shards: bool) -> str:
    """Returns the advice for a user whose run has failed for lack of memory."""
    divide = "divide the model among several GPUs with training.sharding=fsdp"
    if has_shards:
        divide = "shard the model over more processes, with a GPU for each"
    return (f"To need less memory, {divide}, or raise training.gradient_accumulation. "
            "`disttrain plan CONFIG --step-time 1s --memory 24GB` tells what fits")  # fmt: skip


def peak_memory_bytes(device: torch.device) -> int | None:
    """The peak of allocated memory on a GPU, or the peak memory of this process on a CPU; None where that is unknown."""
    if device.type == "cuda":
        return torch.cuda.max_memory_allocated(device)
    try:
        import resource
    except ImportError:  # Windows
        return None
    unit_bytes = 1 if sys.platform == "darwin" else 1024  # ru_maxrss counts bytes on macOS, and KiB elsewhere
    return resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * unit_bytes


def reset_peak_memory(device: torch.device) -> None:
    if device.type == "cuda":
        torch.cuda.empty_cache()  # or the new peak would begin with all that was ever reserved
        torch.cuda.reset_peak_memory_stats(device)
        return
    with suppress(OSError):  # only Linux can
        Path("/proc/self/clear_refs").write_text("5")  # resets VmHWM, the peak resident memory: see proc(5)


def peak_since_reset(device: torch.device) -> int | None:
    """Returns the peak since :func:`reset_peak_memory`: of this process on a CPU, and of all that is taken of a GPU."""
    if device.type == "cuda":
        return torch.cuda.max_memory_reserved(device) + _bytes_outside_torch(device)
    with suppress(OSError):
        for line in Path("/proc/self/status").read_text().splitlines():
            if line.startswith("VmHWM:"):
                return 1024 * int(line.split()[1])
    return None


def _bytes_outside_torch(device: torch.device) -> int:
    """Returns what torch's allocator does not know of a GPU's used memory, such as communicators and CUDA's context."""
    if shares_memory_with_cpu(device):  # the driver would count all programs, and the page cache
        return 0
    free, total = torch.cuda.mem_get_info(device)
    return max(0, total - free - torch.cuda.memory_reserved(device))


def shares_memory_with_cpu(device: torch.device) -> bool:
    """Whether a GPU has no memory of its own, as on a DGX Spark or a Jetson."""
    return device.type == "cuda" and bool(torch.cuda.get_device_properties(device).is_integrated)


def available_bytes(device: torch.device | None = None) -> int:
    """Memory that this machine could give to a new process without swapping; or that a GPU could still give to this one."""
    if device is not None and device.type == "cuda":
        return round(capacity_bytes(device)) - _used_bytes(device)
    return psutil.virtual_memory().available


def installed_bytes(device: torch.device, processes: int) -> int:
    """Returns a GPU's whole memory, or one of a host's ``processes``' share of the host's."""
    if device.type == "cuda":
        return torch.cuda.mem_get_info(device)[1]
    return int(psutil.virtual_memory().total) // processes


def has_room_for_heaps(model_bytes: int, processes: int) -> bool:
    """Whether a sharded model's processes have room to keep freed memory. Giving it back about doubles a CPU's step time."""
    return MODELS_IN_A_HEAP * model_bytes * processes <= USED_SHARE * capacity_bytes(torch.device("cpu"))


class Headroom:
    """Forecasts the largest batch that fits. All memory that is used after this object was made counts as the batches'."""

    def __init__(self, device: torch.device) -> None:
        self._device = device
        self._before = _used_bytes(device)

    def most_samples(self, largest: int) -> int:
        """Extrapolates the largest batch that fits from the ``largest`` so far. Returns 0 if no limit is known."""
        peak = peak_memory_bytes(self._device)
        capacity = capacity_bytes(self._device)
        if not largest or peak is None or peak <= self._before:
            return 0
        free_bytes = max(0.0, capacity - peak)
        batch_bytes = peak - self._before
        return largest + int(largest * USED_SHARE * free_bytes / batch_bytes)


def _used_bytes(device: torch.device) -> int:
    if device.type == "cuda":
        return torch.cuda.memory_allocated(device)
    return psutil.Process().memory_info().rss


def capacity_bytes(device: torch.device) -> float:
    """Returns the memory that this process can have on a device, including what it has now."""
    if shares_memory_with_cpu(device):  # the driver counts the page cache as used, although the kernel gives it back
        return available_bytes() + torch.cuda.memory_reserved(device)
    if device.type == "cuda":
        return torch.cuda.mem_get_info(device)[0] + torch.cuda.memory_reserved(device)
    capacity = available_bytes() + _used_bytes(device)
    with suppress(OSError, ValueError):  # the file says "max" if there is no limit
        return min(capacity, int((CONTAINER / "memory.max").read_text()))
    return capacity
