"""Turns off hpZ, which ``zero_hpz_partition_size`` asks for, because the host's copy of the weights does its job.

Under hpZ, ZeRO-3 keeps secondary shards of each parameter inside a host, from its first gather until the optimizer's next step.
They would only take memory beside the copy. The program alone would have saved bytes by them, so the baseline still counts them.
"""

from collections.abc import Sequence
from contextlib import ExitStack
from inspect import getclosurevars
from typing import Any

from disttrain.core.wrapping import replaced


class SecondaryShards:
    """Keeps DeepSpeed from making them for an ``engine``, until ``undo`` is closed. ``stepped`` are its trained parameters."""

    def __init__(self, engine: Any, stepped: set[Any], undo: ExitStack) -> None:
        self._engine = engine
        self._stepped = stepped
        parameters = [each for each in engine.module.parameters() if each.ds_zero_param_process_group is not None]
        self._gathered_at: dict[Any, int | None] = dict.fromkeys(parameters)  # the step of each one's last gather
        # The ``zero.Init`` that has sharded a parameter decides on them, and only the parameter's functions know that object.
        for sharder in {getclosurevars(each.partition).nonlocals["self"] for each in parameters}:
            undo.enter_context(replaced(sharder, "zero_param_process_group", None))
        for parameter in parameters:
            parameter.ds_secondary_tensor = None

    @property
    def were_asked_for(self) -> bool:
        return bool(self._gathered_at)

    def without(self, parameters: Sequence[Any]) -> list[Any]:
        """Notes a pass's gather. Returns the parameters that would have no secondary shards, and so would cross the link."""
        missing = []
        for parameter in parameters:
            step = self._engine.global_steps if parameter in self._stepped else 0
            if self._gathered_at.get(parameter) != step:
                missing.append(parameter)
            if parameter in self._gathered_at:
                self._gathered_at[parameter] = step
        return missing
