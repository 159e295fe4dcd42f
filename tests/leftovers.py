"""What a case leaves in its worker's process: undone where that is easy, and otherwise found, so that the process is not kept."""

import atexit
import gc
import logging
import os
import random
import signal
import sys
import threading
import time
import warnings
from contextlib import suppress

import psutil
import torch
import torch.distributed as dist
from torch.distributed.device_mesh import DeviceMesh
from torch.nn.parallel import DistributedDataParallel

from disttrain.worlds.process import rendezvous, shutdown
from disttrain.worlds.world import LaneThread

OURS = ("disttrain", "tests")
FOREIGN_MODULES = ("os", "socket", "subprocess", "time", "torch", "torch.cuda", "torch.distributed", "torch.optim.optimizer")
FOREIGN_CLASSES = (torch.Tensor, torch.nn.Module, torch.futures.Future, dist.ProcessGroup, DistributedDataParallel)
SIGNALS = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP, signal.SIGUSR1)
THREADS_SECONDS = 0.1  # for threads that have been told to end


class Settings:
    """The settings of this process that every run changes."""

    def __init__(self):
        self._environment = dict(os.environ)
        self._handlers = {number: signal.getsignal(number) for number in SIGNALS}
        self._streams = sys.stdout, sys.stderr, sys.excepthook
        logger = logging.getLogger("disttrain")
        self._logging = list(logger.handlers), logger.level, logger.propagate
        self._warnings = list(warnings.filters)
        self._generators = torch.get_rng_state(), random.getstate()
        self._precision = torch.get_float32_matmul_precision()

    def restore(self):
        os.environ.clear()
        os.environ |= self._environment
        for number, handler in self._handlers.items():
            signal.signal(number, handler)
        sys.stdout, sys.stderr, sys.excepthook = self._streams
        logger = logging.getLogger("disttrain")
        logger.handlers[:], level, logger.propagate = self._logging
        logger.setLevel(level)
        warnings.resetwarnings()  # also forgets which have been shown
        warnings.filters[:] = self._warnings
        torch.set_rng_state(self._generators[0])
        random.setstate(self._generators[1])
        torch.set_float32_matmul_precision(self._precision)
        atexit._clear()
        rendezvous._meetings.clear()
        shutdown._rescues.clear()


class Inventory:
    """The names of our modules and classes and of some of torch's, the threads, and the open files of this process."""

    def __init__(self):
        self._modules = set(sys.modules)
        modules = [sys.modules[name] for name in self._modules if name.partition(".")[0] in OURS or name in FOREIGN_MODULES]
        classes = {each for module in modules for each in vars(module).values() if _is_our_class(each)}
        self._namespaces = [(owner, _names(owner)) for owner in (*modules, *classes, *FOREIGN_CLASSES)]
        containers = [each for module in modules for name, each in _names(module).items() if _is_container(name, each)]
        self._sizes = [(each, len(each)) for each in containers]
        self._switches = _switches()
        self._process = psutil.Process()
        self._threads = self._thread_ids()
        self._num_files = self._process.num_fds()

    def _thread_ids(self):
        return {thread.id for thread in self._process.threads()}

    def change(self):
        """Says what has changed; None if nothing has."""
        for owner, before in self._namespaces:
            now = vars(owner)
            replaced = [name for name, value in before.items() if now.get(name) is not value]
            added = now.keys() - before.keys() if isinstance(owner, type) else ()
            if names := [name for name in (*replaced, *added) if _is_a_patch(name, now.get(name))]:
                return f"{owner.__name__}.{names[0]} is patched"
        if any(len(each) != size for each, size in self._sizes):
            return "a module's list, set or dict has another size"
        for name in sys.modules.keys() - self._modules:
            if not (name.startswith("disttrain.migrations") or _is_a_library(sys.modules[name])):
                return f"{name} was imported, and may be patched"
        if _switches() != self._switches:
            return "a switch of torch is set"
        if any(issubclass(type(each), DeviceMesh) for each in gc.get_objects()):
            return "torch has cached a device mesh, and would give it to the next case with its old rank and groups"
        deadline = time.monotonic() + THREADS_SECONDS
        while self._thread_ids() - self._threads - {thread.native_id for thread in _wait_watchers()}:
            if time.monotonic() > deadline:
                return "a thread still runs"
            time.sleep(0.002)
        if self._process.num_fds() > self._num_files:
            return "a file or socket is still open"
        return "a process that it has started is still there" if _has_children() else None


def disconnect():
    """Ends the lanes and process groups. So the peers learn of this worker's end as if its process had ended."""
    lanes = [thread for thread in threading.enumerate() if isinstance(thread, LaneThread)]
    for thread in lanes:
        with suppress(AttributeError):  # it has just ended
            thread._target.__self__.stop_waiting()
    for thread in lanes:
        thread.join(THREADS_SECONDS)
    for thread in _wait_watchers():
        with suppress(AttributeError):  # it has just ended
            vars(thread._target.__self__).update(_traffic=lambda: None, _store=None)
    if dist.is_initialized():
        dist.destroy_process_group()
    for each in gc.get_objects():
        if issubclass(type(each), DistributedDataParallel):
            vars(each).clear()  # its reducer holds our hook in C++, where the collector cannot see the cycle
    gc.collect()


def _wait_watchers():
    """Returns the threads of ``WaitWatch``. Without their world, they end at their next look, which is not waited for."""
    return [thread for thread in threading.enumerate() if thread.name == "waiting"]


def _names(owner):
    return dict(vars(owner))


def _is_a_patch(name, value):
    """Leaves out what Python notes on a class, and the wrapper that torch puts around an optimizer's first ``step``."""
    return (callable(value) or not name.startswith("__")) and not (name == "step" and hasattr(value, "hooked"))


def _is_our_class(value):
    return issubclass(type(value), type) and value.__module__.partition(".")[0] in OURS


def _is_container(name, value):
    return issubclass(type(value), list | set | dict) and not name.startswith("__")


def _is_a_library(module):
    file = vars(module).get("__file__") if hasattr(module, "__dict__") else None
    return not file or not os.path.isabs(file) or file.startswith((sys.prefix, sys.base_prefix))


def _switches():
    reducer = torch._dynamo.config.optimize_ddp
    return torch.get_default_dtype(), torch.is_grad_enabled(), torch.are_deterministic_algorithms_enabled(), reducer


def _has_children():
    try:
        os.waitpid(-1, os.WNOHANG)
    except ChildProcessError:
        return False
    return True
