"""The names and keys that ``disttrain attach`` takes, for a process that has not spent seconds on importing torch.

The configs' own classes decide what is valid. `make reference` copies their names into `setting_names.json`.
"""

import json
from collections.abc import Sequence
from functools import cache
from pathlib import Path
from typing import NamedTuple

from disttrain.core.errors import UserError, did_you_mean

FILE = Path(__file__).with_suffix(".json")
SECTIONS = ("imports", "optimizer", "strategy")


class SettingNames(NamedTuple):
    """The content of the file."""

    keys: dict[str, dict[str, list[str]]]
    """The keys of each strategy and optimizer, by section and name."""
    words: list[str]
    """All that means something in any place. No such word is taken for a misspelling."""


@cache
def setting_names() -> SettingNames:
    return SettingNames(**json.loads(FILE.read_bytes()))


def refuse_misspellings(overrides: Sequence[str]) -> None:
    """Raises a UserError for a section, name or key that is nearly a right one, in the words of the full check."""
    given = dict(each.split("=", 1) for each in overrides)
    if "imports" in given:  # a user's module may register anything
        return
    faults = [fault for path in given if (fault := _fault_in(path, given))]
    if faults:
        raise UserError("\n".join(f"command line: {fault}" for fault in dict.fromkeys(faults)))


def _fault_in(path: str, given: dict[str, str]) -> str:
    section, _, inner = path.partition(".")
    if section not in SECTIONS:
        hint = _hint_for(section, SECTIONS)
        return f"{section}: unknown key; {hint}allowed: {', '.join(SECTIONS)}" if hint else ""
    keys_by_name = setting_names().keys.get(section, {})
    name = given.get(f"{section}.name", given.get(section, ""))
    if name not in keys_by_name:
        hint = _hint_for(name, list(keys_by_name))
        return f'{section}.name: unknown {section} "{name}"; {hint}registered: {", ".join(keys_by_name)}' if hint else ""
    key = inner.partition(".")[0]
    hint = _hint_for(key, keys_by_name[name])
    return f"{section}.{key}: unknown key; {hint}allowed: {', '.join(keys_by_name[name])}" if hint else ""


def _hint_for(word: str, allowed: Sequence[str]) -> str:
    is_plain = word.isidentifier() and word.islower()
    return did_you_mean(word, allowed) if is_plain and word not in setting_names().words else ""
