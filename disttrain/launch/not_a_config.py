"""Refuses what people give in place of a config: a script, a launcher's command, or the YAML file of another tool."""

import os
import re
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress

from cyclopts import App, ArgumentCollection

from disttrain.config.usual_names import our_setting
from disttrain.core.errors import UserError

SCRIPTS = (".py", ".sh", ".bash", ".sbatch", ".slurm", ".ipynb")
LAUNCHERS = re.compile(
    r"python[\d.]*|torchrun|accelerate|deepspeed|fabric|trl|axolotl|llamafactory-cli|srun|sbatch|mpirun|mpiexec|bash|sh|uv"
)
TAKE_PYTHON = ("train", "emulate")
"""The commands that also run a ``.py`` file."""
PROFILE = "To see what the network costs your own program, run `disttrain profile COMMAND`, with the command that starts it"
ATTACH = "To give your own program a strategy, run `disttrain attach COMMAND`, with the command that starts it"
CURES = {
    "plan": PROFILE,
    "compare": PROFILE,
    "simulate": PROFILE,
    "emulate": "Name the .py file that trains, without a launcher: emulate starts its workers",
    "federated": "A script of your own calls disttrain.federate(), and is started by python",
    "config show": "`disttrain init` writes one",
}
"""By command, what the owner of a program does instead. All other commands send them to ``attach``."""


def refuse_a_program(app: App, words: Sequence[str]) -> None:
    """Raises a UserError if a command line has a program in the place of its config.

    It runs before the line is parsed, because the parser would complain of the program's own options first.
    """
    if not any(map(_is_a_program, words)) or set(words) & set(app.help_flags):
        return
    names, apps, rest = app.parse_commands(list(words))
    if apps[-1].default_command is not None:
        given = _given_config(apps[-1].assemble_argument_collection(), rest)
        check_config_name(given, " ".join(names) or app.name[0])


def check_config_name(given: str, command: str) -> None:
    """Raises a UserError if the word that ``command`` has got for its config names a program."""
    takes_python = command in TAKE_PYTHON
    if not _is_a_program(given) or (takes_python and given.endswith(".py")):
        return
    takes = "a config or a .py file" if takes_python else "a config and no script"
    kind = "a script" if given.endswith(SCRIPTS) else "a command"
    raise UserError(f"{given} is {kind}, but {command} takes {takes}. {CURES.get(command, ATTACH)}")


def _is_a_program(word: str) -> bool:
    if os.path.isdir(word):  # plan takes the folder of a model
        return False
    is_a_plain_file = os.path.isfile(word) and not os.access(word, os.X_OK)
    return word.endswith(SCRIPTS) or (bool(LAUNCHERS.fullmatch(os.path.basename(word))) and not is_a_plain_file)


def _given_config(arguments: ArgumentCollection, words: Sequence[str]) -> str:
    """Returns the first word that is neither an option nor its value. It is empty if the command takes no config."""
    if not any(argument.name == "CONFIG" for argument in arguments):
        return ""
    remaining = iter(words)
    for word in remaining:
        if not word.startswith("-"):
            return word
        if "=" not in word and not _is_a_flag(arguments, word):
            next(remaining, None)
    return ""


def _is_a_flag(arguments: ArgumentCollection, option: str) -> bool:
    with suppress(ValueError):  # the parser reports an unknown option
        return arguments.match(option)[0].is_flag()
    return False


@contextmanager
def refusing_other_tools_files(command: str, path: str) -> Iterator[None]:
    """Context for loading a config. If the file is another tool's, one message replaces those about each of its keys."""
    from disttrain.config import ConfigError, RunConfig
    from disttrain.config.load import read_file

    try:
        yield
    except ConfigError:
        keys = read_file(path).tree
        unknown = [key for key in keys if key not in RunConfig.model_fields]
        usual = [key for key in unknown if our_setting(key)]
        if len(usual) < 2 or 2 * len(unknown) <= len(keys):
            raise
        raise UserError(
            f"{path} has another tool's settings, such as {usual[0]}, but {command} takes a config of disttrain. {PROFILE}. "
            f"`disttrain config show {path}` names our settings for its keys"
        ) from None
