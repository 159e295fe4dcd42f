"""Says what kind of file a path names: none that is stored, a cache's, a text, a lock, or a database's companion."""

import os
import re
from pathlib import Path

import psutil

NOT_STORED = re.compile(
    r"/(proc(?!/\d+/(fd/\d|cwd|root))|sys|dev(?!/shm/))/"
    r"|/dev/shm/(torch_\d|nccl-|sem\.|psm_|cuda\.shm|__KMP|mpich_|sm_segment\.|vader_segment\.|ucx_)[^/]*$"
)
"""Devices, the system's state, and the shared memory through which data loaders and workers pass their tensors."""
DESCRIPTOR = re.compile(r"/proc/\d+/fd/\d+$")
TEXT = re.compile(r"\.(log|txt|out|err|csv|tsv|jsonl?|ya?ml|md|lock|pid)$")
"""Files that are written from their start to their end."""
LOCK = re.compile(r"[/._-](lock|lck|pid)(file)?$", re.IGNORECASE)
COMPANION = re.compile(r"(-journal|-wal|-shm|\.wal)$")
"""Follows the name of a database. Whoever opens that next applies such a file to it."""
TABLE_OF_READERS = re.compile(r"(-shm|/lock\.mdb|\.l?mdb-lock)$")
"""SQLite and LMDB write there even to read. They do without it on a disk that is read-only."""
LOCAL_DISKS = {"ext2", "ext3", "ext4", "xfs", "btrfs", "f2fs", "bcachefs", "tmpfs", "overlay"}
"""File systems that no other host writes, so that Linux can report every write."""
INDUCTORS_CACHE = re.compile(r"/torchinductor_[^/]*(/|$)")
CACHE_VARIABLES = ("HF_HUB_CACHE", "HF_DATASETS_CACHE", "TRITON_CACHE_DIR", "TORCHINDUCTOR_CACHE_DIR")
CACHE_WORDS = {"hf", "huggingface", "hub", "datasets", "triton", "inductor", "torchinductor"}
"""Such a variable's folder needs one of these in its name. Any other, such as /scratch/alice, may also hold checkpoints."""


def is_inside(path: str, folder: str) -> bool:
    """Returns whether ``path`` is ``folder`` or lies below it."""
    return f"{path}/".startswith(f"{folder.rstrip('/')}/")


def is_local(folder: str) -> bool:
    mounts = {each.mountpoint: each.fstype for each in psutil.disk_partitions(all=True) if is_inside(folder, each.mountpoint)}
    return bool(mounts) and mounts[max(mounts, key=len)] in LOCAL_DISKS


def cache_folders() -> list[str]:
    """Returns the folders of downloads and compiled kernels. They hold no checkpoints, and the real run is glad of them."""
    variables = os.environ
    home = os.path.expanduser("~")
    caches = variables.get("XDG_CACHE_HOME", f"{home}/.cache")
    hugging_face = variables.get("HF_HOME", f"{caches}/huggingface")
    folders = [f"{hugging_face}/{each}" for each in ("hub", "datasets", "modules", "xet")]
    folders += [f"{variables.get('TORCH_HOME', f'{caches}/torch')}/hub", f"{caches}/disttrain", f"{home}/.triton", f"{home}/.nv"]
    folders += [variables[each] for each in CACHE_VARIABLES if _is_named_as_a_cache(variables.get(each, ""))]
    working_folder = os.getcwd()
    resolved = [os.path.realpath(os.path.expanduser(each)) for each in folders]
    return [each for each in resolved if not is_inside(working_folder, each)]  # that one holds more than a cache


def _is_named_as_a_cache(folder: str) -> bool:
    return not CACHE_WORDS.isdisjoint(re.findall("[a-z]+", Path(folder).name.lower()))
