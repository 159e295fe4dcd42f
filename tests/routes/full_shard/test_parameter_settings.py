"""Newer versions of FSDP2 let each parameter have its own dtypes and padding. A full shard still gives torch's gradients."""

from contextlib import ExitStack
from unittest.mock import patch

import pytest
import torch
from torch.distributed.fsdp import fully_shard

from disttrain.core.errors import UserError
from tests.newer_torch import by_uneven_columns, needs_torch, with_narrow_gradients, with_norms_in_float32, with_wide_gradients
from tests.routes.full_shard import loops
from tests.routes.full_shard.loops import EXACT, QUANTIZED, Habits, Loop, on_hosts_of


def gradients_of(settings, habits, shard):
    """Returns the gradients of two steps."""
    found = []
    with patch.object(loops, "fully_shard", shard), Loop(settings, habits) as loop:
        for step in range(2):
            loop.backward(step)
            found += [each.grad.full_tensor().flatten().double() for each in loop.model.parameters() if each.grad is not None]
            loop.optimizer.step()
            loop.optimizer.zero_grad()
    return torch.cat(found)


def beside_torch(world, shard, all_habits, tolerance):
    on_hosts_of(2)
    for habits in all_habits:
        expected = gradients_of(None, habits, shard)
        assert (gradients_of(EXACT, habits, shard) - expected).norm() <= tolerance * expected.norm(), habits
        assert (gradients_of(QUANTIZED, habits, shard) - expected).norm() <= 0.3 * expected.norm(), habits


@needs_torch("2.15", "a grad_dtype for sharded parameters")
def test_gradients_that_fsdp_packs_by_their_dtypes_reach_their_own_parameters(workers):
    workers(4, beside_torch, with_wide_gradients, [Habits(), Habits(49, accumulates="not last")], 1e-5)
    leaving_out = [
        Habits(49, accumulates="not last", unused="an expert"),
        Habits(49, "one row", accumulates="no all-reduce", unused="an expert"),
    ]
    workers(4, beside_torch, with_narrow_gradients, leaving_out, 2e-2)


def with_a_division_for_each_dtype(world):
    on_hosts_of(2)
    with pytest.raises(UserError, match="give a MixedPrecisionPolicy its reduce_dtype"):
        gradients_of(EXACT, Habits(accumulates="not last", unused="an expert"), with_wide_gradients)


@needs_torch("2.15", "a grad_dtype for sharded parameters")
def test_passes_whose_dtypes_fsdp_divides_differently_are_refused(workers):
    workers(4, with_a_division_for_each_dtype)


def with_a_late_factor(world):
    on_hosts_of(1)
    with Loop(EXACT, Habits(divide_factor=3.0)) as loop:
        loop.model.set_is_last_backward(False)
        loop.loss(0).backward()
        loop.model.set_is_last_backward(True)
        loop.model.set_gradient_divide_factor(5.0)
        with pytest.raises(UserError, match="call set_gradient_divide_factor before a step's first pass"):
            loop.loss(1).backward()


def test_a_factor_that_changes_while_sums_wait_is_refused(workers):
    workers(2, with_a_late_factor)


@needs_torch("2.15", "param_dtype_override_fn")
def test_each_parameter_is_gathered_in_its_own_dtype(workers):
    workers(4, beside_torch, with_norms_in_float32, [Habits(), Habits(49, accumulates="no sync")], 2e-2)


@needs_torch("2.16", "uneven shards of other axes than the first")
def test_shards_of_columns_may_have_padding_in_every_row(workers):
    workers(4, beside_torch, by_uneven_columns, [Habits(7), Habits(49, accumulates="not last", unused="an expert")], 1e-5)


def test_a_block_that_the_last_pass_leaves_out_gets_zeros_in_the_dtype_that_torch_requires(workers):
    habits = Habits(accumulates="not last", unused="a block", dtypes=(torch.bfloat16, torch.float32))
    workers(4, beside_torch, fully_shard, [habits], 2e-2)


def finalized_by_the_loop(world):
    on_hosts_of(1)
    found = []
    with ExitStack() as stack:
        for settings in (None, EXACT):
            loop = stack.enter_context(Loop(settings))
            loop.model.set_manual_backward_finalization(True)
            loop.model.set_is_last_backward(False)  # which then means nothing
            for step in range(2):
                loop.loss(step).backward()
                loop.model.finalize_backward()
                loop.optimizer.step()
                loop.optimizer.zero_grad()
            found.append(loop.weights())
    torch.testing.assert_close(*found)


@needs_torch("2.15", "finalize_backward")
def test_a_loop_may_finalize_backward_itself(workers):
    workers(2, finalized_by_the_loop)
