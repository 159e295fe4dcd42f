"""Connects to a Ray cluster, for the launcher and for federated clients, and explains failures.

Ray itself waits for more than a minute for an address where nobody answers, and then ends the process. So an address is tried
first: by a plain connection, and then by a process that can be killed.
"""

import contextlib
import importlib.util
import logging
import os
import signal
import socket
import subprocess
import sys
import tempfile
import threading
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any

from disttrain.core.errors import UserError, install_hint
from disttrain.worlds.process.start import available_cores

STARTUP = os.path.join(os.path.dirname(__file__), "ray_startup")

CONNECT_SECONDS = 5.0
FETCH_SECONDS = 60.0
CLEANUP_SECONDS = 60.0
MARK = "DISTTRAIN_RAY"
"""An environment variable that all processes of a local Ray inherit. Its value is Ray's folder."""
CLEAN_UP = f"""
cat
for attempt in $(seq 20); do
    left=$(grep -slFxz "{MARK}=$0" /proc/[0-9]*/environ | cut -d / -f 3)
    for pid in $(find /proc/[0-9]*/fd -lname "$0/*" 2>/dev/null | cut -d / -f 3 | uniq); do
        grep -qsz "^ray::" /proc/$pid/cmdline && left="$left $pid"
    done
    [ "$left" ] || break
    kill -9 $left
    sleep 0.1
done
rm -rf "$0"
"""
"""A shell script that waits until Ray's driver ends, kills the processes with its ``MARK``, and removes Ray's folder.

Ray's servers die with their driver, but its agents then try for minutes to report that to the servers. They overwrite
their environment with their title, so they are found by the logs that they have open in the folder."""
AUTHENTICATION = "RAY_AUTH_MODE"
"""Whether a cluster wants a token. Ray finds that out by itself for ``auto`` only, not for an explicit address."""


@dataclass(frozen=True)
class Cluster:
    place: str
    cpus: int
    gpus: int = 0


class ActorLost(Exception):
    """An actor has died, or Ray cannot reach it; the message is Ray's reason in one line."""


def missing(user: str) -> str | None:
    """Returns an error message if Ray is not installed, else None. ``user`` names the feature that needs Ray."""
    if importlib.util.find_spec("ray") is None:
        return f"{user} needs Ray, which is not installed: {install_hint('ray')}"
    return None


@contextlib.contextmanager
def joined(
    address: str | None, option: str, timeout: float, cpus: int | None = None, show_output: bool = False
) -> Iterator[Cluster]:
    """Connects to a Ray cluster, or raises a UserError. One that this process has joined before is used, and not left afterwards.

    Without an ``address``, a Ray with ``cpus`` is started on this machine, and ends with this process. ``option`` names the
    setting with the address, for messages. ``show_output``: the actors' standard output appears here.
    """
    os.environ.setdefault("RAY_USAGE_STATS_ENABLED", "0")
    os.environ.setdefault("RAY_DEDUP_LOGS", "0")  # two workers that print the same line are both shown
    if address is None:
        os.environ.setdefault("RAY_ENABLE_WINDOWS_OR_OSX_CLUSTER", "0")  # keeps other hosts out: on those two, Ray always does
    import ray  # reads these variables

    if ray.is_initialized():
        yield _cluster("the Ray that this process has joined")
        return
    settings: dict[str, Any] = {"address": address, "log_to_driver": show_output}
    with contextlib.ExitStack() as resources:
        place = f"the Ray cluster at {address}"
        if address is None:
            place = "this machine"
            resources.enter_context(_asking_no_cloud())
            settings |= {"address": "local", "num_cpus": cpus or available_cores(), "include_dashboard": False}
            settings["_temp_dir"] = resources.enter_context(_watched_folder())
            settings["_system_config"] = {"worker_niceness": 0}  # by default, Ray's workers yield to everything else
        else:
            _try_out(address, f"{option}={address}: ", timeout)
        resources.callback(ray.shutdown)
        with _undisturbed():
            ray.init(**settings, logging_level="ERROR", configure_logging=False)
        yield _cluster(place)


@contextlib.contextmanager
def _asking_no_cloud() -> Iterator[None]:
    """Context in which a new head of Ray sends no requests to the clouds' metadata addresses."""
    before = os.environ.get("PYTHONPATH")
    os.environ["PYTHONPATH"] = os.pathsep.join(filter(None, [STARTUP, before]))
    try:
        yield
    finally:
        del os.environ["PYTHONPATH"]
        if before is not None:
            os.environ["PYTHONPATH"] = before


def result_of(call: Any) -> Any:
    """The result of an actor's finished call, or the exception that it has raised; :class:`ActorLost` if the actor has died."""
    import ray

    try:
        return ray.get(call, timeout=FETCH_SECONDS)
    except ray.exceptions.RayTaskError as error:
        raise error.cause from None
    except ray.exceptions.RayError as error:
        raise ActorLost(reason_of_death(error)) from None


def reason_of_death(error: Exception) -> str:
    text = " ".join(str(error).split())
    detail = text.partition("Worker exit detail: ")[2] or text
    return f"its Ray actor died: {detail.partition(' Some common causes')[0].rstrip('.')}"


def _cluster(place: str) -> Cluster:
    import ray

    there = ray.cluster_resources()
    return Cluster(place, int(there.get("CPU", 0)), int(there.get("GPU", 0)))


@contextlib.contextmanager
def _watched_folder() -> Iterator[str]:
    """A folder for Ray's files. A process of its own removes it, and all of Ray's processes, even if this one is killed."""
    folder = tempfile.mkdtemp(prefix="disttrain-ray-", dir="/tmp")  # short: sockets in it may have 107 characters in all
    watcher = subprocess.Popen(["sh", "-c", CLEAN_UP, folder], stdin=subprocess.PIPE, start_new_session=True)  # no Ctrl-C
    os.environ[MARK] = folder
    try:
        yield folder
    finally:
        del os.environ[MARK]
        watcher.communicate(timeout=CLEANUP_SECONDS)


@contextlib.contextmanager
def _undisturbed() -> Iterator[None]:
    """Restores our signal handlers after Ray has replaced them, and mutes Ray's warnings about its own defaults."""
    numbers = (signal.SIGTERM, signal.SIGINT) if threading.current_thread() is threading.main_thread() else ()
    handlers = {number: signal.getsignal(number) for number in numbers}
    logger = logging.getLogger("ray")
    level = logger.level
    logger.setLevel(logging.ERROR)
    try:
        yield
    finally:
        logger.setLevel(level)
        for number, handler in handlers.items():
            signal.signal(number, handler)


def _try_out(address: str, problem: str, timeout: float) -> None:
    """Joins the cluster at an address in another process, which can be killed. Raises a UserError if no cluster answers."""
    if address != "auto":
        host, colon, port = address.rpartition(":")
        if not colon or not port.isdecimal() or "/" in host:
            raise UserError(problem + "must be host:port of the cluster's head, such as 10.0.0.1:6379, or auto")
        try:
            socket.create_connection((host.strip("[]"), int(port)), CONNECT_SECONDS).close()
        except (OSError, OverflowError) as error:
            raise UserError(problem + f"nobody answers there ({error}): is it the address of a cluster's head?") from None
    trial = f"import ray; ray.init(address={address!r}, logging_level='ERROR', log_to_driver=False)"
    try:
        done = subprocess.run([sys.executable, "-c", trial], capture_output=True, text=True, timeout=timeout)
    except subprocess.TimeoutExpired:
        text = f"somebody listens there, but no Ray cluster answered within {timeout:g} s (launch.timeout)"
        raise UserError(problem + text) from None
    if done.returncode:
        lines = done.stderr.strip().splitlines()
        reason = lines[-1] if lines else f"exit code {done.returncode}"
        hint = "" if AUTHENTICATION in os.environ else f"; if that cluster wants a token, set {AUTHENTICATION}=token"
        raise UserError(problem + f"Ray could not join: {reason}{hint}")
