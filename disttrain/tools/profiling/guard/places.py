"""Says which paths the guard leaves alone, and where the journal for any other lies."""

import os
import re
from collections.abc import Iterator
from functools import cache
from pathlib import Path

JOURNAL = ".disttrain-profile-"
"""Begins the name of a journal's folder. The user's number follows."""
NOT_STORED = re.compile(r"/(proc|sys|dev(?!/shm/))/|/dev/shm/(torch_\d|nccl-|sem\.|psm_|cuda\.shm|__KMP)[^/]*$")
"""Devices, the system's state, and the shared memory through which data loaders pass every batch."""
COMPILED = re.compile(r"/(__pycache__|torchinductor_[^/]*)(/|$)")
CACHE_VARIABLES = ("HF_HUB_CACHE", "HF_DATASETS_CACHE", "TRITON_CACHE_DIR", "TORCHINDUCTOR_CACHE_DIR")
CACHE_WORDS = {"hf", "huggingface", "hub", "datasets", "triton", "inductor", "torchinductor"}
"""Such a variable's folder needs one of these in its name. Any other, such as /scratch/alice, may also hold checkpoints."""


def is_inside(path: str, folder: str) -> bool:
    """Returns whether ``path`` is ``folder`` or lies below it."""
    return f"{path}/".startswith(f"{folder.rstrip('/')}/")


def is_in_a_journal(path: str) -> bool:
    return f"/{JOURNAL}" in path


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


def journal_folders(folder: str) -> Iterator[str]:
    """Yields the places for the journal of the files in ``folder``, the best first.

    Hard links need the same mount. The best is that mount's highest folder in which the user may write. No program removes that,
    and all hosts that share the files choose it too, whatever their working folders.
    """
    while not os.path.isdir(folder):
        folder = os.path.dirname(folder)
    device = os.stat(folder).st_dev
    above = []
    for each in map(str, [folder, *Path(folder).parents]):
        if os.stat(each).st_dev != device:
            break
        above.append(each)
        if each in _mount_points():
            break
    for each in reversed(above):
        if os.access(each, os.W_OK | os.X_OK):
            yield os.path.join(each, f"{JOURNAL}{os.geteuid()}")


@cache
def _mount_points() -> set[str]:
    """Includes bind mounts, which have the device of their source."""
    lines = Path("/proc/self/mountinfo").read_bytes().splitlines()
    return {os.fsdecode(re.sub(rb"\\(\d{3})", lambda code: bytes([int(code[1], 8)]), line.split()[4])) for line in lines}
