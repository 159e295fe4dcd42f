"""Finds and freezes the towers of a language model: its parts for images, sound or an encoder, which text never reaches.

Towers get no gradient. If they counted as trained, every exchange would carry them, and DDP would wait for them in vain. They are
found by their names, so a model without weights gives the same answer on every host.
"""

import re
from collections.abc import Iterable

from torch import nn

NAME = re.compile(
    r"(^|_)(vision|visual|image|video|audio|speech|multi_modal)(_|$)|^encoder_attn|^crossattention$|^ln_cross_attn$"
)
BLOCK_FOR_IMAGES = "CrossAttentionDecoderLayer"
"""The end of a class's name. Llama 3.2 Vision has such blocks between the others, and skips them for text."""


def towers_of(module: nn.Module) -> list[str]:
    """Returns the names of the outermost modules that text does not reach."""
    found: list[str] = []
    for name, part in module.named_modules():
        is_tower = NAME.search(name.rpartition(".")[2]) or type(part).__name__.endswith(BLOCK_FOR_IMAGES)
        if is_tower and not is_inside(name, found) and next(part.parameters(), None) is not None:
            found.append(name)
    return found


def is_inside(name: str, towers: Iterable[str]) -> bool:
    return any(f"{name}.".startswith(f"{tower}.") for tower in towers)


def pattern_of(towers: Iterable[str]) -> str | None:
    """Returns a regular expression for the names of all modules in some towers; None if there are none."""
    names = "|".join(map(re.escape, towers))
    return rf"({names})(\..*)?" if names else None


def freeze(module: nn.Module) -> None:
    """Freezes the towers' parameters, except those that the language model shares."""
    towers = towers_of(module)
    named = list(module.named_parameters(remove_duplicate=False))
    reached = {parameter for name, parameter in named if not is_inside(name, towers)}
    for _, parameter in named:
        if parameter not in reached:
            parameter.requires_grad_(False)


def description_of(module: nn.Module) -> str:
    """Returns a line for the start of a run; empty without towers."""
    names = ", ".join(dict.fromkeys(re.sub(r"\.\d+\.", ".*.", name) for name in towers_of(module)))
    return f"not trained, because text does not reach them: {names}" if names else ""
