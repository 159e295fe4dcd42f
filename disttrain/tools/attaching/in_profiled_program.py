"""The wrappers that run inside a program under ``disttrain profile``."""

import io
import os
from collections.abc import Callable
from typing import Any

from disttrain.tools.attaching.in_program import InProgram
from disttrain.tools.attaching.instructions import Instructions
from disttrain.tools.programs.trial import ProgramTrial


class InProfiledProgram(InProgram):
    def __init__(self, instructions: Instructions) -> None:
        self._trial = ProgramTrial(instructions.results, instructions.ended, instructions.shards_inside_hosts)
        self._process = os.getpid()
        super().__init__(self._trial)

    def save(self, original: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        if os.getpid() == self._process:  # a data loader's worker saves no model
            self._trial.before_saving()
        return original(*args, **kwargs)

    def save_by_torch(self, original: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        """Lets torch write into memory, as it does whenever a tensor is pickled."""
        target = args[1] if len(args) > 1 else kwargs.get("f")
        return original(*args, **kwargs) if isinstance(target, io.BytesIO) else self.save(original, *args, **kwargs)
