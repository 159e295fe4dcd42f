"""Checks that disttrain is in every process of a program. Any other would send messages that do not match, and all would hang.

The check uses the launcher's store and no collective, because such a process takes no part in it.
"""

import os
import threading
import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from inspect import signature
from typing import Any
from urllib.parse import parse_qsl, urlparse

import torch.distributed as dist

from disttrain.core.errors import UserError
from disttrain.core.log import logger
from disttrain.worlds.process.key_value_stores import default_store

SECONDS_AFTER_MEETING = 10.0
SECONDS_BEFORE_MEETING = 300.0
"""With nccl, a process group is made without waiting for the others, and some may still import or load."""
SECONDS_TO_REMIND = 20.0
SAME_COMMAND = "put the same disttrain command before the program on every host"
ADVICE = f"{SAME_COMMAND}, or let its launcher pass PYTHONPATH on"


@contextmanager
def reminding_of_the_other_hosts() -> Iterator[None]:
    """Context for the first meeting of the hosts. There, one that starts late looks like one that runs without disttrain."""
    text = f"if the other hosts have started, they may run without disttrain: {ADVICE}"
    reminder = threading.Timer(SECONDS_TO_REMIND, logger.warning, [text])
    reminder.start()
    try:
        yield
    finally:
        reminder.cancel()


def is_the_launchers_group(connect: Callable[..., None], args: Sequence[Any], kwargs: Mapping[str, Any]) -> bool:
    """Returns whether a call of ``init_process_group`` makes the group of all processes that the launcher has started.

    Any other group is the program's own affair, such as one in which a single process exports the model.
    """
    given = signature(connect).bind_partial(*args, **kwargs).arguments
    if given.get("store") is not None:
        return False
    in_the_url = dict(parse_qsl(urlparse(given.get("init_method") or "").query))
    for name in ("rank", "world_size"):
        launchers = os.environ.get(name.upper())
        value = str(given.get(name, -1))
        if in_the_url.get(name, value) not in ("-1", launchers):
            return False
    return os.environ.get("WORLD_SIZE", "1") != "1"


def announce_presence(task: str) -> None:
    """Call it when this process has made its default process group. ``task`` says what disttrain does with a loop here."""
    default_store().set(_key(dist.get_rank()), task)


def refuse_absent_processes(task: str, ranks: Iterable[int] | None = None, have_met: bool = False) -> None:
    """Raises a UserError unless the ``ranks``, by default all, announce themselves. If they ``have_met``, they have done so."""
    if not dist.is_initialized():
        return
    announce_presence(task)
    store = default_store()
    keys = {rank: _key(rank) for rank in ranks or range(dist.get_world_size())}
    deadline = time.monotonic() + (SECONDS_AFTER_MEETING if have_met else SECONDS_BEFORE_MEETING)
    while not store.check(list(keys.values())):
        absent = [rank for rank, key in keys.items() if not store.check([key])]
        if absent and time.monotonic() > deadline:
            raise UserError(f"process {absent[0]} of this program runs without disttrain: {ADVICE}")
        time.sleep(0.1)


def refuse_other_tasks(task: str, ranks: Iterable[int] | None = None, have_met: bool = False) -> None:
    """Does what :func:`refuse_absent_processes` does, and also refuses a process whose loop has another ``task``.

    The strategies compare their settings themselves. But under ``ddp`` a process would take no part in that.
    """
    everybody = list(ranks or range(dist.get_world_size()))
    refuse_absent_processes(task, everybody, have_met)
    tasks = default_store().multi_get([_key(rank) for rank in everybody])
    for rank, other in zip(everybody, tasks, strict=True):
        if other.decode() != task:
            theirs = other.decode() or "an earlier release of disttrain"
            raise UserError(f"process {rank} of this program runs with {theirs}, and this one with {task}: {SAME_COMMAND}")


def _key(rank: int) -> str:
    return f"disttrain/present/{rank}"
