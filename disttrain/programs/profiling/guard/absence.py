"""Notices a training that the trial does not reach, so that nothing would ever end it.

A tool may load torch without the trial, and is left alone. It counts as training once it opens a port, as every process group
does, or has computed for long.
"""

import os
from contextlib import suppress
from pathlib import Path

import psutil

from disttrain.programs.attaching.lookout import is_unreached
from disttrain.programs.profiling.guard.system_calls import HeldCall

MOST_PROCESSOR_SECONDS = 60.0
WITHOUT_THE_TRIAL = (
    "`{}` runs torch without the trial, and would have trained to its end. The trial gets into a program by PYTHONPATH, so a "
    "script must keep that value first, as in `export PYTHONPATH=$PYTHONPATH:.`, and start Python without -I, -E or -S"
)
BY_A_DAEMON = ("sbatch", "qsub", "bsub", "ssh", "docker", "podman", "kubectl")
"""Programs that have a command started by somebody else. A script may use srun and ray for less, so `arrival.py` judges those."""
OUT_OF_REACH = (
    "{0} starts the program where disttrain can neither end it nor guard your files: put `disttrain profile` after {0} and its "
    "options, directly before the command that trains"
)


def refusal_to_run(program: str) -> str:
    name = os.path.basename(program)
    return OUT_OF_REACH.format(name) if name in BY_A_DAEMON and (not os.path.isabs(program) or os.path.exists(program)) else ""


def refusal_to_listen(call: HeldCall) -> str:
    """Returns why the command must end before this call of ``listen``, or nothing."""
    with suppress(OSError):
        inode = os.stat(f"/proc/{call.thread}/fd/{call.arguments[0] & 0xFFFFFFFF}").st_ino
        is_local = f" {inode}".encode() in Path(f"/proc/{call.thread}/net/unix").read_bytes()  # as a data loader's socket is
        if not is_local:
            return _refusal_of(call.thread)
    return ""


def refusal_of_a_busy_process() -> str:
    for process in psutil.Process().children(recursive=True):
        with suppress(psutil.Error, OSError):
            if sum(process.cpu_times()[:2]) > MOST_PROCESSOR_SECONDS and (refusal := _refusal_of(process.pid)):
                return refusal
    return ""


def _refusal_of(process: int) -> str:
    if not is_unreached(process):
        return ""
    words = Path(f"/proc/{process}/cmdline").read_text(errors="replace").replace("\0", " ").split()
    return WITHOUT_THE_TRIAL.format(" ".join(words[:4]))
