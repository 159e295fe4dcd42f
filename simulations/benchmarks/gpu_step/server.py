"""Imports torch and the product once, and forks a process for each case. `client.py` starts it with the product's checkout.

Requests come pickled on stdin: the name of a function in `training.py`, and its arguments. Each gets its result on stdout, or its
error.
"""

import gc
import os
import pickle
import signal
import sys
import tempfile
import traceback
from collections.abc import Callable
from importlib import import_module
from typing import Any

from simulations.benchmarks.gpu_step.client import CaseFailed

PRELOADED = ("torch._dynamo", "torch.distributed.fsdp", "torch.distributed.tensor")


def import_product(checkout: str) -> None:
    """Takes the package from a checkout, and all else from this one."""
    sys.path.insert(0, checkout)
    import_module("disttrain")
    sys.path.pop(0)


def in_a_fork(act: Callable[..., Any], *arguments: Any) -> bytes:
    """Returns the pickled result of ``act``, or its pickled error."""
    with tempfile.TemporaryFile() as answer:
        if not (child := os.fork()):
            try:
                gc.disable()  # collecting a trace's million entries again and again would take most of the time
                answer.write(pickle.dumps(_result_or_error(act, *arguments)))
                answer.flush()
            finally:
                os._exit(0)
        handler = signal.signal(signal.SIGTERM, lambda *_: _end_with(child))
        _, status = os.waitpid(child, 0)
        signal.signal(signal.SIGTERM, handler)
        answer.seek(0)
        crash = CaseFailed(f"the case's process has ended with the code {os.waitstatus_to_exitcode(status)}")
        return answer.read() or pickle.dumps(crash)


def _result_or_error(act: Callable[..., Any], *arguments: Any) -> Any:
    try:
        return act(*arguments)
    except import_module("disttrain.core.errors").UserError as error:
        return ValueError(f"the product refuses this case: {error}")
    except Exception:
        return CaseFailed(traceback.format_exc())


def _end_with(child: int) -> None:
    os.kill(child, signal.SIGKILL)
    os._exit(0)


def serve(checkout: str) -> None:
    signal.signal(signal.SIGINT, signal.SIG_IGN)  # the client ends this process
    answers = os.fdopen(os.dup(1), "wb")
    os.dup2(2, 1)  # whatever else is printed must not get between the answers
    import_product(checkout)
    for name in PRELOADED:
        import_module(name)
    assert import_module("disttrain").attach  # loads its module, which differs between commits
    training = import_module("simulations.benchmarks.gpu_step.training")
    while sys.stdin.buffer.peek(1):
        name, arguments = pickle.load(sys.stdin.buffer)
        answers.write(in_a_fork(getattr(training, name), *arguments))
        answers.flush()
