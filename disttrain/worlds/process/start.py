"""Starts a worker: sets its threads, device and network interface, and joins the process group.

The main functions are :func:`start_cpu`, :func:`start_world` and :func:`choose_device`. The last section tunes libraries for
training on CPUs.
"""

import contextlib
import ctypes
import faulthandler
import functools
import os
import socket
import sys
from collections import Counter
from datetime import timedelta
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist

from disttrain.core.errors import UserError
from disttrain.core.formatting import counted
from disttrain.core.log import logger
from disttrain.worlds import TorchWorld
from disttrain.worlds.process.network import gloo_on, listen_on, loopback
from disttrain.worlds.process.rank_info import RankInfo
from disttrain.worlds.process.rendezvous import connect_hosts, launcher_rendezvous, prepare_gloo
from disttrain.worlds.process_groups import BOTH, make_room_for_peers
from disttrain.worlds.shard_group import BaseShardGroup, ShardGroup
from disttrain.worlds.world import CPU, World

DEVICE_FILES = Path("/dev")
NO_GPU = "torch finds no GPU here: see `disttrain doctor`"


def start_cpu(threads: int | None, local_world_size: int) -> int:
    """Sets torch's number of CPU threads and returns it.

    The default is the user's OMP_NUM_THREADS, else this worker's share of the cores.
    """
    keep_freed_memory()
    round_alike_at_any_address()
    avoid_broken_amx()
    torch.set_num_threads(threads or threads_asked_for() or max(1, available_cores() // local_world_size))
    return torch.get_num_threads()


def num_gpus() -> int:
    """Counts the GPUs that torch can use. ``device_count()`` alone also counts those whose driver is too old for it."""
    return torch.cuda.device_count() if torch.cuda.is_available() else 0


def own_gpu(info: RankInfo) -> torch.device | None:
    """The GPU that this worker would take; None if it sees none. Some launchers show every process only its own."""
    count = num_gpus()
    return torch.device("cuda", info.local_rank % count) if count else None


def _identity(gpu: torch.device | None) -> str | None:
    """Returns a GPU's UUID. Its index would not do, because that depends on which GPUs a process sees."""
    return None if gpu is None else str(torch.cuda.get_device_properties(gpu).uuid)


def _has_one_each(identities: list[Any]) -> bool:
    """Whether every worker has a GPU to itself."""
    return len({each for each in identities if isinstance(each, str)}) == len(identities)


def _may_take_gpus(wanted: str, identities: list[Any]) -> bool:
    """Whether workers with these GPUs train on them. They share one only if the user insists on GPUs."""
    return _has_one_each(identities) or (wanted == "cuda" and all(identities))


def _pose_as_a_host(info: RankInfo) -> None:
    """nccl refuses two processes on one GPU, unless it takes them for different machines. It reads this at its first use."""
    os.environ["NCCL_HOSTID"] = f"disttrain-worker-{info.rank}"


def choose_device(wanted: str, world: World, info: RankInfo) -> torch.device:
    """Returns this worker's device: a GPU if every worker that starts the run may take one, else the CPU.

    All of those workers must call it, and all decide alike. A later joiner of an elastic run takes its GPU, whatever the others
    have.
    """
    gpu = None if wanted == "cpu" else own_gpu(info)
    own: dict[str, Any] = {"host": socket.gethostname(), "gpu": _identity(gpu)}
    everybody = [own] if world.is_newcomer else world.exchange_metadata(own)
    gpus = [worker["gpu"] for worker in everybody]
    if gpu is not None and _may_take_gpus(wanted, gpus):
        if not _has_one_each(gpus) and info.rank == 0:
            logger.info(f"note: {_lack_of_gpus(everybody)}. Workers that share a GPU take turns, so their times are no forecast")
        torch.cuda.set_device(gpu)
        return gpu
    if wanted == "cpu":
        return CPU
    if wanted == "cuda":
        without = next(worker["host"] for worker in everybody if worker["gpu"] is None)
        lack = f"torch finds no GPU on {without}: see `disttrain doctor` there" if any(gpus) else NO_GPU
        raise UserError(f"launch.device=cuda, but {lack}")
    if not any(gpus):
        _note_unusable_gpus(info)
    elif info.rank == 0:
        cure = "start one worker for each" + (", or let workers share them by launch.device=cuda" if all(gpus) else "")
        logger.info(f"note: {_lack_of_gpus(everybody)}, so all workers train on CPUs; to use the GPUs, {cure}")
    return CPU


def _lack_of_gpus(everybody: list[dict[str, Any]]) -> str:
    """Describes the first host that has fewer GPUs than workers, or else hosts that see the same GPU, as containers may."""
    workers = Counter(worker["host"] for worker in everybody)
    distinct = {(worker["host"], worker["gpu"]) for worker in everybody if worker["gpu"] is not None}
    gpus = Counter(host for host, _ in distinct)
    for host in workers:
        if gpus[host] < workers[host]:
            return f"{host} has {counted(gpus[host], 'GPU')} for {counted(workers[host], 'worker')}"
    shared, _ = Counter(worker["gpu"] for worker in everybody).most_common(1)[0]
    return f"{' and '.join(worker['host'] for worker in everybody if worker['gpu'] == shared)} share one GPU"


def _note_unusable_gpus(info: RankInfo) -> None:
    """Says so if this host has NVIDIA's GPUs although torch has found none, as with an old driver or without its libraries."""
    are_hidden = os.environ.get("CUDA_VISIBLE_DEVICES") in ("", "-1")
    if info.local_rank == 0 and not are_hidden and any(DEVICE_FILES.glob("nvidia[0-9]*")):
        logger.warning(f"{socket.gethostname()} has a GPU, but trains on CPUs, because {NO_GPU}")


def be_deterministic() -> None:
    """Restricts torch to operations that always give the same result. Call it before anything runs on a GPU."""
    os.environ.setdefault("CUBLAS_WORKSPACE_CONFIG", ":4096:8")
    torch.use_deterministic_algorithms(True)  # type: ignore[no-untyped-call]


def start_world(info: RankInfo, backend: str, device: str, interface: str | None, timeout_seconds: float) -> TorchWorld:
    """Connects to the other workers. A process group that exists already (Ray Train, a user's own script) is used as it is.

    With the backend ``auto``, tensors on GPUs travel by nccl where every step needs them, and by gloo otherwise. ``device``
    is the wanted one: auto, cpu or cuda.
    """
    timeout = timedelta(seconds=timeout_seconds)
    if dist.is_initialized():
        if interface is not None:
            listen_on(interface, info.one_host)
        prepare_gloo()
        return TorchWorld(timeout=timeout)
    sees_gpus = device != "cpu" and has_nccl() and torch.cuda.is_available()
    if backend == "nccl" and not sees_gpus:
        raise UserError("launch.backend=nccl needs a GPU for every worker, and this one has none: use gloo or auto")
    listen_on(interface, info.one_host)
    gpu = own_gpu(info) if sees_gpus and backend != "gloo" else None
    if info.launcher == "none":
        store: Any = dist.HashStore()  # type: ignore[attr-defined]
    else:
        rendezvous = launcher_rendezvous(info, timeout)
        store = rendezvous.store
        if not info.one_host:
            connect_hosts(rendezvous)
        gpus = [worker["nccl"] for worker in rendezvous.gather({"nccl": _identity(gpu)})]
        if not _may_take_gpus(device, gpus):
            gpu = None  # nccl would fail before choose_device() could say why
        elif not _has_one_each(gpus):
            _pose_as_a_host(info)
    make_room_for_peers(info.world_size)
    # From 2.15 on, torch connects nccl at once, on a GPU that it guesses unless it is told. Before, telling it would make a
    # script's own gloo subgroups hang.
    bound = gpu if torch.__version__ >= "2.15" else None
    backends = BOTH if gpu else "gloo"
    dist.init_process_group(backends, timeout=timeout, store=store, rank=info.rank, world_size=info.world_size, device_id=bound)
    return TorchWorld(timeout=timeout)


def start_site(
    threads: int | None, device: str, backend: str, interface: str | None, timeout_seconds: float
) -> tuple[BaseShardGroup, torch.device]:
    """Connects the processes of a federated site, if a launcher has started several, and returns them with this one's device."""
    info = RankInfo.from_environment()
    start_cpu(threads, info.local_world_size)
    num_processes = dist.get_world_size() if dist.is_initialized() else info.world_size
    if num_processes > 1:
        world = start_world(info, backend, device, interface, timeout_seconds)
        return ShardGroup(), choose_device(device, world, info)
    if device == "cpu":
        return BaseShardGroup(), CPU
    if num_gpus():
        return BaseShardGroup(), torch.device("cuda", torch.cuda.current_device())
    if device == "cuda":
        raise UserError(f"launch.device=cuda, but {NO_GPU}")
    _note_unusable_gpus(info)
    return BaseShardGroup(), CPU


def has_nccl() -> bool:
    return dist.is_available() and dist.is_nccl_available()


def try_gloo() -> None:
    """Creates a process group of one worker and destroys it again; a RuntimeError shows that gloo does not work on this host."""
    if dist.is_initialized():
        return
    with gloo_on(loopback()):
        dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)  # type: ignore[attr-defined]
    dist.all_reduce(torch.ones(1))
    dist.destroy_process_group()


# --- threads, memory and rounding on CPUs ------------------------------------------------------------------------------------

M_TRIM_THRESHOLD = -1  # these two are options of mallopt(3)
M_MMAP_THRESHOLD = -3


def threads_asked_for() -> int | None:
    """The value of OMP_NUM_THREADS, if the user has set it.

    If the user has not, torchrun sets it to 1 for several workers. The environment with which torchrun itself was started, as the
    kernel remembers it, tells the two cases apart.
    """
    first = os.environ.get("OMP_NUM_THREADS", "").partition(",")[0]
    if first == "1" and "TORCHELASTIC_RUN_ID" in os.environ:
        with contextlib.suppress(OSError):
            started_with = Path(f"/proc/{os.getppid()}/environ").read_bytes().split(b"\0")
            return 1 if b"OMP_NUM_THREADS=1" in started_with else None
        return None
    return int(first) if first.isdecimal() and int(first) else None


def available_cores() -> int:
    if hasattr(os, "sched_getaffinity"):
        return len(os.sched_getaffinity(0))
    return os.cpu_count() or 1


def _may_tune_malloc() -> bool:
    return sys.platform == "linux" and hasattr(ctypes.CDLL(None), "mallopt") and "MALLOC_MMAP_THRESHOLD_" not in os.environ


def keep_freed_memory() -> None:
    """Lets glibc keep the memory that a step frees, so that the next step need not map every page again. Linux only.

    Tensors of up to 32 MiB then come from the heap, and the heap does not shrink. Both options are needed: either alone switches
    off glibc's own adaptation. A threshold that the user has set in the environment stays.
    """
    if _may_tune_malloc():
        ctypes.CDLL(None).mallopt(M_MMAP_THRESHOLD, 32 << 20)
        ctypes.CDLL(None).mallopt(M_TRIM_THRESHOLD, 2**31 - 1)


def return_freed_memory() -> None:
    """Lets glibc map each tensor from 128 KiB on by itself, and so give it back when it is freed. Linux only.

    A sharded model passes through a process layer by layer. The heap hardly reuses the layers' memory, and would grow by the
    whole model.
    """
    if _may_tune_malloc():
        ctypes.CDLL(None).mallopt(M_MMAP_THRESHOLD, 128 << 10)


def round_alike_at_any_address() -> None:
    """Makes MKL's matrix products bitwise independent of memory addresses. Call it before the process's first product.

    On AMD processors, some products otherwise depend on a matrix's address modulo 64: those of a few rows with a transposed
    matrix (a linear layer on a small batch), and those with a vector. A resumed run or a simulated worker would then differ in
    the last bit. AUTO still selects the processor's fastest path: on an EPYC 9004, products took as long as without it, to within
    3 %.
    """
    os.environ.setdefault("MKL_CBWR", "AUTO")


def avoid_broken_amx() -> None:
    """Keeps oneDNN off AMX where AMX crashes. Call it before the process's first bf16 matrix product."""
    if "ONEDNN_MAX_CPU_ISA" not in os.environ and amx_traps():
        os.environ["ONEDNN_MAX_CPU_ISA"] = "AVX512_CORE_FP16"  # the best without AMX


@functools.cache
def amx_traps() -> bool:
    """Whether this processor advertises AMX but kills a process that multiplies bf16 matrices."""
    if sys.platform != "linux" or "amx_tile" not in Path("/proc/cpuinfo").read_text():
        return False
    child = os.fork()
    if child == 0:
        faulthandler.disable()  # the crash is expected: it is the answer
        torch.set_num_threads(1)
        torch.ones(64, 64, dtype=torch.bfloat16).mm(torch.ones(64, 64, dtype=torch.bfloat16))
        os._exit(0)
    _, status = os.waitpid(child, 0)
    return os.WIFSIGNALED(status)
