"""The wrappers that run inside a program under ``disttrain profile``."""

from disttrain.tools.attaching.in_program import InProgram
from disttrain.tools.attaching.instructions import Instructions
from disttrain.tools.programs.trial import ProgramTrial


class InProfiledProgram(InProgram):
    def __init__(self, instructions: Instructions) -> None:
        super().__init__(ProgramTrial(instructions.results, instructions.ended))
