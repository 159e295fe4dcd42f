"""Compiles a file of optional C kernels with the system's compiler, when a process first needs it.

Compiling takes a few seconds, in the first caller's thread, which is usually a lane's. So the library is kept in the user's
cache. Hosts with different processors may share that, and each finds only what was compiled for a host like itself.
"""

import ctypes
import os
import platform
import subprocess
import sys
import tempfile
from contextlib import suppress
from pathlib import Path

from disttrain.core.log import logger
from disttrain.core.user_cache import CacheEntry
from disttrain.worlds.traffic import compiling

COMPILER = ("cc", "-march=native", "-ffp-contract=off", "-fno-math-errno", "-fopenmp-simd", "-shared", "-fPIC")
"""The command. Without -ffp-contract=off, a fused multiply-add would round a product and a sum once, where torch rounds twice."""
COMPILE_TIMEOUT_SECONDS = 60
PROCESSORS = Path("/proc/cpuinfo")
FEATURE_LINES = (b"flags", b"Features", b"features", b"isa")
"""The lines of that file that list a processor's instructions, on x86, ARM, s390 and RISC-V."""


def compiled_library(source: Path, level: str, otherwise: str) -> ctypes.CDLL | None:
    """Returns the kernels, optimized at a ``level`` such as -O3. If that fails, logs what happens ``otherwise``; returns None."""
    if sys.platform != "linux" or sys.byteorder != "little":  # on macOS, cc may open a window that offers to install it
        return None
    try:
        with compiling.during(), tempfile.TemporaryDirectory(prefix="disttrain-", ignore_cleanup_errors=True) as folder:
            return _load(source, [*COMPILER, level], Path(folder, f"{source.stem}.so"))
    except (OSError, subprocess.SubprocessError) as error:
        logger.info(f"{otherwise}: {_advice_for(error)} ({error})")
        return None


def _load(source: Path, command: list[str], private: Path) -> ctypes.CDLL:
    """Loads the library from a ``private`` copy: on a shared disk, a mapped file that another host replaces kills a process."""
    entry = CacheEntry("kernels", b"\0".join([source.read_bytes(), " ".join(command).encode(), _target_of(command)]))
    kept = entry.read()
    if kept is not None:
        private.write_bytes(kept)
        with suppress(OSError):  # it needs a library that this host lacks
            return ctypes.CDLL(str(private))
    _run([*command, str(source), "-o", str(private)])
    library = ctypes.CDLL(str(private))
    _keep(entry, private.read_bytes())
    return library


def _target_of(command: list[str]) -> bytes:
    """Describes what the compiler makes code for. Its macros have its version, and the instructions that "native" means here."""
    macros = sorted(_run([*command, "-dM", "-E", "-x", "c", os.devnull]).splitlines())
    return b"\n".join([*macros, _processor_features(), " ".join(platform.libc_ver()).encode()])


def _processor_features() -> bytes:
    with suppress(OSError), PROCESSORS.open("rb") as lines:
        return next((line for line in lines if line.startswith(FEATURE_LINES)), b"")
    return b""


def _run(command: list[str]) -> bytes:
    return subprocess.run(command, check=True, capture_output=True, timeout=COMPILE_TIMEOUT_SECONDS).stdout


def _keep(entry: CacheEntry, library: bytes) -> None:
    try:
        entry.write(library)
    except OSError as error:
        if os.environ.get("LOCAL_RANK", "0") == "0":
            logger.info(f"note: compiled kernels cannot be kept in {entry.path.parent} ({error.strerror}), so every start "
                        "compiles them: set XDG_CACHE_HOME to a folder of yours that has room")  # fmt: skip


def _advice_for(error: Exception) -> str:
    if isinstance(error, subprocess.TimeoutExpired):
        return "the compiler took too long, and the next start tries again"
    if isinstance(error, subprocess.CalledProcessError) or getattr(error, "filename", None) == COMPILER[0]:
        return "install gcc to make them faster"
    return "to make them faster, set TMPDIR to a folder in which code may be written and run"
