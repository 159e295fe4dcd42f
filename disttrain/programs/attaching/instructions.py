"""The instructions that ``disttrain attach`` and ``profile`` pass to the processes of their command.

They travel as an entry of ``PYTHONPATH``, because launchers pass only some variables on to other hosts, and without that one a
process has no disttrain at all. A join line is a secret, and programs print their search path, so it has a variable of its own.
"""

import json
import os
from base64 import urlsafe_b64decode, urlsafe_b64encode
from contextlib import suppress
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Literal, Self

from disttrain.core.errors import UserError
from disttrain.programs.attaching.startup import sitecustomize

JOIN_VARIABLE = sitecustomize.JOIN_VARIABLE


@dataclass(frozen=True)
class Instructions:
    """The arguments of the command ``verb``. Its processes leave their results in ``folder``, if their host has that."""

    verb: Literal["attach", "profile"]
    folder: str
    overrides: tuple[str, ...] = ()
    joins: bool = False
    site_name: str | None = None

    @classmethod
    def from_text(cls, text: str) -> Self:
        return cls(**json.loads(urlsafe_b64decode(text)))

    def environment(self) -> dict[str, str]:
        """Returns this process's variables, with those that bring disttrain into each Python."""
        return {**os.environ, "PYTHONPATH": self.before(os.environ.get("PYTHONPATH", ""))}

    def before(self, search_path: str) -> str:
        """Returns a value of ``PYTHONPATH`` that begins with these instructions."""
        entry = f"{sitecustomize.MARK}{self.verb}.{urlsafe_b64encode(json.dumps(asdict(self)).encode()).decode()}"
        ours = os.pathsep.join([os.path.dirname(sitecustomize.__file__), entry])
        return search_path if search_path.startswith(ours) else os.pathsep.join(filter(None, [ours, search_path]))

    def join_line(self) -> str | None:
        if self.joins and JOIN_VARIABLE not in os.environ:
            raise UserError(f"--join has not reached this process: let the launcher pass the variable {JOIN_VARIABLE} on")
        return os.environ[JOIN_VARIABLE] if self.joins else None

    @property
    def receipt(self) -> Path:
        """The file that a process creates once it is sure to tell the user what has become of the strategy."""
        return Path(self.folder, "attached")

    def leave_a_receipt(self) -> None:
        with suppress(OSError):  # a launcher has started this process on another host, or as another user
            self.receipt.touch()

    @property
    def results(self) -> Path:
        """The file with a trial's times."""
        return Path(self.folder, "results.json")

    @property
    def ended(self) -> Path:
        """The file that says why a trial has ended."""
        return Path(self.folder, "ended")
