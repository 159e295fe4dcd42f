"""A machine with a fake GPU, on which whole programs run: it has backward, streams, autocast, and answers what a Trainer asks.

with machine(FakeCuda(capability=(7, 5))) as gpu:
    ...
"""

import threading
import time
from contextlib import ExitStack, contextmanager
from unittest.mock import patch

import torch
from torch.utils._device import _device_constructors

from disttrain.training.checkpoint.state import plain
from disttrain.worlds.world import LaneThread
from tests.fake_cuda import CUDA, CudaTensor


class Event:
    """Knows the work that its stream had finished when it was recorded."""

    def __init__(self, enable_timing=False):
        self.enable_timing = enable_timing

    def record(self, stream=None):
        self.work, self.time = set((stream or current()).work), time.perf_counter()

    def query(self):
        return True

    def synchronize(self):
        """Returns at once, because the fake GPU finishes each operation in its call."""

    def elapsed_time(self, other):
        assert self.enable_timing
        assert other.enable_timing
        return 1000 * (other.time - self.time)


class Engine(threading.local):
    """torch's engine of autograd. Only a thread that is in a fake GPU's backward pass keeps its callbacks for itself."""

    def __init__(self, real):
        self._real = real

    def __getattr__(self, name):
        return getattr(self._real, name)

    @contextmanager
    def taking_callbacks(self):
        callbacks = []
        with patch.dict(vars(self), queue_callback=callbacks.append):
            yield callbacks


class Stream:
    """Knows the work that comes before whatever is started on it next."""

    device_index, device_type = 0, 1  # cuda:0

    def __init__(self, device=None, priority=0):
        self.stream_id = id(self)
        self.work = set()

    def record_event(self):
        event = Event()
        event.record(self)
        return event

    def wait_event(self, event):
        self.work |= event.work

    def wait_stream(self, stream):
        self.work |= stream.work

    def synchronize(self):
        """What runs on the CPU is done already."""


DEFAULT, LOCAL = Stream(), threading.local()


def current(device=None):
    return getattr(LOCAL, "stream", DEFAULT)


class On:
    def __init__(self, stream):
        self.stream = stream

    def __enter__(self):
        self.before, LOCAL.stream = current(), self.stream

    def __exit__(self, *_):
        LOCAL.stream = self.before


STREAMS = {"Stream": Stream, "Event": Event, "current_stream": current, "stream": On}


def backward(loss, gradient=None):
    """Walks torch's graph as its engine does, which itself needs CUDA's streams. The nodes and their kernels are torch's own."""
    waiting, seen = {}, [loss.grad_fn]
    for node in seen:
        for following, _ in node.next_functions:
            if following is not None:
                seen += [following] * (following not in waiting)
                waiting[following] = waiting.get(following, 0) + 1
    received = {loss.grad_fn: {loss.output_nr: torch.ones_like(loss) if gradient is None else gradient}}
    ready = [loss.grad_fn]
    while ready:
        node = ready.pop()
        given = received.pop(node, {})
        inputs = [given.get(place) for place in range(len(node._input_metadata))]
        for place, hook in node.metadata.get("hooks", ()):
            if place in given and (changed := hook(inputs[place])) is not None:
                inputs[place] = changed
        results = (node.apply if hasattr(node, "apply") else node)(*inputs) if given else [None] * len(node.next_functions)
        results = results if isinstance(results, tuple | list) else [results]
        if hasattr(node, "_forward_cls") and given:  # it answers for every argument, and has edges for tensors only
            results = _for_edges(node, results)
        for (following, place), result in zip(node.next_functions, results, strict=False):
            if following is None:
                continue
            if result is not None:
                wanted, sums = following._input_metadata[place], received.setdefault(following, {})
                result = result.sum_to_size(wanted.shape).to(wanted.dtype)
                sums[place] = sums[place] + result if place in sums else result
            waiting[following] -= 1
            ready += [following] * (not waiting[following])


def _for_edges(node, results):
    needed = iter(each for each, needs in zip(results, node.needs_input_grad, strict=False) if needs)
    return [None if following is None else next(needed) for following, _ in node.next_functions]


@contextmanager
def machine(gpu):
    empty, plain_backward, future = torch.empty, torch.Tensor.backward, torch.futures.Future.__init__
    plain_to, measuring = torch.nn.Module.to, ExitStack()
    plain_register_hook, engine = torch.Tensor.register_hook, Engine(torch.autograd.Variable._execution_engine)

    def any_backward(loss, gradient=None, **options):
        if not isinstance(loss, CudaTensor):
            return plain_backward(loss, gradient, **options)
        with torch.no_grad(), engine.taking_callbacks() as at_the_end:
            backward(loss, gradient)
            for callback in at_the_end:
                callback()

    def register_hook(tensor, hook):
        if isinstance(tensor, CudaTensor) and tensor.grad_fn is not None:  # only torch's engine knows the real hooks
            tensor.grad_fn.metadata.setdefault("hooks", []).append((tensor.output_nr, hook))
        return plain_register_hook(tensor, hook)

    def to(module, *arguments, **options):
        """A module that is there already keeps its parameters, as with a real GPU."""
        target = str(arguments[0]) if len(arguments) == 1 else ""
        stays = all(target.startswith(each.device.type) for each in module.parameters())
        return module if stays else plain_to(module, *arguments, **options)

    def savable(value, place=""):
        return value if isinstance(value, CudaTensor) else plain(value, place)  # which takes no subclasses of Tensor

    def reset_peak(device=None):
        measuring.enter_context(gpu.measuring_memory())
        gpu.peak_bytes = gpu.allocated_bytes

    def peak(device=None):
        measuring.close()  # for it is slow
        return gpu.peak_bytes

    major, _ = gpu.capability
    state = torch.zeros(16, dtype=torch.uint8)  # of a generator that nothing draws from
    cuda = STREAMS | {
        "is_available": lambda: True,
        "device_count": lambda: 1,
        "current_device": lambda: 0,
        "set_device": lambda device: None,
        "synchronize": lambda device=None: None,
        "is_current_stream_capturing": lambda: False,
        "is_bf16_supported": lambda including_emulation=True: including_emulation or major >= 8,
        "memory_allocated": lambda device=None: gpu.allocated_bytes if gpu.counts_memory else 0,
        "memory_reserved": lambda device=None: torch.cuda.memory_allocated(),
        "max_memory_allocated": peak,
        "max_memory_reserved": peak,
        "reset_peak_memory_stats": reset_peak,
    }
    generators = {"get_rng_state": lambda device=None: state, "set_rng_state": lambda state, device=None: None}
    _device_constructors()  # torch keeps this list for ever; without the real `empty`, torch.device("meta") would allocate
    with gpu, ExitStack() as patches:
        for name, fake in (cuda | generators).items() if gpu.device == CUDA else ():
            patches.enter_context(patch.object(torch.cuda, name, fake))
        for name, fake in generators.items():
            patches.enter_context(patch.object(torch.cuda.random, name, fake))
        patches.enter_context(patch.object(torch.Tensor, "backward", any_backward))
        patches.enter_context(patch.object(torch.autograd.Variable, "_execution_engine", engine))
        patches.enter_context(patch.object(torch.Tensor, "register_hook", register_hook))
        patches.enter_context(patch("disttrain.training.checkpoint.state.plain", savable))
        patches.enter_context(patch.object(torch.nn.Module, "to", to))
        patches.enter_context(patch.object(torch, "empty", lambda *sizes, pin_memory=False, **more: empty(*sizes, **more)))
        patches.enter_context(patch.object(torch.futures.Future, "__init__", lambda self, *, devices=None: future(self)))
        patches.enter_context(patch.object(LaneThread, "run", lambda thread: (gpu.enter_thread(), threading.Thread.run(thread))))
        yield gpu
