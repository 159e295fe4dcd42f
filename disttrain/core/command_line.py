"""Takes the secrets of join lines and hub addresses off this process's command line.

Every user of a host can read a command line, and trackers such as wandb upload ``sys.argv``. So ``import disttrain`` moves each
secret into a variable of the environment, which children inherit. The arguments keep a reference in its place, as in
``run-env:NAME@PLACE``. That comes before a script parses its arguments, so whatever it logs of them has no secret either.
``look_up`` in `hub/store/secret.py` puts the secret back.
"""

import os
import re
import sys
from contextlib import suppress
from pathlib import Path

SECRET = r"(?P<kind>run|hub|owner|site)-(?P<secret>[a-z2-7]{32})(?=(\.[a-z2-7]+)?@)"
"""The beginning of the texts that `hub/store/join_lines.py` defines."""
VARIABLE = "DISTTRAIN_SECRET_"
"""Trackers that record the environment leave out names with the word SECRET."""
REFERENCE = f"env:({VARIABLE}[0-9A-F]{{8}})"


def hide_secrets() -> None:
    """Replaces the secrets in ``sys.argv``, and on Linux in the list of processes. Without any, it changes nothing."""
    names: dict[str, str] = {}

    def reference(found: re.Match[str]) -> str:
        name = names.setdefault(found["secret"], VARIABLE + os.urandom(4).hex().upper())
        os.environ[name] = found["secret"]
        return f"{found['kind']}-env:{name}"

    for arguments in (sys.argv, sys.orig_argv):
        arguments[:] = [re.sub(SECRET, reference, each) if isinstance(each, str) else each for each in arguments]
    if names:
        _overwrite_in_the_list_of_processes()


def _overwrite_in_the_list_of_processes() -> None:
    """Linux shows the memory in which a process has got its arguments. Python has copied them, and never reads it again."""
    import ctypes

    with suppress(OSError):  # there is no /proc
        fields = Path("/proc/self/stat").read_bytes().rpartition(b")")[2].split()  # they begin with the third
        start, end = int(fields[48 - 3]), int(fields[49 - 3])  # arg_start and arg_end of proc(5)
        for found in re.finditer(SECRET.encode(), ctypes.string_at(start, end - start)):
            ctypes.memset(start + found.start("secret"), ord("*"), len(found["secret"]))
