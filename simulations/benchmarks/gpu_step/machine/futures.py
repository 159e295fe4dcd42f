"""Gives torch's futures their meaning on a GPU, as ``ivalue::Future`` has it, and lets DDP's reducer wait for them.

A future with ``devices`` records an event when it gets its result. Waiting for it makes the current stream wait for that event,
and its callbacks run on a stream of torch's pool that does so. Both also call ``record_stream`` for the result's tensors.
"""

from collections.abc import Callable
from contextlib import nullcontext
from functools import cache
from itertools import count
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor
from torch.futures import Future
from torch.utils._pytree import tree_leaves

from simulations.benchmarks.gpu_step.machine.cuda import Stream, current_stream, on_stream
from simulations.benchmarks.gpu_step.machine.devices import CUDA
from simulations.benchmarks.gpu_step.machine.recorder import RECORDER, Point, Queue
from simulations.benchmarks.gpu_step.machine.tensors import record_stream
from simulations.benchmarks.gpu_step.trace import Entry, Kind

POOL_SIZE = 32
_REAL = torch._C.Future
_callbacks = count()


def _begin(future: Future, *, devices: list[Any] | None = None) -> None:
    _REAL.__init__(future, [])
    future.has_gpu = any(torch.device(each).type == "cuda" for each in devices or ())
    future.on_the_gpu = future.on_the_host = ()


def _set_result(future: Future, result: Any) -> None:
    has_tensors = future.has_gpu and _on_the_gpu(result)
    future.on_the_gpu = current_stream(CUDA).record_event().point if has_tensors else ()
    future.on_the_host = (*future.on_the_host, RECORDER.mark())
    _REAL.set_result(future, result)


def _on_the_gpu(result: Any) -> list[Tensor]:
    return [each for each in tree_leaves(result) if isinstance(each, Tensor) and each.is_cuda]


def _synchronize_with_the_current_stream(future: Future) -> None:
    if future.on_the_gpu:
        current_stream(CUDA).queue.wait_for(future.on_the_gpu)
        record_stream(_on_the_gpu(future.value()), current_stream(CUDA).queue)


def _wait(future: Future) -> Any:
    result = _REAL.wait(future)
    RECORDER.wait(Kind.WAIT, "a future", future.on_the_host)
    _synchronize_with_the_current_stream(future)
    return result


@cache
def _pool_stream(number: int) -> Stream:
    return Stream(CUDA, queue=Queue(f"{number} of the pool"))


def _add_done_callback(future: Future, callback: Callable[[Future], Any]) -> None:
    def call(_: Any) -> None:
        with on_stream(_pool_stream(next(_callbacks) % POOL_SIZE)) if future.has_gpu else nullcontext():
            _synchronize_with_the_current_stream(future)
            callback(future)

    _REAL.add_done_callback(future, call)


def _then(future: Future, callback: Callable[[Future], Any]) -> Future:
    following = Future(devices=["cuda"] if future.has_gpu else None)

    def call(_: Future) -> None:
        following.on_the_host = future.on_the_host
        try:
            result = callback(future)
        except Exception as error:
            following.set_exception(error)
        else:
            following.set_result(result)

    future.add_done_callback(call)
    return following


def _collect_all(futures: list[Future]) -> Future:
    """As in torch, the result says nothing of the GPU: only waiting for each future does."""
    collected = Future()

    def complete(_: Any) -> None:
        collected.on_the_host = tuple(entry for each in futures for entry in each.on_the_host)
        collected.set_result(list(futures))

    torch._C._collect_all(futures).add_done_callback(complete)
    return collected


def completed(result: Any, on_the_gpu: Point = (), on_the_host: tuple[Entry, ...] = ()) -> Future:
    """Returns the future of a collective. nccl's is done at once, and has its event. gloo's is done with its message."""
    future = Future(devices=["cuda"] if on_the_gpu else None)
    future.on_the_gpu, future.on_the_host = on_the_gpu, on_the_host
    _REAL.set_result(future, result)
    return future


def _register_comm_hook(reducer: Any, state: Any, hook: Callable[..., Future]) -> None:
    """The reducer waits for the buckets' futures in C++, out of our sight. So we do, just before it."""
    futures: list[Future] = []

    def wait_for_all() -> None:
        while futures:
            futures.pop(0).wait()

    def keeping_the_future(state: Any, bucket: dist.GradBucket) -> Future:
        futures.append(hook(state, bucket))
        if bucket.is_last():
            torch.autograd.Variable._execution_engine.queue_callback(wait_for_all)
        return futures[-1]

    torch._C._distributed_c10d._register_comm_hook(reducer, state, keeping_the_future)


def install() -> None:
    Future.__init__ = _begin
    Future.set_result = _set_result
    Future.wait = _wait
    Future.add_done_callback = _add_done_callback
    Future.then = _then
    torch.futures.collect_all = _collect_all
    torch.futures.wait_all = lambda futures: [future.wait() for future in futures]
    dist._register_comm_hook = _register_comm_hook
