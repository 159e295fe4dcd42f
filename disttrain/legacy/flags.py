"""Options that earlier releases had on the command line. A command comes here only after today's parser has refused it."""

from collections.abc import Sequence
from typing import NamedTuple

from disttrain.core.log import logger


class Flag(NamedTuple):
    """An option that takes a value; ``value`` is None for any. ``becomes`` has today's arguments, with {} for the value."""

    command: str
    option: str
    value: str | None
    becomes: tuple[str, ...]
    instead: str


RAY = "ray_cluster"
FLAGS = [
    Flag("train", "on-failure", "continue", ("--elastic",), "write --elastic"),
    Flag("train", "on-failure", "stop", (), "remove it, since that is the default"),
    Flag("simulate", "chunk", None, (), "remove it; the simulator chooses how many workers it computes at a time"),
    Flag("simulate", "gradients", "forward", ("--gradients", "loop"), "write loop, which gives the same gradients"),
    Flag(RAY, "cpus", None, ("launch.threads={}",), "write launch.threads={}"),
    Flag(RAY, "wait", None, ("launch.timeout={}",), "write launch.timeout={}, which also limits exchanges"),
]


def translated(program: str, arguments: Sequence[str]) -> list[str] | None:
    """Returns the command line in today's words, and prints a note for each old option. None: it has no such option."""
    command = RAY if RAY in program else next(iter(arguments), "")
    words = [word for each in arguments for word in (each.split("=", 1) if _is_old(command, each.partition("=")[0]) else [each])]
    kept: list[str] = []
    added: list[str] = []
    found = False
    while words:
        flag = next((each for each in FLAGS if len(words) > 1 and _matches(each, command, *words[:2])), None)
        if flag is None:
            kept.append(words.pop(0))
            continue
        _, value, *words = words
        found = True
        added += [each.format(value) for each in flag.becomes]
        logger.info(f"note: the option {flag.option} {value} is deprecated: {flag.instead.format(value)}")
    settings = {each.partition("=")[0] for each in kept}
    return kept + [each for each in added if "=" not in each or each.partition("=")[0] not in settings] if found else None


def _is_old(command: str, word: str) -> bool:
    return any(flag.command == command and word == f"--{flag.option}" for flag in FLAGS)


def _matches(flag: Flag, command: str, word: str, value: str) -> bool:
    return flag.command == command and word == f"--{flag.option}" and flag.value in (None, value)
