"""Measures cases in other processes, because the imitated machine changes torch for good."""

import atexit
import os
import pickle
import subprocess
import sys
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

from simulations.benchmarks.gpu_step.case import Case
from simulations.benchmarks.gpu_step.costs import COSTS
from simulations.benchmarks.gpu_step.results import Check, Result
from simulations.shared.places import ROOT

LINKS = tuple(COSTS.ETHERNET_BYTES_PER_SECOND)
_servers: dict[Path, subprocess.Popen[bytes]] = {}


class CaseFailed(Exception):
    """The training of a case has raised an error, whose traceback this one has."""


def measure(case: Case, links: Iterable[int] = LINKS, checkout: Path | str = ROOT) -> Result:
    """Trains a case with the product of a ``checkout``. Returns its counts, and its modelled times for ``links`` in Gbit/s.

    The first call for a checkout starts a server, which takes some seconds to import torch. One thread at a time may call it.
    Raises a ValueError if the product refuses the case.
    """
    links = tuple(links)
    if unknown := set(links) - set(LINKS):
        raise ValueError(f"there are no costs for a link of {unknown.pop()} Gbit/s: take some of {LINKS}")
    return _ask(checkout, "run", case, links)


def measure_on_buses(case: Case, buses: Sequence[float], link: int, checkout: Path | str = ROOT) -> list[Result]:
    """Returns what :func:`measure` would with each of the ``buses`` as the case's ``pcie``, from a single training."""
    return _ask(checkout, "run_on_buses", case, buses, link)


def sanitize(case: Case, change: Callable[[], object] | None = None, checkout: Path | str = ROOT) -> Check:
    """Trains a case as :func:`measure` does, and looks for races between its streams, from its set-up to its last step.

    ``change`` runs first in the case's process, for example to plant a fault. Pickle must be able to find it by its name.
    """
    return _ask(checkout, "check", case, change)


def _ask(checkout: Path | str, name: str, *arguments: Any) -> Any:
    checkout = Path(checkout).resolve()
    if not (checkout / "disttrain/__init__.py").is_file():
        raise ValueError(f"{checkout} has no package disttrain: name the root of a checkout")
    server = _servers.pop(checkout, None) or _start(checkout)
    try:
        pickle.dump((name, arguments), server.stdin)
        server.stdin.flush()
        answer = pickle.load(server.stdout)
    except (EOFError, BrokenPipeError):
        _stop(server)
        raise CaseFailed("the instrument's server has ended: see its error above") from None
    except BaseException:  # after an interrupt or a timeout, its next answer would be the one to this case
        _stop(server)
        raise
    _servers[checkout] = server
    if isinstance(answer, Exception):
        raise answer
    return answer


def _start(checkout: Path) -> subprocess.Popen[bytes]:
    command = [sys.executable, "-c", f"from simulations.benchmarks.gpu_step.server import serve; serve({str(checkout)!r})"]
    variables = {name: value for name, value in os.environ.items() if not name.startswith(("NCCL_", "DISTTRAIN_"))}
    variables["OMP_NUM_THREADS"] = "1"
    variables["TORCH_CPP_LOG_LEVEL"] = "ERROR"  # DDP would warn that it cannot time the meta device
    return subprocess.Popen(command, cwd=ROOT, env=variables, stdin=subprocess.PIPE, stdout=subprocess.PIPE)


def _stop(server: subprocess.Popen[bytes]) -> None:
    server.terminate()
    with suppress(BrokenPipeError), server:  # closes its pipes, and waits for it
        pass


@atexit.register
def stop_servers() -> None:
    while _servers:
        _stop(_servers.popitem()[1])
