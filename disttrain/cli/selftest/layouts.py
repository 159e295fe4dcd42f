"""Checks a method in the layouts of `programs.py` against plain torch, which computes all workers' batches in one process.

AdamW hides a wrong factor in a gradient, and a loss hides much else. So where gradients are averaged, one step's gradient is
compared too, and so are the weights with which its pass has computed.
"""

from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from functools import cache, partial
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn.utils import parameters_to_vector, vector_to_parameters

from disttrain.cli.selftest.problem import Mismatch
from disttrain.cli.selftest.programs import Program, Regression, adamw, batch_of, of_all_workers, program_in
from disttrain.compression.exact import in_torch as exact_in_torch, launches as exact_launches
from disttrain.compression.row_column import launches, on_gpu
from disttrain.config.precision import fastest_on
from disttrain.core.wrapping import wrapped
from disttrain.integrations.attach import attach
from disttrain.worlds.process.rank_info import RankInfo

STEPS, STEPS_OF_ROUNDS = 8, 16
HELD_OUT_STEP = 10**6
GRADIENT_ERRORS = {"plain": (0.0, 0.02), "quantized": (0.02, 0.15), "ef21": (0.02, 0.25), "econtrol": (0.1, 0.4)}
"""The least and the largest relative error of a mean gradient. A smaller one shows that nothing was compressed."""
LOSS_TOLERANCE = 1e-4
"""For the same pass with the same weights. Those of the step before would give a hundred times as much."""
LEAST_GAIN, LEAST_GAIN_OF_ROUNDS, LEAST_GAIN_OF_COSMOS = 0.95, 0.8, 0.5
"""The least share of plain torch's fall in loss. COSMOS's steps have 0.4 times the length of AdamW's first ones."""
MOST_LIKE_ADAMW = 0.9
"""The largest cosine between COSMOS's movement of the weights and AdamW's."""


def under_the_command(method: str, layouts: Sequence[str], device: torch.device) -> str:
    """Checks a process that ``disttrain attach`` has started for a ``method``: cosmos, or a key of ``GRADIENT_ERRORS``."""
    return "; ".join(_named(layout, partial(_with_averaged_gradients, method, layout, device)) for layout in layouts)


def by_a_call(strategy: str, layouts: Sequence[str], device: torch.device, **settings: Any) -> str:
    """Checks a ``strategy`` that the program gets by ``attach``."""
    return "; ".join(_named(layout, partial(_attached, strategy, settings, layout, device)) for layout in layouts)


def _rank() -> int:
    return RankInfo.from_environment().rank


def _ranks() -> range:
    return range(RankInfo.from_environment().world_size)


def _named(layout: str, check: Callable[[], str]) -> str:
    try:
        return f"{layout}: {check()}"
    except Mismatch as error:
        raise Mismatch(f"{layout}: {error}") from None


def _program(layout: str, device: torch.device) -> Program:
    has_bfloat16 = device.type == "cpu" or fastest_on(device, may_scale=False).name == "bf16"
    return program_in(layout, device, torch.bfloat16 if has_bfloat16 else torch.float32)


def _with_averaged_gradients(method: str, layout: str, device: torch.device) -> str:
    with _counting_launches() as launched:
        program = _program(layout, device)
        for step in range(STEPS - 1):
            launched.clear()  # the checks at the start launch kernels too
            program.backward(batch_of(step, _rank(), device))
            program.step()
    error = _error_of_a_gradient(program, STEPS - 1, device)
    program.step()
    least, most = GRADIENT_ERRORS["quantized" if method == "cosmos" else method]
    if not least <= error <= most:
        raise Mismatch(f"the mean gradient is off by {error:.1%}, where {least:.0%} to {most:.0%} are right")
    if method != "plain" and device.type == "cuda":
        _require_kernels(launched, codes_weights=layout not in ("ddp", "hybrid"))
    weights = _common_weights(program)
    if method == "cosmos":
        _require_another_update(weights, device)
    gain = _gain(weights, STEPS, LEAST_GAIN_OF_COSMOS if method == "cosmos" else LEAST_GAIN)
    return f"gradient off by {error:.0%}, {gain}"


def _attached(strategy: str, settings: dict[str, Any], layout: str, device: torch.device) -> str:
    program = _program(layout, device)
    exchange = attach(program.model, program.optimizer, strategy, steps=STEPS_OF_ROUNDS, pace="equal", **settings)
    for step in range(STEPS_OF_ROUNDS):
        program.backward(batch_of(step, _rank(), device))
        program.step()
    exchange.finish()
    return _gain(_common_weights(program), STEPS_OF_ROUNDS, LEAST_GAIN_OF_ROUNDS)


# --- plain torch ---------------------------------------------------------------------------------------------------------------


def _network_with(weights: Tensor, dtype: torch.dtype = torch.float32) -> nn.Module:
    network = Regression().to(weights.device, dtype)
    vector_to_parameters(weights.to(dtype, copy=True), network.parameters())
    return network


def _first_weights(device: torch.device) -> Tensor:
    return parameters_to_vector(Regression().parameters()).detach().to(device)


def _backward_of_all(network: nn.Module, step: int, device: torch.device) -> list[float]:
    """Adds the mean gradient of all workers' batches, and returns their losses."""
    losses = torch.stack([network(batch_of(step, rank, device)) for rank in _ranks()])
    losses.mean().backward()  # type: ignore[no-untyped-call]
    return losses.tolist()


@cache
def _plainly_trained(steps: int, device: torch.device) -> Tensor:
    network = Regression().to(device)
    optimizer = adamw(network)
    for step in range(steps):
        _backward_of_all(network, step, device)
        optimizer.step()
        optimizer.zero_grad()
    return parameters_to_vector(network.parameters()).detach()


# --- comparisons ---------------------------------------------------------------------------------------------------------------


def _error_of_a_gradient(program: Program, step: int, device: torch.device) -> float:
    """Makes a pass. Raises unless that computes with the weights that the optimizer has."""
    plain = _network_with(program.weights(), program.dtype)
    expected_loss = _backward_of_all(plain, step, device)[_rank()]
    loss = float(program.backward(batch_of(step, _rank(), device)))
    if not abs(loss - expected_loss) <= LOSS_TOLERANCE * expected_loss:
        raise Mismatch(f"a pass has the loss {loss:.5f}, and the optimizer's weights give {expected_loss:.5f}")
    gradients: list[Any] = [each.grad for each in plain.parameters()]
    expected = parameters_to_vector(gradients).float()
    return float((program.gradients() - expected).norm() / expected.norm())


def _common_weights(program: Program) -> Tensor:
    weights = program.weights()
    if not all(torch.equal(each, weights) for each in of_all_workers(weights)):
        raise Mismatch("the workers end with different weights")
    return weights


@torch.no_grad()
def _held_out_loss(weights: Tensor) -> float:
    inputs = torch.cat([batch_of(HELD_OUT_STEP, rank, weights.device) for rank in _ranks()])
    return float(_network_with(weights)(inputs))


def _gain(weights: Tensor, steps: int, least: float) -> str:
    first, plain, own = map(_held_out_loss, (_first_weights(weights.device), _plainly_trained(steps, weights.device), weights))
    line = f"loss {own:.3f} beside torch's {plain:.3f}"
    if not first - own >= least * (first - plain):
        raise Mismatch(f"{line}, from {first:.3f}")
    return line


def _require_another_update(weights: Tensor, device: torch.device) -> None:
    first = _first_weights(device)
    cosine = float(torch.cosine_similarity(weights - first, _plainly_trained(STEPS, device) - first, dim=0))
    if not cosine <= MOST_LIKE_ADAMW:
        raise Mismatch(f"the weights have moved as under AdamW, with a cosine of {cosine:.3f}")


# --- the fused kernels ---------------------------------------------------------------------------------------------------------


@contextmanager
def _counting_launches() -> Iterator[Counter[str]]:
    counts = Counter[str]()

    def count(name: str, original: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        counts[name] += 1
        return original(*args, **kwargs)

    with (
        wrapped(launches, "run", partial(count, "gradients")),
        wrapped(exact_launches, "run", partial(count, "weights")),
        wrapped(exact_in_torch, "measure", partial(count, "weights in plain torch")),
    ):
        yield counts


def _require_kernels(launched: Counter[str], codes_weights: bool) -> None:
    has_all = launched["gradients"] and (launched["weights"] or not codes_weights) and not launched["weights in plain torch"]
    if not has_all:
        reason = on_gpu.why_unavailable() or "they have failed their check at the start"
        raise Mismatch(f"the run is right, but slow, because it takes plain torch in place of the fused kernels: {reason}")
