"""Keeps the weights file of an owner or a site up to date during the run, for ``export``, ``evaluate`` and new runs."""

import time
from pathlib import Path

from disttrain.core.log import logger
from disttrain.federated.work import Vectors
from disttrain.training.federated.clients.site_files import WeightsFile

PAUSE_FACTOR = 19
"""The pause after a write, as a multiple of its duration. So writing takes at most a twentieth of the run."""


class KeptModel:
    """Writes a model to ``path``. A full disk does not end the run, since the model can be written later."""

    def __init__(self, path: Path, file: WeightsFile) -> None:
        self.path, self._file = path, file
        self._unwritten: Vectors | None = None
        self._next_at = 0.0
        self._has_warned = False

    def note(self, model: Vectors) -> None:
        """Takes a newer model, whose vectors must not change afterwards."""
        self._unwritten = model

    def write_if_due(self) -> None:
        if time.monotonic() >= self._next_at:
            self.write()

    def write(self) -> None:
        if self._unwritten is None:
            return
        began_at = time.monotonic()
        try:
            self._file.write(self._unwritten, self.path)
            self._unwritten = None
        except OSError as error:
            if not self._has_warned:
                self._has_warned = True
                logger.warning(f"{self.path} is not up to date ({error.strerror}): make room there")
        self._next_at = time.monotonic() + PAUSE_FACTOR * (time.monotonic() - began_at)

    def write_the_result(self, model: Vectors) -> None:
        self._unwritten = None
        self._file.write(model, self.path)
