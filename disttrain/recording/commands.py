"""Quotes the arguments of commands that are printed for a user to paste, so that shell and YAML read any path as plain text."""

import json
import re
import shlex
from pathlib import Path

PLAIN = re.compile(r"(?!(true|false|null|none|yes|no|on|off)$)[a-z][\w./-]*|[\w.-]*/[\w./-]*", re.IGNORECASE)
"""Matches the paths that YAML reads as strings without quotes."""


def directory_override(folder: Path) -> str:
    """Returns ``run.directory=FOLDER`` as one argument. Its value is read as YAML, so ``a #b`` or ``2024`` need quotes."""
    text = str(folder)
    return f"run.directory={text if PLAIN.fullmatch(text) else json.dumps(text, ensure_ascii=False)}"


def resuming_options(folder: Path) -> str:
    """Returns the options that continue the run in ``folder``, quoted for the shell."""
    return shlex.join(["training.resume=auto", directory_override(folder)])
