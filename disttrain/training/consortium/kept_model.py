"""Keeps the weights file of an owner or a site up to date during the run, for ``export``, ``evaluate`` and new runs."""

import time
from collections.abc import Callable
from pathlib import Path

from torch import Tensor, nn

from disttrain.core.log import logger
from disttrain.recording.weights import export_weights

PAUSE_FACTOR = 19
"""The pause after a write, as a multiple of its duration. So writing takes at most a twentieth of the run."""


class KeptModel:
    """Writes ``module_at(x)`` to ``path``. A full disk does not end the run, since the model can be written later."""

    def __init__(self, path: Path, module_at: Callable[[Tensor], nn.Module]) -> None:
        self.path, self._module_at = path, module_at
        self._unwritten: Tensor | None = None
        self._next_at = 0.0
        self._has_warned = False

    def note(self, x: Tensor) -> None:
        """Takes a newer model ``[d]``, which must not change afterwards."""
        self._unwritten = x

    def write_if_due(self) -> None:
        if time.monotonic() >= self._next_at:
            self.write()

    def write(self) -> None:
        if self._unwritten is None:
            return
        began_at = time.monotonic()
        try:
            export_weights(self._module_at(self._unwritten), self.path)
            self._unwritten = None
        except OSError as error:
            if not self._has_warned:
                self._has_warned = True
                logger.warning(f"{self.path} is not up to date ({error.strerror}): make room there")
        self._next_at = time.monotonic() + PAUSE_FACTOR * (time.monotonic() - began_at)

    def write_the_result(self, x: Tensor) -> None:
        self._unwritten = None
        export_weights(self._module_at(x), self.path)
