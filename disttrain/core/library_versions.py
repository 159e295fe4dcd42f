"""The versions of torch that the tests run, and the features that need more than the floors of `pyproject.toml`.

Those floors are low, so that installing disttrain replaces nothing in a recipe's environment. This file does not import torch.
"""

import re
import shlex
import sys
from functools import cache

from disttrain.core.errors import UserError

OLDEST_TORCH = "2.6"
NEWEST_TORCH = "2.16"
NEWER_FLOORS = {
    "torch": ("2.9", "a model that FSDP2 shards", "use DDP or DeepSpeed's ZeRO"),
    "cryptography": ("47", "a private run", ""),  # for HPKE
    "filelock": ("3.30", "locking a folder", ""),  # with earlier ones, a forked child keeps or frees its parent's lock
}
"""For each package: the version that a feature needs, that feature, and another way out."""


@cache
def refuse_an_older(package: str) -> None:
    """Raises a UserError if the installed ``package`` is older than :data:`NEWER_FLOORS` says."""
    from importlib.metadata import version  # slow to import

    floor, feature, way_out = NEWER_FLOORS[package]
    installed = version(package)
    if _numbers(installed) < _numbers(floor):
        cure = shlex.join([sys.executable, "-m", "pip", "install", f"{package}>={floor}"])
        cures = f"{way_out}, or run {cure}" if way_out else f"run {cure}"
        raise UserError(f"{feature} needs {package} {floor} or newer, and this Python has {installed}: {cures}")


def _numbers(version: str) -> list[int]:
    return [int(each) for each in re.findall(r"\d+", version)[:2]]
