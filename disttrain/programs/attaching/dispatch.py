"""Passes a call from `startup/` to the wrappers of the command that has started this program."""

from functools import cache
from typing import Any

from disttrain.core.errors import ending_with_the_message
from disttrain.programs.attaching.instructions import Instructions
from disttrain.programs.attaching.on_ray import OnRay


@cache
def _in_program(text: str) -> Any:
    """These wrappers import torch."""
    instructions = Instructions.from_text(text)
    if instructions.verb == "attach":
        from disttrain.programs.attaching.in_program import InAttachedProgram

        return InAttachedProgram(instructions)
    from disttrain.programs.attaching.in_profiled_program import InProfiledProgram

    return InProfiledProgram(instructions)


@cache
def _on_ray(text: str) -> OnRay:
    return OnRay(Instructions.from_text(text))


def call(instructions: str, wrapper: str, /, *args: Any, **kwargs: Any) -> Any:
    with ending_with_the_message():
        wrappers = _on_ray if hasattr(OnRay, wrapper) else _in_program
        return getattr(wrappers(instructions), wrapper)(*args, **kwargs)
