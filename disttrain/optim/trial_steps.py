"""Guesses the update that an optimizer will make with a mean that is still on its way. It writes no state.

With ``delay: 1``, the workers' mean gradient arrives a step late. Meanwhile ``driver/in_step/trial_steps.py`` moves the
weights by this guess, the *trial step*, so that the next gradient is taken about where the weights will be.

Where the update hardly depends on the newest gradient, as with Muon's and COSMOS's momentum, the last update is guess enough.
Adam's quotient reacts at once, so Adam and SOAP compute their step with the worker's own gradient.
"""

from collections.abc import Iterator, Mapping
from typing import Any, NamedTuple

import torch
from torch import Tensor
from torch.optim import Optimizer

from disttrain.core.complex_pairs import as_reals
from disttrain.core.consensus import is_averaged
from disttrain.core.dtensors import shard_of
from disttrain.optim.matrix_optimizer import MatrixOptimizer

MOST_ENTRIES = 2**24
"""Adam's trial step is computed in slices of about this many entries."""


class TrialTensors(NamedTuple):
    """One parameter's trial step, and its inputs. Tensors are this process's shards, with complex numbers as pairs."""

    before: Tensor
    """The weights before the optimizer's last step."""
    gradient: Tensor
    """The worker's own gradient. It may have the memory of ``step``."""
    factor: Tensor | float
    """What clipping would multiply that gradient by."""
    step: Tensor
    """Receives the change of the weights."""

    def clipped_gradient(self, rows: Any = ...) -> Tensor:
        return self.gradient[rows].to(torch.promote_types(self.before.dtype, torch.float32)) * self.factor


@torch.no_grad()
def write_trial_steps(optimizer: Optimizer, trials: Mapping[Tensor, TrialTensors]) -> None:
    """Writes the trial step of each of the optimizer's parameters that is in ``trials``. What is not finite becomes zero."""
    for group in optimizer.param_groups:
        for parameter in group["params"]:
            if parameter in trials:
                _write_trial_step(optimizer, group, parameter, trials[parameter])


def _write_trial_step(optimizer: Optimizer, group: dict[str, Any], parameter: Tensor, trial: TrialTensors) -> None:
    state = optimizer.state.get(parameter, {})
    is_like_adam = {"exp_avg", "exp_avg_sq"} <= state.keys() and "betas" in group
    if is_like_adam and _are_moments(state, parameter):
        for rows in _slices_of(trial.step):
            trial.step[rows] = _adams_step(group, state, rows, trial.clipped_gradient(rows))
    else:
        # The optimizer's own guesses come first: they read the gradient, which the next line may overwrite.
        own_steps = list(_own_steps(optimizer, group, parameter, trial))
        torch.sub(as_reals(shard_of(parameter)), trial.before, out=trial.step)  # the last update
        for rows, step in own_steps:
            trial.step[rows] = step
    trial.step.nan_to_num_(0.0, 0.0, 0.0)


def _slices_of(x: Tensor) -> list[Any]:
    """Cuts a large parameter between its rows, so that the temporaries of a step stay small."""
    if x.numel() <= MOST_ENTRIES:
        return [...]  # the index for all of it, which also suits a scalar
    count = max(1, len(x) * MOST_ENTRIES // x.numel())
    return [slice(start, start + count) for start in range(0, len(x), count)]


def _own_steps(
    optimizer: Optimizer, group: dict[str, Any], parameter: Tensor, trial: TrialTensors
) -> Iterator[tuple[Any, Tensor]]:
    if isinstance(optimizer, MatrixOptimizer):
        yield from optimizer.trial_steps(group, parameter, trial.clipped_gradient)


def _are_moments(state: Mapping[str, Any], parameter: Tensor) -> bool:
    """Whether the state is Adam's in plain tensors, and not quantized or projected."""
    moments = state["exp_avg"], state["exp_avg_sq"]
    return all(type(shard_of(each)) is Tensor and is_averaged(each) and each.shape == parameter.shape for each in moments)


def _adams_step(group: Mapping[str, Any], state: Mapping[str, Any], rows: Any, gradient: Tensor) -> Tensor:
    """Returns the change that Adam's next step with ``gradient`` would make in these ``rows``, without weight decay."""
    beta1, beta2 = group["betas"][:2]
    first = as_reals(shard_of(state["exp_avg"]))[rows]
    second = as_reals(shard_of(state["exp_avg_sq"]))[rows]
    steps = state.get("step", group.get("step", torch.inf))  # without a counter, there is no bias correction
    step = steps + 1 if getattr(steps, "is_cuda", False) else float(steps) + 1  # the host would wait to read it from a GPU
    if group.get("maximize"):
        gradient = -gradient
    gradient = gradient.to(first.dtype)
    correction = (1 - beta2**step) ** 0.5
    denominator = gradient.square().lerp_(second, beta2).sqrt_().add_(group.get("eps", 1e-8) * correction)
    return torch.lerp(first, gradient, 1 - beta1).div_(denominator).mul_(-group["lr"] * correction / (1 - beta1**step))
