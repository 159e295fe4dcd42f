"""The properties that every compressor should have. Each tries one input, and raises :class:`PropertyFailed` with its finding.

A function's name is the one that ``check_compressor`` takes in ``skip``. Its messages say what it demands.
"""

import math
import random
from collections.abc import Callable

import numpy as np
import torch
from torch import Tensor

from disttrain.compression.base import FINITE, Compressor, Contraction, Variance
from disttrain.compression.checks.inputs import TrialInput, decoded, encoded, gaussian, keys_for
from disttrain.compression.contract import STATUS_BYTE_RULE, described, problem_of_bound

Property = Callable[[Compressor, TrialInput], None]
STANDARD_ERRORS = 5
"""The tolerance of a mean over random draws."""


class PropertyFailed(Exception):
    """A property does not hold. Unlike ``assert``, this also works under ``python -O``."""


def require(condition: bool | Tensor, message: str) -> None:
    if not condition:
        raise PropertyFailed(message)


def size(compressor: Compressor, case: TrialInput) -> None:
    payload = encoded(compressor, case.vectors())
    declared = compressor.payload_bytes(case.d)
    require(
        isinstance(payload, Tensor) and payload.dtype == torch.uint8 and payload.shape == (case.rows, declared),
        f"payload_bytes({case.d}) is {declared}, so encode() must return torch.uint8 [{case.rows}, {declared}], "
        f"but it returns {described(payload)}",
    )


def round_trip(compressor: Compressor, case: TrialInput) -> None:
    x = case.vectors()
    y = decoded(compressor, x)
    require(
        isinstance(y, Tensor) and y.is_floating_point() and y.shape == x.shape,
        f"decode() must return floats of the input's shape {list(x.shape)}, but returns {described(y)}",
    )
    require(y.isfinite().all(), "a finite vector decodes to NaN or infinity. Look for a division by zero, or an overflow")


def header(compressor: Compressor, case: TrialInput) -> None:
    for first in encoded(compressor, case.vectors())[:, 0].tolist():
        require(first == FINITE, f"the payload of a finite vector begins with {first}. {STATUS_BYTE_RULE}")


def non_finite(compressor: Compressor, case: TrialInput) -> None:
    if case.d == 0:
        return
    x = case.vectors()
    before = decoded(compressor, x)
    row = case.rows // 2
    others = torch.arange(case.rows) != row
    for value in (math.nan, math.inf, -math.inf):
        x[row, case.seed % case.d] = value
        payload = encoded(compressor, x)
        what = f"a vector with one entry set to {value}"
        require(payload[row, 0] == 0, f"the payload of {what} begins with {int(payload[row, 0])}. {STATUS_BYTE_RULE}")
        y = compressor.decode(payload, case.d)
        require(y[row].isnan().all(), f"{what} must decode to NaN everywhere. End decode() with nan_unless_finite()")
        require(torch.equal(y[others], before[others]), f"{what} changes the other vectors of its batch")
        added = torch.zeros(x.shape)
        compressor.add_decoded_(added, payload)
        require(added[row].isnan().any(), f"add_decoded_() must add a NaN for {what}")
        require(added[others].isfinite().all(), f"add_decoded_() spreads {what} to the other vectors of its batch")


def zeros(compressor: Compressor, case: TrialInput) -> None:
    x = case.vectors()
    require(not decoded(compressor, torch.zeros_like(x)).any(), "a vector of zeros must decode to zeros")
    moved = decoded(compressor, x)[x == 0]
    if moved.any():
        raise PropertyFailed(
            f"an entry that is exactly zero decodes to ±{moved.abs().max():.3g}, so unused or pruned weights would move. "
            'If your method has no code for zero, pass skip=["zeros"]'
        )


def bound(compressor: Compressor, case: TrialInput) -> None:
    for d in (case.d, 2**20):  # a rule of error feedback asks for the bound at 2**20
        problem = problem_of_bound(compressor, d)
        if problem:
            raise PropertyFailed(problem)
    require(0 < compressor.nominal_delta <= 1, f"nominal_delta must lie in (0, 1], but is {compressor.nominal_delta}")
    vectors = case.vectors()
    if compressor.is_random:
        vectors = vectors[:1]  # each takes many draws
    for x in vectors:
        if x.any():
            _bound_of_one(compressor, x, case)


def _bound_of_one(compressor: Compressor, x: Tensor, case: TrialInput) -> None:
    """Compares the error of ``x [d]`` with the stated bound. All squared errors are shares of ‖x‖²."""
    stated = compressor.bound(case.d)
    promised = 1 - stated.delta if isinstance(stated, Contraction) else stated.omega
    draws = min(4000, max(100, 100_000 // case.d)) if compressor.is_random else 1
    norm = float(x.double().norm())
    errors = (decoded(compressor, x.expand(draws, -1), case.seed).double() - x.double()) / norm
    lost = errors.square().sum(-1)
    # Two errors are forgiven: the rounding of float32, and up to `case.smallest` in each entry.
    rounding = 2.0**-44 + case.d * (case.smallest / norm) ** 2

    allowed = promised * (1 + 1e-5) + rounding
    allowed_bias = rounding
    if compressor.is_random:
        unseen = STANDARD_ERRORS**2 / draws * promised  # for outcomes that are too rare to be among the draws
        allowed += STANDARD_ERRORS * float(lost.std()) / math.sqrt(draws) + unseen
        allowed_bias += unseen
    require(
        lost.mean() <= allowed,
        f"bound({case.d}) is {stated}, which promises ‖C(x) − x‖² ≤ {promised:.6g} ‖x‖², but the error is "
        f"{lost.mean():.6g} ‖x‖². Either decode() does not invert encode(), or the bound is not the worst case",
    )
    if isinstance(stated, Variance):
        bias = errors.mean(0).square().sum()
        require(
            bias <= allowed_bias,
            f"{stated} promises E C(x) = x, but the mean is {bias.sqrt():.3g} ‖x‖ away. A biased compressor states a Contraction",
        )


def batches(compressor: Compressor, case: TrialInput) -> None:
    x = case.vectors()
    keys = keys_for(compressor, x)
    payloads = encoded(compressor, x)
    y = compressor.decode(payloads.clone(), case.d)
    advice = "Leading axes are other workers and parameters: work along the last axis only"
    for row in range(case.rows):
        alone = compressor.encode(x[row].clone(), None if keys is None else keys[row])
        require(torch.equal(alone, payloads[row]), f"a vector is encoded differently alone and in a batch. {advice}")
        is_same = torch.equal(compressor.decode(alone, case.d), y[row])
        require(is_same, f"a payload is decoded differently alone and in a batch. {advice}")
    deep = encoded(compressor, x[None, :, None])
    require(torch.equal(deep, payloads[None, :, None]), f"further leading axes change the payload. {advice}")


def purity(compressor: Compressor, case: TrialInput) -> None:
    x = case.vectors()
    state = _global_random_state()
    payload = compressor.encode(x, keys_for(compressor, x))
    require(torch.equal(x, case.vectors()), "encode() writes to its input, which error feedback still needs")
    kept = payload.clone()
    compressor.decode(payload, case.d)
    compressor.add_decoded_(torch.zeros(x.shape), payload)
    require(torch.equal(payload, kept), "decoding writes to the payload, which is decoded more than once")
    advice = "Keep no state. To draw, set is_random = True, and use uniform(keys, n)"
    require(_global_random_state() == state, f"it draws from a global random generator, so runs would not repeat. {advice}")
    torch.default_generator.manual_seed(case.seed + 1)
    require(torch.equal(encoded(compressor, x), kept), f"the same input gives another payload the second time. {advice}")


def _global_random_state() -> tuple[object, ...]:
    _, words, *position = np.random.get_state()
    return torch.get_rng_state().numpy().tobytes(), random.getstate(), np.asarray(words).tobytes(), position


def sums(compressor: Compressor, case: TrialInput) -> None:
    """Tests the methods that decode and add in one pass, which a compressor may override for speed."""
    payloads = encoded(compressor, case.vectors())
    y = compressor.decode(payloads, case.d)
    for scale, tolerance in ((1.0, 0.0), (-1.0, 0.0), (0.3, 1e-6)):
        out = gaussian(*y.shape, seed=5, dtype=torch.float32)
        expected = out + scale * y.float()
        compressor.add_decoded_(out, payloads, scale)
        is_close = torch.allclose(out, expected, rtol=tolerance, atol=tolerance)
        require(is_close, f"add_decoded_(out, payload, {scale}) differs from out + {scale} * decode(payload)")
    for dtype in (torch.float32, torch.float64):
        expected = torch.zeros(case.d, dtype=dtype)
        for row in y:
            expected += row.to(dtype) * (1 / case.rows)
        out = torch.zeros_like(expected)
        compressor.add_decoded_mean_(out, payloads)
        require(torch.equal(out, expected), "add_decoded_mean_() differs from adding decode(payload) / n in the senders' order")


BASIC: tuple[Property, ...] = (size, round_trip, purity)
"""If one of these fails, the findings of later properties would mislead."""
PROPERTIES: tuple[Property, ...] = (*BASIC, header, non_finite, zeros, bound, batches, sums)
