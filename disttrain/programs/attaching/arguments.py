"""Divides the words after ``disttrain attach`` or ``profile`` into settings, variables, and the user's command."""

import os
import re
import sys
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import NamedTuple

from disttrain.config.usual_names import our_setting
from disttrain.core.errors import UserError, did_you_mean
from disttrain.core.log import logger
from disttrain.programs.attaching.setting_names import SECTIONS, setting_names
from disttrain.programs.attaching.users_command import is_a_setting

VARIABLE = re.compile("[A-Za-z_][A-Za-z0-9_]*")


class Arguments(NamedTuple):
    """The words of a command line, by their kind. Settings and variables may come in any order."""

    settings: tuple[str, ...]
    variables: dict[str, str]
    command: Sequence[str]

    @classmethod
    def of(cls, words: Sequence[str]) -> "Arguments":
        """Raises a UserError for a word that may be meant as either."""
        start = next((index for index, word in enumerate(words) if not is_a_setting(word)), len(words))
        settings = []
        variables = {}
        for word in words[:start]:
            name, _, value = word.partition("=")
            if name in SECTIONS or not VARIABLE.fullmatch(name):
                settings.append(word)
            else:
                _check_variable(name, word)
                variables[name] = value
        return cls(tuple(settings), variables, words[start:])

    @contextmanager
    def variables_set(self) -> Iterator[None]:
        """Context in which this process has the variables, as if they had stood before ``disttrain``."""
        before = {name: os.environ[name] for name in self.variables if name in os.environ}
        search_path = sys.path.copy()
        os.environ.update(self.variables)
        sys.path += filter(None, self.variables.get("PYTHONPATH", "").split(os.pathsep))  # for the setting imports
        try:
            yield
        finally:
            sys.path[:] = search_path
            for name in self.variables:
                del os.environ[name]
            os.environ.update(before)


def _check_variable(name: str, word: str) -> None:
    """Keeps a mistyped setting from passing for a variable. Those have capitals as a rule, and settings never do."""
    if name.upper() == name:
        return
    owners = [section for section, names in setting_names().keys.items() if any(name in keys for keys in names.values())]
    hint = f"did you mean {owners[0]}.{word}? " if owners else did_you_mean(name, SECTIONS)
    if hint or our_setting(name):
        raise UserError(f"{name}: unknown key; {hint}allowed: {', '.join(SECTIONS)}. If it is a variable for the command, "
                        f"write `env {word}`")  # fmt: skip
    if os.environ.get("LOCAL_RANK", "0") == "0":
        logger.info(f"note: {name} is no setting, so the command gets it as a variable")
