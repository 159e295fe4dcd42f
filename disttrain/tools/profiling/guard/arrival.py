"""Runs at the start of each Python process of a profiled command, and checks that the guard watches that process.

That Python may lack disttrain, and be an old one. So the command's ``sitecustomize`` loads this file by its path, and it
imports only the standard library.
"""

import os
import sys
from collections.abc import Sequence
from contextlib import suppress

GREETING = "/proc/disttrain-profile"
"""Nobody can make this folder. The guard answers that it has been made."""
GREETING_UNDER_ATTACH = "/proc/disttrain-attach"
UNGUARDED = "DISTTRAIN_PROFILE_UNGUARDED"
"""The variable with which a user does without the guard."""
INNER_ATTACH = "this command has `disttrain attach` in it, and `profile` tries the strategies itself: profile it without `attach`"
OUTSIDE = (
    "a launcher has started this process out of the reach of `disttrain profile`, which could not undo what it writes: put "
    "`disttrain profile` after the options of that launcher, so that it runs on every host"
)


def arrive(verbs: "Sequence[str]") -> None:
    """Ends a process in which no harmless trial can run. ``verbs`` are the commands of disttrain around it."""
    if "attach" in verbs:
        with suppress(OSError):
            os.mkdir(GREETING_UNDER_ATTACH)  # a guard ends the whole command here
        _refuse(INNER_ATTACH)
    if not is_unguarded():
        try:
            os.mkdir(GREETING)
        except OSError:
            _refuse(OUTSIDE)


def is_unguarded() -> bool:
    return os.environ.get(UNGUARDED) == "1"


def _refuse(reason: str) -> None:
    print(f"disttrain: {reason}", file=sys.stderr, flush=True)  # noqa: T201
    os._exit(2)  # Python's start would report a SystemExit as a fatal error
