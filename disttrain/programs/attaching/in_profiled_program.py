"""The wrappers that run inside a program under ``disttrain profile``."""

import os
from collections.abc import Callable
from typing import Any, NoReturn

from disttrain.programs.attaching.in_program import InProgram
from disttrain.programs.attaching.instructions import Instructions
from disttrain.programs.attaching.layers import layers_of
from disttrain.programs.unedited.ending import SAVING, end_together, end_trial
from disttrain.programs.unedited.saves import holds_weights, is_for_a_collective
from disttrain.programs.unedited.trial import ProgramTrial


class InProfiledProgram(InProgram):
    def __init__(self, instructions: Instructions) -> None:
        self._ended = instructions.ended
        self._trial = ProgramTrial(instructions.results, instructions.ended, layers_of(instructions.overrides).optimizer)
        super().__init__(self._trial)

    def connect(self, original: Callable[..., None], /, *args: Any, **kwargs: Any) -> None:
        super().connect(original, *args, **kwargs)
        end_together(self._ended)

    def save(self, original: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        """Wraps a function that saves anything.

        A resumed program may begin by saving over the checkpoint that it has just loaded, as nanoGPT does. That is left out.
        """
        if not holds_weights((args, kwargs), self._trial.parameters()) or is_for_a_collective():
            return original(*args, **kwargs)
        paths = [each for each in (*args, *kwargs.values()) if isinstance(each, str | os.PathLike)]
        if self._trial.has_trained or not any(os.path.isfile(each) and os.path.getsize(each) for each in paths):
            self.save_checkpoint()
        return None

    def save_checkpoint(self, *_: Any, **__: Any) -> NoReturn:
        end_trial(self._ended, SAVING)
