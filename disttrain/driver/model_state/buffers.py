"""Merges a module's buffers at the end of a run: tensors that are not trained, such as BatchNorm's running statistics.

During the run, :class:`RunningStatistics` protects these statistics from steps that are not finite.
"""

from collections import deque
from collections.abc import Iterator, Mapping
from itertools import islice
from typing import Any, Literal

import torch
from torch import Tensor, nn
from torch.nn.modules.batchnorm import _NormBase

from disttrain.core.consensus import is_averaged
from disttrain.core.errors import UserError
from disttrain.core.modules import training_mode
from disttrain.worlds.same_start import make_equal
from disttrain.worlds.world import World

Policy = Literal["local", "average", "recalibrate"]
RECALIBRATION_BATCHES = 32
"""The number of batches from which the policy ``recalibrate`` computes new running statistics."""


def choice_of(policy: Policy, module: nn.Module) -> str:
    """Returns a note for the start of the run on how running statistics will be merged; empty if the module has none."""
    number = len(_norms(module))
    if not number:
        return ""
    how: dict[Policy, str] = {
        "local": "worker 0's are saved; to use all workers', set strategy.buffers=average or recalibrate",
        "average": "their mean is saved",
        "recalibrate": f"new ones are computed at the end, from {RECALIBRATION_BATCHES} batches",
    }
    layers = "1 layer" if number == 1 else f"{number} layers"
    return f"running statistics of {layers}: each worker keeps its own; {how[policy]}"


def note_on_private_statistics(module: nn.Module) -> str:
    """Returns the warning for the start of a private run; empty if the module has no running statistics."""
    number = len(_norms(module))
    if not number:
        return ""
    layers = "1 layer" if number == 1 else f"{number} layers"
    return (
        f"the running statistics of {layers}, such as BatchNorm, are not averaged in a private run of "
        "scripts: each site ends with its own, and the owner's model has none. disttrain.federate() averages them"
    )


def _norms(module: nn.Module) -> list[_NormBase]:
    return [m for m in module.modules() if isinstance(m, _NormBase) and m.track_running_stats]


class RunningStatistics:
    """Undoes what a bad batch, or diverged weights, have done to a module's running statistics."""

    def __init__(self, module: nn.Module) -> None:
        self.norms = _norms(module)
        self._last = self._copy()
        self._older: deque[list[Tensor]] = deque(maxlen=2)
        self._steps = 0

    @property
    def _live(self) -> list[Tensor]:
        return [buffer for norm in self.norms for buffer in (norm.running_mean, norm.running_var) if buffer is not None]

    def _copy(self) -> list[Tensor]:
        return [buffer.clone() for buffer in self._live]

    def after_step(self, is_finite: bool, memory: int = 0) -> None:
        """Restores the entries that a non-finite step has spoiled.

        Unless ``memory`` is 0, it also copies the statistics every ``memory`` steps, and keeps the last two copies. So
        :meth:`go_back` returns by at least that many steps, or to the first step.
        """
        live = self._live
        if not live:
            return
        if not is_finite:
            for now, last in zip(live, self._last, strict=True):
                now.copy_(now.where(now.isfinite(), last))
        torch._foreach_copy_(self._last, live)
        if memory and self._steps % memory == 0:
            self._older.append(self._copy())
        self._steps += 1

    @torch.no_grad()
    def go_back(self) -> None:
        """Restores the older of the two copies that :meth:`after_step` keeps, and discards the newer one."""
        if self._older:
            valid = self._older[0]
            self._older.extend([valid, valid])
            for copies in (self._live, self._last):
                torch._foreach_copy_(copies, valid)


@torch.no_grad()
def finalize_buffers(
    policy: Policy,
    module: nn.Module,
    rows: Mapping[str, Tensor] | None,
    world: World,
    batches: Iterator[Any] | None,
    on_all: bool = False,
    is_trusted: bool = True,
) -> None:
    """Sets the buffers of a module that holds the final parameters, as ``StrategyConfig.buffers`` says. All workers must call it.

    ``rows`` are the buffers of this process's workers, by name, ``[L, ...]``; None: the module's own. Buffers that ``rows`` lacks
    are left alone. With the policy ``local``, the first worker's are kept. With ``on_all``, every process gets worker 0's,
    because any of them may save the model. Only buffers that differ are sent. A worker's values count only if they are finite
    and it ``is_trusted``: see :func:`make_equal`. ``batches`` are the model's inputs for the policy ``recalibrate``.
    """
    buffers = {name: buffer for name, buffer in module.named_buffers() if rows is None or name in rows}
    average = policy == "average"
    everybody_is_here = len(world.ids) == world.size and not world.elastic  # as in a simulation
    for name, buffer in buffers.items():
        own = buffer.reshape(1, -1) if rows is None else rows[name].reshape(len(rows[name]), -1)
        averaged = everybody_is_here and average and is_averaged(buffer)  # a mean of counters or masks is meaningless
        merged = world.mean(own) if averaged else own
        buffer.copy_(merged[0].view_as(buffer))
    if not everybody_is_here and (average or on_all):
        merge_buffers(module, buffers, world, average, is_trusted)
    if policy == "recalibrate":
        if batches is None:
            raise UserError("strategy.buffers=recalibrate needs training inputs: call finish(batches=...)")
        _recalibrate(module, batches)


def merge_buffers(module: nn.Module, buffers: Mapping[str, Tensor], world: World, average: bool, is_trusted: bool = True) -> None:
    """Makes some of a module's buffers equal on all workers.

    A non-persistent buffer may have another shape on each worker, as a rotary cache does that grows with the longest input so
    far. In that case, each worker keeps its own non-persistent buffers.
    """
    try:
        make_equal(buffers, world, average, is_trusted=is_trusted)
    except UserError:  # all workers get it
        saved = module.state_dict(keep_vars=True).keys()
        make_equal({name: buffer for name, buffer in buffers.items() if name in saved}, world, average, is_trusted=is_trusted)


def _recalibrate(module: nn.Module, batches: Iterator[Any]) -> None:
    """Recomputes all running statistics as the plain mean over a few training batches, with the final weights.

    Only the BatchNorm layers are in training mode, so their inputs have passed no dropout.
    """
    norms = _norms(module)
    if not norms:
        return
    momenta = [norm.momentum for norm in norms]
    for norm in norms:
        norm.reset_running_stats()
        norm.momentum = None  # None makes torch compute a cumulative mean
    with training_mode(module, False):
        for norm in norms:
            norm.train()
        for batch in islice(batches, RECALIBRATION_BATCHES):
            module(batch)
    for norm, momentum in zip(norms, momenta, strict=True):
        norm.momentum = momentum
