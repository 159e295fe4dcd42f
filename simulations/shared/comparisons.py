"""Runs `disttrain compare` for the benchmarks that compare methods."""

import subprocess
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from disttrain.recording.run_folder import read_object
from simulations.shared.places import CONFIGS


def compare(config: str | Path, folder: Path, rows: Sequence[str], *arguments: object) -> dict[str, Any]:
    """Prints the comparison of ``rows`` on a config, such as one of configs/, and returns its figures.

    ``arguments`` are further options and overrides. Trainings that ``folder`` has already are not repeated.
    """
    command = [sys.executable, "-m", "disttrain", "compare", str(CONFIGS / config), "--output", str(folder)]
    if code := subprocess.run([*command, *(f"--row={row}" for row in rows), *map(str, arguments)]).returncode:
        sys.exit(code)
    return read_object(folder / "comparison.json")
