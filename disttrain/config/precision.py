"""Chooses the dtype of forward and backward for ``training.precision=auto``: the fastest one that the device has."""

from typing import NamedTuple

import torch

from disttrain.optim.precision import FIRST_WITH_BFLOAT16

FIRST_WITH_FLOAT16 = 7
"""The major compute capability of the first GPUs with tensor cores: V100, T4, RTX 20."""
WITHOUT_MATRIX_UNITS = ("GTX 16", "MX4", "MX5", " T400", " T500", " T550", " T600", " T1000", " T1200", " T2000")
"""Parts of the names of GPUs that have that compute capability, but no tensor cores."""
DTYPES = {"fp32": torch.float32, "bf16": torch.bfloat16, "fp16": torch.float16}


class Precision(NamedTuple):
    name: str
    reason: str = ""
    """The reason for this choice; empty if the user has set the precision."""

    def autocast(self, device: str) -> torch.autocast:
        is_on = self.name != "fp32"
        return torch.autocast(device, DTYPES[self.name] if is_on else None, enabled=is_on)


def fastest_on(device: torch.device, may_scale: bool = True) -> Precision:
    """Returns the fastest precision on ``device``. float16 needs a GradScaler, so it is chosen only if ``may_scale``.

    ``torch.cuda.is_bf16_supported()`` is of no use here: it is also true where bfloat16 is only emulated.
    """
    if device.type != "cuda":
        return Precision("fp32", "this is a CPU")
    major = torch.cuda.get_device_capability(device)[0]
    if major >= FIRST_WITH_BFLOAT16:
        return Precision("bf16", "this GPU is fastest in it")
    if major < FIRST_WITH_FLOAT16 or any(part in torch.cuda.get_device_name(device) for part in WITHOUT_MATRIX_UNITS):
        return Precision("fp32", "this GPU is no faster in 16 bits")
    if not may_scale:
        return Precision("fp32", "this GPU has no bfloat16, and fsdp cannot use a GradScaler")
    return Precision("fp16", "this GPU has no bfloat16")
