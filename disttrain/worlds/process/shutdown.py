"""Ends a worker process: reports the reason once, and neither hangs nor aborts.

Processes with a gloo group sometimes abort at interpreter exit, even after the group is destroyed. Leaving by ``os._exit`` avoids
that. After an error the group is not destroyed, because that would wait for peers that may be stuck in a collective.

Torch takes seconds to import, so it is imported only where it is needed. Callers that need only the exit codes do not wait.
"""

import ctypes
import errno
import gc
import json
import os
import re
import signal
import socket
import sys
import sysconfig
import threading
import traceback
from collections.abc import Callable, Container
from contextlib import redirect_stderr, suppress
from dataclasses import dataclass
from io import StringIO
from pathlib import Path
from types import TracebackType
from typing import Any, NoReturn, Self
from weakref import WeakMethod

from disttrain.core.errors import UserError
from disttrain.core.log import write_line
from disttrain.worlds.process.rank_info import SCRIPTS_FOLDER, RankInfo

# The exit codes.
DONE = 0
FAILED = 1
USERS_MISTAKE = 2
STOPPED = 143  # on request, after saving

STOP_SIGNALS = tuple(getattr(signal, name) for name in ("SIGTERM", "SIGINT", "SIGHUP", "SIGUSR1") if hasattr(signal, name))
"""Windows lacks the last two."""
LOST_PEER = (
    "Connection closed by peer",
    "Connection reset by peer",
    "Broken pipe",
    "Read error [",  # gloo's, followed by the peer's address and any error of the system, such as "No route to host"
    "writev [",
    "caused pair closure",
    "connectFullMesh failed",
    "Timed out waiting",
    "socket has timed out",  # the peer exists, but does not answer while the workers connect
    "remote process exited",
    "NCCL communicator was aborted",
    "Watchdog caught collective operation timeout",
)
"""Texts by which an error of gloo or nccl shows that another worker is gone."""
NO_MEMORY = (
    "DefaultCPUAllocator",
    "Cannot allocate memory",  # from mmap, for a file of weights
    "std::bad_alloc",
    "CUDA error: out of memory",
    "_STATUS_ALLOC_FAILED",  # cuBLAS's and cuDNN's
    "failed to map segment from shared object",  # an import under `ulimit -v`
)
"""Texts by which an error shows that memory has run out."""
UNWRITABLE = (errno.ENOSPC, errno.EDQUOT, errno.EROFS)
WRAPPING = re.compile(r"(Got the following error when running the callback: \w+: )*(\[[^]]*\.cc:\d+\] )?")
"""The text that torch and gloo put before the reason when an error passes through DDP's futures."""
NOT_DETERMINISTIC = re.compile(r"(\S+) does not have a deterministic implementation")
ExceptionHook = Callable[[type[BaseException], BaseException, TracebackType | None], Any]
RESCUING = ".rescue-"
"""The prefix of a marker file, which is empty while a worker that has lost the others saves its weights."""
_rescues: list[WeakMethod[Callable[[], str]]] = []


class StopRequest:
    """Is true once this process was asked to stop: by SIGTERM, SIGINT, SIGHUP, or SIGUSR1 (a batch system's early warning).

    The signal handlers run in the main thread. They only set a flag, which any thread may read, and print ``answer``. The
    training loop acts on the flag at a step where all workers can stop. A second SIGINT interrupts at once.
    """

    def __init__(self, answer: str = "saving and stopping, after a step or two") -> None:
        self.signal: str | None = None
        self._answer = answer

    def listen(self) -> Self:
        """Installs the handlers, except outside the main thread, where Python allows none; returns this object."""
        if threading.current_thread() is threading.main_thread():
            for number in STOP_SIGNALS:
                signal.signal(number, self._handle)
        return self

    def __bool__(self) -> bool:
        return self.signal is not None

    def _handle(self, number: int, frame: Any) -> None:
        if number == signal.SIGINT and self.signal == "SIGINT":
            raise KeyboardInterrupt
        self.signal = signal.Signals(number).name
        os.write(2, f"disttrain: {self.signal}: {self._answer}\n".encode())  # print() is not reentrant


def stop_with_parent(number: int = signal.SIGTERM) -> None:
    """Asks the kernel for a signal when the launcher dies, so that a killed launcher leaves no orphans. Linux only."""
    if sys.platform == "linux":
        set_parent_death_signal = 1  # PR_SET_PDEATHSIG of prctl(2)
        ctypes.CDLL(None).prctl(set_parent_death_signal, number)


def leave_world() -> None:
    """Destroys the process group. Collects garbage first: a DDP module that outlives its group aborts the process at exit."""
    import torch.distributed as dist

    gc.collect()
    if dist.is_initialized():
        dist.destroy_process_group()


def leave(code: int) -> NoReturn:
    """Exits at once, without the interpreter's cleanup."""
    sys.stdout.flush()
    sys.stderr.flush()
    os._exit(code)


@dataclass(frozen=True)
class WorkerOutcome:
    """How a worker ended: its exit code, and after a failure the kind and reason of :func:`describe`."""

    code: int
    kind: str = ""
    reason: str = ""


def when_cut_off(save: Callable[[], str]) -> None:
    """Registers a method to call before this process exits after a lost connection. The method returns what it has saved."""
    _rescues[:] = [WeakMethod(save)]  # its object may hold a module that must not outlive the process group


def _rescue() -> str:
    """Calls the method that :func:`when_cut_off` has registered, once at most. Returns what it has saved."""
    if not _rescues:
        return ""
    weak_method = _rescues.pop()
    save = weak_method()
    try:
        return save() if save else ""
    except Exception as error:  # it must not hide the reason why the run ends
        return f"no weights could be saved: {describe(error)[1]}"


def report_failure(
    error: BaseException,
    info: RankInfo,
    folder: Path | None,
    show: ExceptionHook = sys.__excepthook__,
    location: str = "",
    left_to_launcher: Container[str] = (),
    has_shards: bool = False,
) -> WorkerOutcome:
    """Prints the reason once, before the traceback, and writes it to the run folder, if there is one, for the launcher.

    ``show`` prints the traceback. ``location`` is the line of a user's script that failed. Kinds that are ``left_to_launcher``
    are not printed, because the launcher reports them. A worker that has lost the others saves what it can.
    """
    kind, reason = describe(error, has_shards)
    text = StringIO()  # printed in one call, or two workers' lines would mix
    if kind != "mistake":
        how = "stopped" if kind == "peer" else "failed"  # for "peer", another worker has failed and reports why
        text.write(f"disttrain: rank {info.rank} on {socket.gethostname()} {how}: {reason}\n")
    elif info.local_rank == 0:
        text.write(f"disttrain: {reason}{location}\n")
    if kind == "error":
        with redirect_stderr(text):
            show(type(error), error, error.__traceback__)
    if kind not in left_to_launcher:
        sys.stderr.write(text.getvalue())  # like Python's own traceback, whatever has become of the program's logging
        sys.stderr.flush()
    saved = _rescue() if kind == "peer" else ""
    if saved and kind not in left_to_launcher:
        write_line(f"disttrain: {saved}", sys.stderr)
    is_second_hand = kind == "peer" and info.processes > 1  # the process at fault writes to the same file
    if folder is not None and folder.is_dir() and not is_second_hand:
        failure = {"rank": info.rank, "host": socket.gethostname(), "kind": kind, "reason": reason + location, "saved": saved}
        failure["public_reason"] = _public_reason(error, kind)
        path = folder / f"failure.rank{info.rank}.json"
        try:
            path.write_text(json.dumps(failure | {"traceback": traceback.format_exception(error)}, indent=1))
        except OSError as unwritable:
            write_line(f"disttrain: {path} could not be written: {unwritable}", sys.stderr)
    return WorkerOutcome(USERS_MISTAKE if kind == "mistake" else FAILED, kind, reason)


def leave_on_errors(has_shards: Callable[[], bool] = lambda: False) -> None:
    """Makes an uncaught error in a user's own script end the process like a disttrain worker: reported, and at once."""
    show = sys.excepthook

    def hook(kind: type[BaseException], error: BaseException, trace: TracebackType | None) -> None:
        # Torch's init_process_group() wraps this hook and captures sys.stderr until it returns; this hook never does.
        sys.stderr = sys.__stderr__
        info = RankInfo()
        with suppress(UserError):  # the launcher's variables may themselves be the mistake
            info = RankInfo.from_environment()
        folder = os.environ.get(SCRIPTS_FOLDER)
        folder_path = Path(folder) if folder else None
        left_to_launcher = ("mistake", "peer") if folder else ()
        outcome = report_failure(error, info, folder_path, show, _location(trace), left_to_launcher, has_shards())
        import torch.distributed as dist

        if outcome.kind == "mistake" or dist.is_initialized():
            leave(outcome.code)  # without destroying the group, which would wait for peers

    sys.excepthook = hook


def _location(trace: TracebackType | None) -> str:
    """The last line of the user's own code in the traceback, outside this package and all libraries."""
    libraries = sysconfig.get_paths()
    others = (str(Path(__file__).parents[2]), libraries["stdlib"], libraries["purelib"], libraries["platlib"])
    frames = [frame for frame in traceback.extract_tb(trace) if not frame.filename.startswith(others)]
    return f" ({frames[-1].filename}, line {frames[-1].lineno})" if frames else ""


def first_line_of(error: BaseException) -> str:
    lines = str(error).strip().splitlines()
    return lines[0] if lines else ""


def lacks_memory(error: BaseException) -> bool:
    """Whether an allocation has failed, on the host or on a GPU."""
    is_of_its_class = isinstance(error, MemoryError) or type(error).__name__ == "OutOfMemoryError"
    return is_of_its_class or any(sign in first_line_of(error) for sign in NO_MEMORY)


def _public_reason(error: BaseException, kind: str) -> str:
    """Returns what other sites may learn of a failure. An error's own text may quote a row of this site's data."""
    if kind == "disk":
        return "its disk cannot be written"
    if kind == "peer":
        return "its processes have lost each other"
    return "it has run out of memory" if lacks_memory(error) else f"it has failed with {type(error).__name__}"


def describe(error: BaseException, has_shards: bool = False) -> tuple[str, str]:
    """Returns a failure's kind and a one-line reason. Kinds: user's ``mistake``, lost ``peer``, full ``disk``, other ``error``.

    ``has_shards`` says whether FSDP shards the model already, which changes the advice after running out of memory.
    """
    if isinstance(error, UserError):
        return "mistake", str(error)
    if isinstance(error, OSError) and error.errno in UNWRITABLE:
        return "disk", f"{error.filename or 'the run folder'} cannot be written: {error.strerror}"
    first_line = first_line_of(error)
    if isinstance(error, RuntimeError) and any(sign in str(error) for sign in LOST_PEER):
        return "peer", f"lost the connection to another worker ({WRAPPING.sub('', first_line)})"
    if "find_unused_parameters" in str(error):
        first_line = "some parameters got no gradient in a step; if that is meant, set strategy.find_unused_parameters=true"
    if found := NOT_DETERMINISTIC.search(first_line):
        first_line = f"{found[1]} has no deterministic version: replace it, or set training.deterministic=false"
    if lacks_memory(error) and "torch" in sys.modules:  # otherwise importing torch is what has failed
        from disttrain.worlds.process.memory import out_of_memory_advice

        first_line = f"{first_line or 'out of memory.'} {out_of_memory_advice(has_shards)}"
    if "on the same device" in first_line or "on the expected device" in first_line:
        first_line += "; move every batch to run.device"
    return "error", f"{type(error).__name__}: {first_line}"
