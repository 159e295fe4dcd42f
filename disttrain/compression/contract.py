"""Tries a user's compressor on a few small vectors when a run starts. docs/extend.md has the contract.

A fault that the run cannot work with is an error. Any other is a warning, because compressors that were written for one kind of
run must keep working there. `disttrain.testing` is strict, and tests much more.
"""

from collections.abc import Iterator
from contextlib import suppress
from functools import cache
from math import prod
from typing import NamedTuple

import torch
from torch import Tensor

from disttrain.compression.base import FINITE, Bound, Compressor, Contraction, MissingMethod, is_built_in
from disttrain.compression.means.reducers import Exchange
from disttrain.core.errors import UserError
from disttrain.core.log import logger
from disttrain.core.random import preserved_random_state

SHAPE = (64, 64)
NUM_VECTORS = 8
STATUS_BYTE_RULE = (
    "A payload's first byte is its status byte: 1 if the input was finite, and otherwise 0, which drops the update. "
    "Begin the payload with header(x.isfinite().all(-1)), and count that byte in payload_bytes()"
)


class Violation(NamedTuple):
    text: str
    is_fatal: bool


def check_contract(compressor: Compressor, *, needs_status_byte: bool = False, needs_size: bool = True) -> None:
    """Raises a UserError, or warns once, if a user's compressor breaks the contract.

    Args:
        compressor: built-in ones are not tried, and neither are those that exchange by themselves and so have no payload.
        needs_status_byte: whether the run reads the first byte of payloads.
        needs_size: whether the run cuts messages by ``payload_bytes()``.
    """
    if is_built_in(compressor) or isinstance(compressor, Exchange):
        return
    name = type(compressor).__name__
    violations = []
    try:
        with preserved_random_state(), torch.device("cpu"), torch.no_grad():
            copy = compressor.model_copy(deep=True)  # it might count its calls, or have a generator of its own
            for violation in _violations(copy, needs_status_byte, needs_size):
                violations.append(violation)
    except Exception as error:  # it may work only on a GPU, or only for the model's shapes
        if isinstance(error, MissingMethod) and not _has_shortcuts(compressor):
            raise
        violations.append(Violation(f"on a CPU, {prod(SHAPE)} entries raise {error!r}", is_fatal=False))
    if not violations:
        return
    worst = max(violations, key=lambda each: each.is_fatal)
    message = f"the compressor {name} breaks the contract in docs/extend.md: {worst.text}"
    if worst.is_fatal:
        raise UserError(message)
    _warn_once(message)


def _violations(compressor: Compressor, needs_status_byte: bool, needs_size: bool) -> Iterator[Violation]:
    compressor = compressor.for_shape(SHAPE)
    d = prod(SHAPE)
    drawn = torch.randn(NUM_VECTORS // 2, 1, d, generator=torch.Generator().manual_seed(0), dtype=torch.float32, device="cpu")
    statuses = []
    for number, x in enumerate([*drawn, *-drawn]):  # both signs, for a payload that begins with a sign
        keys = torch.tensor([number], device="cpu") if compressor.is_random else None
        payload = compressor.encode(x, keys)
        if not isinstance(payload, Tensor) or payload.dtype != torch.uint8:
            text = f"encode() must return a tensor of uint8, but returns {described(payload)}. Convert tensors with to_bytes()"
            yield Violation(text, is_fatal=not isinstance(payload, Tensor))
        yield from _violations_of_size(compressor, payload, d, needs_size)
        statuses.append(payload.flatten()[0].item())
        y = compressor.decode(payload, d)
        if not isinstance(y, Tensor) or y.shape != x.shape:
            can_broadcast = isinstance(y, Tensor) and y.numel() in (1, d)
            text = f"decode() must return floats of the input's shape {list(x.shape)}, but returns {described(y)}"
            yield Violation(text, is_fatal=not can_broadcast)

    wrong = [each for each in statuses if each != FINITE]
    if wrong:
        # A single status byte of 0, in any parameter of any worker, drops the whole step.
        drops_most_steps = needs_status_byte and statuses.count(0) >= NUM_VECTORS // 4
        yield Violation(f"the payload of a finite vector begins with {min(wrong)}. {STATUS_BYTE_RULE}", is_fatal=drops_most_steps)

    with suppress(MissingMethod):  # runs that need a bound have asked for it already, in their config
        problem = problem_of_bound(compressor, d)
        if problem:
            yield Violation(problem, is_fatal=False)


def _violations_of_size(compressor: Compressor, payload: Tensor, d: int, needs_size: bool) -> Iterator[Violation]:
    try:
        declared = compressor.payload_bytes(d)
    except MissingMethod:
        yield Violation("it must define payload_bytes(d), which returns a payload's length", is_fatal=needs_size)
        return
    if payload.shape != (1, declared):
        text = (
            f"payload_bytes({d}) is {declared}, but encode() turns [1, {d}] into {list(payload.shape)}. "
            "Keep the leading axes, and count every byte, the status byte too"
        )
        yield Violation(text, is_fatal=needs_size and payload.numel() != declared)


def problem_of_bound(compressor: Compressor, d: int) -> str | None:
    """Returns what is wrong with the result of ``bound(d)``; None if it is valid."""
    bound = compressor.bound(d)
    if isinstance(bound, Bound):
        is_valid = 0 <= bound.delta <= 1 if isinstance(bound, Contraction) else bound.omega >= 0
        if is_valid:
            return None
    return f"bound({d}) must be Contraction(delta) with 0 ≤ delta ≤ 1, or Variance(omega) with omega ≥ 0, but is {bound!r}"


def described(value: object) -> str:
    return f"{value.dtype} {list(value.shape)}" if isinstance(value, Tensor) else f"a {type(value).__name__}"


def _has_shortcuts(compressor: Compressor) -> bool:
    """Whether the compressor has methods that some runs call in place of ``encode`` or ``decode``."""
    return compressor.fuses_feedback or type(compressor).add_decoded_mean_ is not Compressor.add_decoded_mean_


@cache
def _warn_once(message: str) -> None:
    logger.warning(message)
