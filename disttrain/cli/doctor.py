"""``disttrain doctor`` checks this machine, prints the fix for anything missing, and measures the links between ranks.

Nothing is changed. Training can run if all ``needed`` checks succeed.
"""

import json
import os
import platform
import shutil
import sys
from collections.abc import Iterator, Mapping
from dataclasses import asdict, dataclass, replace
from importlib.metadata import PackageNotFoundError, version
from itertools import chain
from pathlib import Path
from typing import Any

from disttrain import __version__
from disttrain.core.errors import UserError, install_hint
from disttrain.core.library_versions import OLDEST_TORCH
from disttrain.core.log import write_line
from disttrain.worlds.process.rank_info import RankInfo, others
from disttrain.worlds.process.shutdown import DONE, FAILED, describe


@dataclass(frozen=True)
class Diagnosis:
    """The result of one check. ``--json`` prints these fields."""

    name: str
    ok: bool
    detail: str
    mend: str = ""
    """The command that fixes the problem."""
    needed: bool = False
    """Whether no training can run if this check fails."""


def doctor(as_json: bool) -> int:
    """Runs the checks, and prints the results as lines or as one JSON object. Returns 0 if training can run, else 1.

    Under a launcher, all ranks must call it, because they measure the links together.
    """
    info, store, launcher = _detect_launcher(os.environ)
    found: list[Diagnosis] = []
    for finding in chain([launcher], findings()) if info.local_rank == 0 else ():  # one rank checks each host
        found.append(finding)
        if not as_json:
            _print_finding(finding)
    links: list[Any] = []
    if info.world_size > 1 and launcher.ok:
        from disttrain.cli.link_speed import meet_and_measure

        try:
            links, failures = meet_and_measure(info)
            between = [Diagnosis(f"interface {name}", False, why) for name, why in failures.items()]
        except (UserError, RuntimeError) as error:
            between = [Diagnosis("network", False, describe(error)[1], needed=True)]
        found += between
        for finding in between if info.local_rank == 0 and not as_json else ():
            _print_finding(finding)
    can_train = all(each.ok for each in found if each.needed)
    if info.rank == 0:
        _print_summary(found, links, can_train, as_json)
    del store
    return DONE if can_train else FAILED


def _detect_launcher(environment: Mapping[str, str]) -> tuple[RankInfo, Any, Diagnosis]:
    """Returns this process's rank, the rendezvous store if this process serves one, and the diagnosis of the launcher."""
    try:
        if any(name in others(environment) for name in ("OMPI_COMM_WORLD_SIZE", "PMI_SIZE")):
            from disttrain.launch import mpi

            world = mpi.import_mpi()
            mpi.refuse_wrong_mpi(environment, world.size)
            info = mpi.rank_info(world)
            return info, mpi.set_up_rendezvous(world, info), _launcher(info)
        info = RankInfo.from_environment(environment)
    except UserError as error:
        return RankInfo(), None, Diagnosis("launcher", False, str(error), needed=True)
    return info, None, _launcher(info)


def _launcher(info: RankInfo) -> Diagnosis:
    if info.launcher == "none":
        speeds = "; for the speed between workers: torchrun --nproc-per-node 2 --master-port 29500 -m disttrain doctor"
        return Diagnosis("launcher", True, f"none, this process is alone{speeds}", needed=True)
    here = f"{info.local_world_size} of {info.world_size} ranks on this host"
    return Diagnosis("launcher", True, f"{info.launcher}, {here}", needed=True)


def _print_finding(finding: Diagnosis) -> None:
    sign = "ok" if finding.ok else "NO" if finding.needed else "--"
    write_line(f"{sign}  {finding.name:<14} {finding.detail}")
    if finding.mend:
        write_line(f"{'':<19}{finding.mend}")


def _print_summary(found: list[Diagnosis], links: list[Any], can_train: bool, as_json: bool) -> None:
    if as_json:
        report = {"findings": [asdict(each) for each in found], "links": [asdict(each) for each in links]}
        write_line(json.dumps({"can_train": can_train} | report))
        return
    if links:
        write_line("\ninterface   ranks     latency   bandwidth")
    for link in links:
        ranks, speed = f"{link.first}-{link.second}", f"{link.bytes_per_second * 8 / 1e6:,.0f} Mbit/s"
        write_line(f"{link.interface:<11} {ranks:<6} {link.latency_seconds * 1e6:>7.0f} us {speed:>14}")
    broken = ", ".join(each.name for each in found if each.needed and not each.ok)
    verdict = "training can run" if can_train else f"training cannot run: {broken}"
    write_line(f"\n{verdict}", sys.stdout if can_train else sys.stderr)


SELF_TEST = "; `disttrain doctor --gpu` tries it"
SHARED_MEMORY = Path("/dev/shm")
SHARED_BYTES, DISK_BYTES = 2**28, 2**30
"""The least free space that passes: nccl and loaders with several workers use shared memory, and checkpoints need a disk."""


def findings() -> Iterator[Diagnosis]:
    for check in (_python, _torch, _mpi, _packages, _emulation, _space):
        yield from (replace(each, mend="") if each.ok else each for each in check())


def _python() -> Iterator[Diagnosis]:
    detail = f"{platform.python_version()} on {platform.platform()}"
    yield Diagnosis("python", sys.version_info >= (3, 11), detail, "uv python install 3.12", needed=True)
    yield Diagnosis("disttrain", True, __version__, needed=True)


def _torch() -> Iterator[Diagnosis]:
    try:
        import torch
    except Exception as error:  # a broken installation may raise anything
        yield Diagnosis("torch", False, f"cannot be imported: {error}", "pip install --force-reinstall torch", needed=True)
        return
    ok = tuple(map(int, torch.__version__.split("+")[0].split(".")[:2])) >= tuple(map(int, OLDEST_TORCH.split(".")))
    yield Diagnosis("torch", ok, torch.__version__, f"pip install --upgrade 'torch>={OLDEST_TORCH}'", needed=True)
    yield Diagnosis("threads", True, _threads(torch.get_num_threads()))
    yield from _backends()
    yield _gpu()


def _threads(num_threads: int) -> str:
    from disttrain.worlds.process.start import amx_traps, available_cores

    cores, asked = available_cores(), os.environ.get("OMP_NUM_THREADS")
    detail = f"{cores} cores for this process; torch has {num_threads} threads{f' (OMP_NUM_THREADS={asked})' if asked else ''}"
    amx = "; this CPU advertises AMX and traps on it: runs do without, a bare script needs ONEDNN_MAX_CPU_ISA=AVX512_CORE_FP16"
    return f"{detail}; a run gives each worker launch.threads, or OMP_NUM_THREADS, or its share{amx if amx_traps() else ''}"


def _backends() -> Iterator[Diagnosis]:
    from disttrain.worlds.process import start as backends

    try:
        backends.try_gloo()
        yield Diagnosis("gloo", True, "a process group of one rank works", needed=True)
    except RuntimeError as error:
        detail = f"no group can be made on the loopback: {str(error).splitlines()[0]}"
        yield Diagnosis("gloo", False, detail, "sudo ip link set lo up", needed=True)
    nccl = backends.has_nccl()
    yield Diagnosis("nccl", nccl, "available" if nccl else "this torch has none: GPUs would communicate through gloo")


def _gpu() -> Diagnosis:
    import torch

    from disttrain.worlds.process.start import num_gpus

    if count := num_gpus():
        names = [torch.cuda.get_device_properties(index) for index in range(count)]
        return Diagnosis(
            "gpu", True, ", ".join(f"{each.name} ({each.total_memory / 2**30:.0f} GiB)" for each in names) + SELF_TEST
        )
    if shutil.which("nvidia-smi") is None:
        return Diagnosis("gpu", False, "none: training runs on CPUs")
    why = "this torch is a CPU build" if torch.version.cuda is None else "the driver does not answer to this torch's CUDA"
    remedy = (
        "" if torch.version.cuda is None else "update the driver, or "
    ) + "install the build of torch that pytorch.org names"
    return Diagnosis("gpu", False, f"nvidia-smi is here, but {why}", remedy)


def _mpi() -> Iterator[Diagnosis]:
    try:
        from mpi4py import MPI  # also the library, which may be missing where mpi4py is not
    except (ImportError, RuntimeError) as error:
        yield Diagnosis("mpi", False, f"no training under mpiexec: {error}", install_hint("mpi") + " mpich")
        return
    library = " ".join(MPI.Get_library_version().split()[:3]).strip(",\0")
    next_to_python = Path(sys.executable).with_name("mpiexec")
    mpiexec = str(next_to_python) if next_to_python.exists() else shutil.which("mpiexec")
    detail = f"mpi4py {version('mpi4py')}, {library}, {mpiexec or 'but no mpiexec'}"
    yield Diagnosis("mpi", mpiexec is not None, detail, "pip install mpich")


def _packages() -> Iterator[Diagnosis]:
    """Checks the optional extras by their packages' metadata, because importing the packages would take seconds."""
    uses = {
        "ray": ("ray", "training on Ray"),
        "hf": ("datasets", "Hugging Face models and data sets"),
        "wandb": ("wandb", "recording to Weights & Biases"),
        "tensorboard": ("tensorboard", "recording to TensorBoard"),
    }
    for extra, (package, use) in uses.items():
        try:
            yield Diagnosis(extra, True, f"{package} {version(package)}")
        except PackageNotFoundError:
            yield Diagnosis(extra, False, f"{use}: no {package}", install_hint(extra))


def _emulation() -> Iterator[Diagnosis]:
    from disttrain.cli.emulation.network import PACKAGES, check_machine

    missing = sorted({package for tool, package in PACKAGES.items() if shutil.which(tool) is None})
    try:
        check_machine()
        yield Diagnosis("emulation", True, "root, network namespaces, tc")
    except UserError as error:
        root = "" if getattr(os, "geteuid", lambda: 0)() == 0 else "sudo "
        mend = f"{root}apt-get install {' '.join(missing)}" if missing else "sudo -E disttrain emulate ..." if root else ""
        yield Diagnosis("emulation", False, str(error), mend if sys.platform == "linux" else "")


def _space() -> Iterator[Diagnosis]:
    if SHARED_MEMORY.is_dir():
        free = shutil.disk_usage(SHARED_MEMORY).free
        mend = f"mount -o remount,size=1g {SHARED_MEMORY}  # or: docker run --shm-size=1g"
        yield Diagnosis("shared memory", free >= SHARED_BYTES, f"{free / 2**30:.1f} GiB free in {SHARED_MEMORY}", mend)
    if not os.access(".", os.W_OK):
        detail = f"{Path.cwd()} cannot be written to, where runs/ would be"
        yield Diagnosis("disk", False, detail, "cd to a folder of yours, or set run.directory", needed=True)
        return
    free = shutil.disk_usage(".").free
    yield Diagnosis("disk", free >= DISK_BYTES, f"{free / 2**30:.1f} GiB free in {Path.cwd()}", "df -h .")
