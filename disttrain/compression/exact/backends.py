"""Checks a back end's kernels at their first use. They are used only after they have given the bytes of plain torch."""

import os
from functools import cache
from types import ModuleType

import torch
from torch import Tensor
from torch.nn.functional import pad

from disttrain.compression.exact import in_torch, launches
from disttrain.compression.exact.layout import BLOCK, INTEGERS, EntryFormat, blank_message
from disttrain.compression.row_column.on_gpu import SWITCH, summary_of
from disttrain.compression.row_column.start_check import KernelMismatch
from disttrain.core.log import logger
from disttrain.worlds.traffic import compiling

CHANGING_SHARES = (0.004, 0.04, 0.2, 0.0, 0.9)
"""For the check, a block has each of these shares of changed entries, and so each depth occurs. A plain block follows."""


@cache
def without_kernels(reason: str) -> ModuleType:
    if os.environ.get("LOCAL_RANK", "0") == "0":
        logger.info(f"note: weights are coded in plain torch, which is much slower than the fused kernels: {reason}")
    return in_torch


@cache
def checked(backend: ModuleType, device: torch.device, form: EntryFormat) -> ModuleType:
    try:
        with compiling.during():
            check_kernels(backend, device, form)
    except Exception as error:  # Triton's compiler, its C compiler and the driver have no common class of errors
        cure = f". Install gcc and the Triton that your torch requires, or set {SWITCH}=0" if backend is launches else ""
        logger.warning(f"weights are coded in plain torch on {device}, because the kernels failed their check "
                       f"({summary_of(error)}). That is only slower{cure}")  # fmt: skip
        return in_torch
    return backend


def check_kernels(backend: ModuleType, device: torch.device, form: EntryFormat) -> None:
    """Raises unless a back end on a ``device`` does what plain torch does on the CPU. It draws from no global generator."""
    old, new = _example(form)
    sizes = in_torch.measure(old, new, form)
    _require_equal(backend.measure(old.to(device), new.to(device), form), sizes, "a measurement")

    expected = blank_message(sizes.cumsum(0, dtype=torch.int32), 1 + len(sizes) + int(sizes.sum()))
    message = expected.to(device, copy=True)
    in_torch.encode_(expected, old, new, form)
    backend.encode_(message, old.to(device), new.to(device), form)
    _require_equal(message, expected, "a message")

    rows = pad(torch.stack([old, old, old, new]), (1, 0)).to(device)[:, 1:]  # with a stride, and not aligned
    errors = backend.decode_(rows, message.repeat(3), [len(message), 0, len(message), len(message)], form)
    _require_equal(rows[:3], torch.stack([new, old, new]), "a decoded vector")
    _require_equal(errors != 0, torch.tensor([False, False, False, True], device="cpu"), "a checksum's verdict")


def _example(form: EntryFormat) -> tuple[Tensor, Tensor]:
    """Returns any bits, and the same with changes of all lengths."""
    generator = torch.Generator().manual_seed(0)
    shares = torch.tensor(CHANGING_SHARES, device="cpu").repeat_interleave(BLOCK)
    old, noise, draws = torch.randint(-(2**31), 2**31, (3, len(shares) + BLOCK // 3), generator=generator, device="cpu")
    steps = noise.clone()
    steps[: len(shares)] >>= 31 - (draws[: len(shares)] % form.bits) ** 2 // form.bits
    steps[: len(shares)] *= torch.rand(len(shares), generator=generator, dtype=torch.float32, device="cpu") < shares
    return old.to(INTEGERS[form.bits]), (old + steps).to(INTEGERS[form.bits])


def _require_equal(found: Tensor, expected: Tensor, what: str) -> None:
    if not torch.equal(found.cpu(), expected):
        raise KernelMismatch(f"{what} is not that of plain torch")
