"""Passes a call from `startup/` to the wrappers of the command that has started this program."""

from functools import cache
from typing import Any

from disttrain.core.errors import ending_with_the_message
from disttrain.programs.attaching.in_program import InAttachedProgram, InProgram
from disttrain.programs.attaching.instructions import Instructions


@cache
def _in_program(text: str) -> InProgram:
    instructions = Instructions.from_text(text)
    if instructions.verb == "attach":
        return InAttachedProgram(instructions)
    from disttrain.programs.attaching.in_profiled_program import InProfiledProgram

    return InProfiledProgram(instructions)


def call(instructions: str, wrapper: str, /, *args: Any, **kwargs: Any) -> Any:
    with ending_with_the_message():
        return getattr(_in_program(instructions), wrapper)(*args, **kwargs)
