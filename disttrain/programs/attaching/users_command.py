"""Finds the user's command among the arguments, and runs it as a shell would: with the same descriptors, terminal and signals."""

import os
import re
import shutil
import signal
import socket
import subprocess
import sys
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from queue import Empty, SimpleQueue

from disttrain.core.errors import UserError
from disttrain.programs.attaching.signal_witness import Witness
from disttrain.worlds.process.shutdown import stop_with_parent

OPTIONS_WITH_VALUES = ("--join", "--name")
POLL_SECONDS = 0.1
PASSED_ON = ("HUP", "INT", "QUIT", "ABRT", "USR1", "USR2", "ALRM", "TERM", "CONT", "URG", "XCPU", "WINCH")
"""The signals that users and schedulers send to a program. Ctrl-Z stops this process together with the command."""


def with_end_of_options(arguments: Sequence[str]) -> list[str]:
    """Puts ``--`` before the first word of the user's command, so that its options, such as --help, remain its own."""
    for index, word in enumerate(arguments):
        if word == "--":
            break
        is_a_value = index > 0 and arguments[index - 1] in OPTIONS_WITH_VALUES
        if not is_a_value and not is_a_setting(word) and (word == "-m" or not word.startswith("-")):
            return [*arguments[:index], "--", *arguments[index:]]
    return list(arguments)


def is_a_setting(word: str) -> bool:
    """Returns whether a word has the form of a setting. A variable has it too: `arguments.py` tells them apart."""
    key, equals, _ = word.partition("=")
    return bool(equals) and not key.startswith("-") and os.sep not in key


def resolved(command: Sequence[str], example: str) -> list[str]:
    """Lets this Python run a script or module. Programs are also found beside it, for an environment that is not activated."""
    if not command or list(command) == ["-m"]:
        raise UserError(f"the command that trains is missing: write it last, as in {example}")
    first = command[0]
    if first.endswith(".py") and not os.path.isfile(first):
        raise UserError(f"{first} does not exist")
    if first == "-m" or first.endswith(".py"):
        return [sys.executable, *command]
    if (program := shutil.which(first) or shutil.which(first, path=os.path.dirname(sys.executable))) is None:
        raise UserError(f"{first} is neither a program that can be run nor a .py file: give the whole command, as in {example}")
    return [program, *_port_for_torchrun(command), *command[1:]]


def _port_for_torchrun(command: Sequence[str]) -> list[str]:
    """Returns an option with a free port for a torchrun on one host. A port that the command names comes later, and holds.

    Without a port, torch 2.13 takes the rendezvous c10d, which listens on all interfaces and unpickles what anybody sends.
    """
    may_span_hosts = re.search(r" --nn\w*[ =](?!1 )", " ".join(command)) or os.environ.get("PET_NNODES", "1") != "1"
    if os.path.basename(command[0]) != "torchrun" or may_span_hosts or "PET_MASTER_PORT" in os.environ:
        return []
    with socket.create_server(("127.0.0.1", 0)) as probe:
        return [f"--master-port={probe.getsockname()[1]}"]


def start(command: Sequence[str], environment: Mapping[str, str], stdout: int | None = None) -> subprocess.Popen[bytes]:
    """Starts a command in this process group. It gets the descriptors that this process has inherited, such as ``<(...)``."""
    try:
        return subprocess.Popen(command, env=environment, stdout=stdout, close_fds=False, preexec_fn=stop_with_parent)
    except OSError as error:
        raise UserError(f"{command[0]} cannot be started ({error.strerror}): name its interpreter first, such as bash") from None


def as_in_a_shell(code: int) -> int:
    """Returns a process's exit code, or 128 plus the signal that has killed it."""
    return code if code >= 0 else 128 - code


def run_to_its_end(command: Sequence[str], environment: Mapping[str, str], meanwhile: Callable[[], None] = lambda: None) -> int:
    """Runs a command, which gets each signal once, whether it was sent to this process or to both. Returns its exit code.

    ``meanwhile`` is called several times in a second.
    """
    numbers = [number for name in PASSED_ON if (number := getattr(signal, f"SIG{name}", None))]
    with Witness(numbers) as witness:
        process = start(command, environment)
        received = SimpleQueue[int]()  # a handler that asked the witness itself could be interrupted by the next signal
        with handling(numbers, received.put):
            while process.poll() is None:
                meanwhile()
                with suppress(Empty):
                    number = received.get(timeout=POLL_SECONDS)
                    if not witness.has_got(number):  # a second Ctrl-C would interrupt the saving
                        process.send_signal(number)
    return as_in_a_shell(process.returncode)


@contextmanager
def handling(numbers: Iterable[int], handle: Callable[[int], None]) -> Iterator[None]:
    """Context in which ``handle`` is called with each of these signals."""
    before = {number: signal.signal(number, lambda received, _: handle(received)) for number in numbers}
    try:
        yield
    finally:
        for number, handler in before.items():
            signal.signal(number, signal.SIG_DFL if handler is None else handler)  # None: it was not Python's
