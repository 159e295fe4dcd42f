"""Runs at the start of each Python process of a profiled command. It checks that the guard watches that process, keeps trackers
offline, and has the wrappers that need no torch.

That Python may lack disttrain, and be an old one. So the command's ``sitecustomize`` loads this file by its path, and it
imports only the standard library.
"""

import errno
import os
import sys
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial, update_wrapper
from typing import Any

GREETING = "/proc/disttrain-profile"
"""Nobody can make this folder. The guard answers that it has been made."""
UNGUARDED = "DISTTRAIN_PROFILE_UNGUARDED"
"""The variable with which a user does without the guard."""
UNDER_ATTACH = "/proc/disttrain-attach"
ON_RAY = "/proc/disttrain-ray"
OUTSIDE = "/proc/disttrain-outside"
REFUSALS = {
    UNDER_ATTACH: (
        "this command has `disttrain attach` in it, and `profile` tries the strategies itself: profile it without `attach`"
    ),
    ON_RAY: (
        "the command would train on a running Ray cluster, where disttrain can neither end it nor guard its files: profile its "
        "training under torchrun"
    ),
    OUTSIDE: (
        "a launcher has started this process out of the reach of `disttrain profile`, which could not guard your files: put "
        "`disttrain profile` after the options of that launcher, so that it runs on every host"
    ),
}
"""A guard ends the whole command when a process tries to make one of these folders."""
OFFLINE = {
    "WANDB_MODE": "disabled",
    "SWANLAB_MODE": "disabled",
    "NEPTUNE_MODE": "debug",
    "COMET_MODE": "offline",
    "COMET_START_ONLINE": "0",
    "CLEARML_OFFLINE_MODE": "1",
    "MLFLOW_ALLOW_FILE_STORE": "true",
}
ONLINE = ("TRACKIO_SPACE_ID", "MLFLOW_RUN_ID", "MLFLOW_EXPERIMENT_ID")
HELD_FUNCTIONS = ("mkdir", "rmdir", "unlink", "remove", "rename", "replace", "link", "symlink", "truncate", "chmod", "utime")


def arrive(verbs: "Sequence[str]") -> None:
    """Ends a process in which no harmless trial can run. ``verbs`` are the commands of disttrain around it."""
    if "attach" in verbs:
        _refuse(UNDER_ATTACH)
    os.environ.update(OFFLINE)  # in each process, because a job script may have set them
    for name in ONLINE:
        os.environ.pop(name, None)
    if not is_unguarded():
        _repeat_interrupted_calls()
        try:
            os.mkdir(GREETING)
        except OSError:
            _refuse(OUTSIDE)


def is_unguarded() -> bool:
    return os.environ.get(UNGUARDED) == "1"


def _refuse(greeting: str) -> None:
    with suppress(OSError):
        os.mkdir(greeting)
    print(f"disttrain: {REFUSALS[greeting]}", file=sys.stderr, flush=True)  # noqa: T201
    os._exit(2)  # Python's start would report a SystemExit as a fatal error


def _repeat_interrupted_calls() -> None:
    """A signal can interrupt a call that waits for the guard. Python repeats only calls that are expected to wait."""
    for name in HELD_FUNCTIONS:
        original = getattr(os, name)
        repeating = update_wrapper(_Repeating(_until_uninterrupted, original), original)
        repeating.__module__ = "os"
        setattr(os, name, repeating)
        for functions in (os.supports_dir_fd, os.supports_fd, os.supports_follow_symlinks):
            if original in functions:
                functions.add(repeating)


class _Repeating(partial):  # type: ignore[type-arg]
    """Like a built-in function, it is pickled by its name, and does not become a method in a class."""

    def __get__(self, *_: Any) -> "_Repeating":
        return self

    def __reduce__(self) -> Any:
        return self.args[0].__name__


def _until_uninterrupted(*call: Any, **kwargs: Any) -> Any:
    while True:
        with suppress(InterruptedError):
            return call[0](*call[1:], **kwargs)


# --- wrappers, which get the original function first ---------------------------------------------------------------------


def start_ray(original: "Callable[..., Any]", address: Any = None, **kwargs: Any) -> Any:
    """Lets ``ray.init`` start a cluster, whose processes belong to the command, but not join one."""
    if not sys.modules["ray"].is_initialized():
        is_given = address not in (None, "auto")
        resolved = address if is_given else os.environ.get("RAY_ADDRESS") or address
        if resolved is None:
            resolved = sys.modules["ray._private.services"].canonicalize_bootstrap_address(None, kwargs.get("_temp_dir"))
        if resolved not in (None, "local"):
            _refuse(ON_RAY)
    return original(address, **kwargs)


def refuse_ray(*_: Any, **__: Any) -> None:
    _refuse(ON_RAY)


def start_wandb(original: "Callable[..., Any]", *args: Any, **kwargs: Any) -> Any:
    return original(*args, **{**kwargs, "mode": "disabled"})


def locate_mlflow(*_: Any, **__: Any) -> str:
    """Returns a new folder in place of the program's server or store."""
    return f"file://{os.path.abspath(os.environ.get('TMPDIR', '/tmp'))}/disttrain-mlflow-{os.getpid()}"


def map_array(original: "Callable[..., Any]", *args: Any, **kwargs: Any) -> Any:
    """Maps an older file as copy-on-write, if ``numpy.memmap`` asks for updates, as it does by default."""
    try:
        return original(*args, **kwargs)
    except PermissionError as error:
        if error.filename is not None:  # opening has failed, and not mapping
            raise
    except OSError as error:  # it has tried to lengthen the file, so it gets a copy
        import shutil  # these would slow the start of every process
        import tempfile

        if error.errno != errno.EBADF or not isinstance(args[1], (str, os.PathLike)):
            raise
        with open(args[1], "rb") as file, tempfile.TemporaryFile() as copy:
            shutil.copyfileobj(file, copy)
            return original(args[0], copy, *args[2:], **kwargs)
    named = dict(zip(("dtype", "mode", "offset", "shape", "order"), args[2:]), **kwargs)  # noqa: B905
    return original(*args[:2], **{**named, "mode": "c"})


WRAPPERS = {each.__name__: each for each in (start_ray, refuse_ray, start_wandb, locate_mlflow, map_array)}
