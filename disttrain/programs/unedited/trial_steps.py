"""Watches the steps of a program's optimizers for a trial: whether they send, and whether they go on without any exchange."""

import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, nullcontext, suppress
from typing import Any
from weakref import WeakKeyDictionary, WeakSet

import torch.distributed as dist
from torch.compiler import disable as uncompiled
from torch.optim.optimizer import Optimizer, register_optimizer_step_post_hook, register_optimizer_step_pre_hook

from disttrain.core.cuda_graphs import refuse_a_captured_step
from disttrain.optim import MatrixOptimizer
from disttrain.programs.unedited.step_clock import StepClock
from disttrain.worlds.traffic import Moment

MOST_IDLE_STEPS = 64
MOST_IDLE_SECONDS = 30.0
"""An optimizer that exceeds both without an exchange is the training itself, and no short preparation for it."""


class OptimizerSteps:
    """Calls ``on_step`` after each step, and ``on_idling`` in its place if the steps have no exchange for long.

    Attributes:
        clock: gets the steps' times, once it is set.
        sending: the classes of the optimizers that have made collectives in their step.
    """

    clock: StepClock | None = None
    _rates: Sequence[Any] = ()

    def __init__(self, on_step: Callable[[], None], on_idling: Callable[[], None]) -> None:
        self.sending: set[str] = set()
        self._on_step = on_step
        self._on_idling = on_idling
        self._outermost: object = None  # the one that steps now; it may step others inside
        self._start: Moment | None = None
        self._collectives_before = 0
        self._has_a_closure = False
        self._idle_steps = WeakKeyDictionary[object, int]()
        self._idle_since = 0.0
        self._ours = WeakSet[MatrixOptimizer]()
        register_optimizer_step_pre_hook(uncompiled(self._before))
        register_optimizer_step_post_hook(uncompiled(self._after))

    @property
    def learning_rate(self) -> float | None:
        """The highest of the last step. A rate may be a tensor, so this may wait for a GPU."""
        return max(map(float, self._rates), default=None)

    def note_an_exchange(self) -> None:
        self._idle_steps.clear()
        if self._outermost is not None:  # Lightning makes its passes inside the step, and they are not the optimizer's work
            self._begin_counting()
            self._has_a_closure = True

    @contextmanager
    def in_the_swap(self) -> Iterator[None]:
        """Context of an optimizer that works inside the program's. Its collectives are not that one's."""
        before = _num_collectives()
        with nullcontext() if self.clock is None else self.clock.in_the_swap():
            yield
        self._collectives_before += _num_collectives() - before

    def restart_sharded_matrices(self) -> None:
        """Lets an optimizer of ours choose anew between whole matrices and each host's rows, as it would at a run's start."""
        for optimizer in self._ours:
            optimizer.restart_sharded_matrices()

    def step_of_deepspeed(self, engine: Any, step: Callable[..., None], /, *args: Any, **kwargs: Any) -> None:
        """Wraps the step of an engine, which steps torch's optimizer inside. Its collectives belong to the exchange."""
        if not engine.is_gradient_accumulation_boundary():  # it only counts the pass
            step(*args, **kwargs)
            return
        self._before(engine)
        step(*args, **kwargs)
        self._collectives_before = _num_collectives()
        self._after(engine)

    def _before(self, optimizer: object, *_: Any) -> None:
        refuse_a_captured_step("the trial")
        if self._outermost in (None, optimizer):  # its last step may have raised
            self._outermost = optimizer
            self._has_a_closure = False
            self._begin_counting()

    def _begin_counting(self) -> None:
        self._collectives_before = _num_collectives()
        self._start = None if self.clock is None else self.clock.before_the_optimizer()

    def _after(self, optimizer: object, *_: Any) -> None:
        if isinstance(optimizer, Optimizer):
            self._rates = [group["lr"] for group in optimizer.param_groups if group.get("lr") is not None]
        if isinstance(optimizer, MatrixOptimizer):
            self._ours.add(optimizer)
        if optimizer is not self._outermost:
            return
        self._outermost = None
        if self.clock is not None and self._start is not None:
            self.clock.after_the_optimizer(self._start)
            is_the_closures = self._has_a_closure and type(optimizer).__module__.startswith("torch.optim.")  # it may clip or log
            if _num_collectives() > self._collectives_before and not is_the_closures:
                self.sending.add(type(optimizer).__name__)
        if not self._idle_steps:
            self._idle_since = time.monotonic()
        self._idle_steps[optimizer] = self._idle_steps.get(optimizer, 0) + 1
        if self._idle_steps[optimizer] > MOST_IDLE_STEPS and time.monotonic() - self._idle_since > MOST_IDLE_SECONDS:
            self._on_idling()
        self._on_step()


def process_groups() -> list[dist.ProcessGroup]:
    """Returns all that this process belongs to, the oldest first."""
    return list(dist.distributed_c10d._world.pg_map)


def _num_collectives() -> int:
    """Returns how many collectives this process has begun, in all groups, however it has called them."""
    total = 0
    for group in process_groups():
        with suppress(RuntimeError):  # only gloo and nccl count
            total += group._get_sequence_number_for_group()  # type: ignore[attr-defined]
    return total
