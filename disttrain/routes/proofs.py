"""Samples and comparisons by which a route proves that it gives the result of the collective that it replaces.

A small sample of a real gradient goes through both. It has a row for each shard, and ends with *marks*, which show each process's
weight in the result: entry i of a row is zero except in process i. They make a proof valid for a gradient of zeros too, and tell
what differs.
"""

import math
from collections.abc import Sequence

import torch
from torch import Tensor

REAL_ENTRIES = 32
"""The entries of a real gradient in each row of the sample."""


def sample_of(gradient: Tensor, num_rows: int) -> Tensor:
    """Returns a copy of evenly spaced entries, for a sample with so many rows."""
    flat = gradient.detach().reshape(-1)
    wanted = REAL_ENTRIES * num_rows
    return flat[:: max(1, len(flat) // wanted)][:wanted].clone()


def marked_sample(entries: Tensor, num_rows: int, process: int, num_processes: int) -> Tensor:
    """Returns one ``process``'s sample. Its rows have the real ``entries``, of which the largest is 1, and then the marks."""
    sample = entries.new_zeros(num_rows, REAL_ENTRIES + num_processes, dtype=torch.float64)
    real = entries.double().nan_to_num(0.0, 0.0, 0.0)
    real = torch.cat([real, real.new_zeros(REAL_ENTRIES * num_rows - len(real))])
    sample[:, :REAL_ENTRIES] = real.view(-1, num_rows).T / real.abs().max().clamp(min=1e-300)
    sample[:, REAL_ENTRIES + process] = torch.arange(1, num_rows + 1, device=entries.device)
    return sample.to(entries.dtype)


def difference_of(ours: Tensor, theirs: Tensor, rounding: float, per_host: int) -> str:
    """Says how two results for one row of the sample differ; empty if only by ``rounding``, the spacing of floats at 1."""
    our_values = ours.double().tolist()
    their_values = theirs.double().tolist()
    if _agree(our_values, their_values, rounding):
        return ""
    our_marks = our_values[REAL_ENTRIES:]
    their_marks = their_values[REAL_ENTRIES:]
    absent = [process for process, mark in enumerate(our_marks) if not mark and their_marks[process]]
    if absent:
        return f"it lacks the gradients of host {absent[0] // per_host}"
    factor = sum(our_marks) / sum(their_marks) if sum(their_marks) else math.inf
    if math.isfinite(factor) and _agree([value / factor for value in our_values], their_values, rounding):
        return f"it gives {factor:.3g} times as much"
    return "it gives other values, as if shards were swapped"


def _agree(ours: Sequence[float], theirs: Sequence[float], rounding: float) -> bool:
    """A mark is the sum of one term, and is rounded a few times. A real entry is a sum over all processes, in any order."""
    marks = theirs[REAL_ENTRIES:]
    of_sums = rounding * (2 + math.sqrt(len(marks))) * sum(map(abs, marks))
    tolerances = [of_sums] * REAL_ENTRIES + [4 * rounding * abs(mark) for mark in marks]
    return all(abs(one - other) <= tolerance for one, other, tolerance in zip(ours, theirs, tolerances, strict=True))
