"""The annotated types of the arguments and options that several commands share."""

import os
from collections.abc import Sequence
from pathlib import Path
from typing import Annotated, Literal

from cyclopts import Parameter, Token
from cyclopts.validators import Number

from disttrain.core.errors import users_mistakes


def _own_or_example(kind: type, tokens: Sequence[Token]) -> str:
    from disttrain.config.templates import own_or_example

    return own_or_example(tokens[0].value)


def _in_home(kind: type, tokens: Sequence[Token]) -> Path:
    """Expands the ``~`` of ``--output=~/a``, which shells leave alone."""
    return Path(os.path.expanduser(tokens[0].value))


Config = Annotated[str, Parameter(name="CONFIG", help="A YAML file.", converter=_own_or_example)]
Output = Annotated[Path, Parameter(converter=_in_home)]
OptionalOutput = Annotated[Path | None, Parameter(converter=_in_home)]
Overrides = Annotated[str, Parameter(name="a.b=c", help="Settings that replace the file's.")]
Workers = Annotated[int, Parameter(validator=Number(gte=1), help="The number of workers.")]
Restarts = Annotated[int, Parameter(validator=Number(gte=0), help="Restarts after failures.")]
Step = Annotated[int, Parameter(validator=Number(gte=0))]
Gradients = Literal["vmap", "loop"]
Buffers = Literal["local", "average", "recalibrate"]
Folders = Annotated[tuple[Path, ...] | None, Parameter(negative_iterable=())]
Run = Annotated[Path, Parameter(name="RUN", help="Folders of runs.", required=True)]


def speeds_of(text: str | None, workers: int) -> list[float]:
    from disttrain.core.quantities import parse_speeds

    with users_mistakes("--speeds: "):
        return [] if text is None else parse_speeds(text, workers)
