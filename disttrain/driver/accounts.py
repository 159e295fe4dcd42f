"""The bookkeeping of one worker: its clock, its validation losses, and its metrics.

Every entry point holds an :class:`Account`: ``Session`` for the built-in loop and for ``Run``, and ``Training`` for ``attach``.
"""

from collections.abc import Callable, Iterator, Mapping
from typing import Any

import torch
from torch import Tensor, nn

from disttrain.core.dtensors import class_name_of
from disttrain.core.errors import UserError
from disttrain.core.summary import MEASURED
from disttrain.core.waits import Cause
from disttrain.driver.attachment import Attachment
from disttrain.driver.counters import InterfaceCounter, RunClock
from disttrain.driver.model_state.buffers import finalize_buffers
from disttrain.strategies.base import buffer_policy
from disttrain.worlds.process.memory import peak_memory_bytes
from disttrain.worlds.traffic import all_reduce_wire_bytes


class Account:
    """Ends each step of a worker, and collects the metrics for its logs and its summary.

    The loop's thread calls all methods. All processes of a sharded worker must make the same calls to step and merge.

    Attributes:
        name: the name of the strategy that the user has chosen.
        first_step: the step from which bytes and seconds have been counted.
        has_trained: whether this worker ran forward and backward in the step that ended last.
        loss_factor: a further weight for this step's loss in means, by which its tokens count.
        site_validations: each site's latest validation on its own data, as far as it is known here.
    """

    def __init__(self, attached: Attachment, name: str, interface: InterfaceCounter | None = None) -> None:
        self.attached = attached
        self.name = name
        self.world = attached.world
        self.clock = RunClock(attached.strategy.context.step_timer)
        self.interface = interface or InterfaceCounter(None)
        self.first_step = 0
        self.has_trained = False
        self.loss_factor = 1.0
        self.site_validations: dict[int, dict[str, Any]] = {}
        self._tokens_per_sample = 0.0

    @property
    def step(self) -> int:
        return self.attached.counts.steps

    # --- steps -------------------------------------------------------------------------------------------------------

    def end_step(
        self,
        loss: Tensor | float | None = None,
        tokens: int = 0,
        stop: bool = False,
        finished: bool = False,
        at_once: bool = False,
    ) -> None:
        """Counts a step, and sends this worker's loss and requests to the others if that is due: see `status.py`.

        ``stop`` asks all workers to stop, and ``finished`` to end the run as complete. ``at_once`` asks for an exchange now.
        In an elastic run, the worker may load a snapshot here, and :attr:`step` then jumps.
        """
        step = self.step
        balancer = self.attached.balancer
        status = self.attached.status
        if not balancer.has_skipped:
            status.count(loss, balancer.last_weight * self.loss_factor, tokens)
        status.end_step(step, stop, finished, at_once)
        self._after_status(tokens)
        self.has_trained = not balancer.has_skipped and step == self.step

    def _after_status(self, tokens: int) -> None:
        """Adds the step's tokens to the clock. An elastic run overrides this, because its rounds count them."""
        self.clock.tokens += self._tokens_of_all(tokens)

    def _tokens_of_all(self, own: int) -> int:
        """Estimates all workers' tokens in the last step from this worker's ``own``."""
        shares = self.attached.balancer.last_row
        own_samples = shares.of(self.world.rank)
        if own_samples:  # a worker that has skipped the step keeps its earlier estimate
            self._tokens_per_sample = own / own_samples
        all_samples = sum(shares.of(worker) for worker in self.world.members)
        return round(self._tokens_per_sample * all_samples)

    # --- the end -----------------------------------------------------------------------------------------------------

    @property
    def is_cut_off(self) -> bool:
        """Whether the others go on without this worker, which fixed workers never do."""
        return False

    def merge(self, merge: Callable[[], None]) -> bool:
        """Runs the last exchanges by calling ``merge``. Returns False if this worker is cut off, and so lacks the result."""
        with self.world.traffic.because_of(Cause.END):
            merge()
        return not self.is_cut_off

    def finalize_buffers(self, batches: Iterator[Any] | None = None) -> None:
        """Sets the final model's buffers, as ``strategy.buffers`` says."""
        policy, module = buffer_policy(self.attached.strategy), self.attached.module
        if policy == "recalibrate":  # it sends nothing between workers, but its passes need all processes of a sharded one
            finalize_buffers(policy, module, None, self.world, batches)
        else:
            self.world.once(lambda world: finalize_buffers(policy, module, None, world, batches))

    # --- validation on a site's own data -----------------------------------------------------------------------------

    def note_validation(self, loss: float | None, samples: int) -> None:
        """Notes this site's loss on its own held-out data."""
        if samples < 0 or samples != int(samples):
            raise UserError(f"samples must be the number of held-out samples behind the loss, got {samples!r}")
        self.site_validations[self.world.rank] = {"step": self.step, "loss": loss, "samples": int(samples)}

    def _all_validations(self) -> dict[int, dict[str, Any]]:
        return dict(sorted(self.site_validations.items()))

    # --- numbers -----------------------------------------------------------------------------------------------------

    def totals(self) -> dict[str, Any]:
        """Returns the running totals that appear in every line of ``metrics.jsonl``, and in the summary."""
        traffic = self.world.traffic
        traffic.count_stalls()  # adds a GPU's waiting so far to exposed_seconds
        totals = {
            "tokens": self.clock.tokens,
            "seconds": self.clock.seconds,
            "payload_bytes": traffic.payload_bytes,
            "wire_bytes": traffic.wire_bytes,
        }
        if traffic.spans_hosts:
            totals["host_bytes"] = traffic.host_bytes
        totals["exposed_seconds"] = traffic.exposed_seconds
        return totals | self.interface.counts()

    def numbers(self) -> dict[str, Any]:
        """Returns a line of ``metrics.jsonl``. The loop adds its step, and the metrics that only it knows, such as the loss."""
        return self.totals() | self.clock.overhead_seconds | self.attached.status.metrics | self.attached.strategy.metrics

    def summary(self, completed: bool, step: int, last: Mapping[str, Any]) -> dict[str, Any]:
        """Returns the content of ``summary.json`` after the loop's ``step``. ``last`` has the metrics that were logged last."""
        attached = self.attached
        world = self.world
        ddp_wire_bytes = 0  # stands for no comparison
        if world.members == list(range(world.size)):  # DDP is comparable only if no worker came or left
            ddp_wire_bytes = (step - self.first_step) * ddp_step_bytes(attached.module, world.size)
        summary = summary_of(completed, step, last, attached.module, attached.strategy.x.device) | {
            "workers": len(world.members),
            "ddp_wire_bytes": ddp_wire_bytes,
            "optimizer": type(attached.local_optimizer).__name__,
            "strategy": self.name,
            **self.totals(),
            "coding_seconds": world.traffic.coding_seconds - self.clock.compiling_seconds,
            "compiling_seconds": self.clock.compiling_seconds,
        }
        non_finite_steps = attached.strategy.context.validity.non_finite
        if non_finite_steps:
            summary["non_finite_steps"] = non_finite_steps
        validations = self._all_validations()
        if validations:
            summary["site_validation"] = validations
        return summary | attached.balancer.summary_entries()


def ddp_step_bytes(module: nn.Module, num_workers: int) -> int:
    """Returns what a worker of torch's DDP sends in a step. Gradients are as wide as their parameters."""
    return all_reduce_wire_bytes(sum(p.nbytes for p in module.parameters() if p.requires_grad), num_workers)


def summary_of(
    completed: bool, step: int, last: Mapping[str, Any], module: nn.Module | str, device: torch.device
) -> dict[str, Any]:
    """Returns the common part of ``summary.json``, for a run that has made ``step`` steps; ``last`` is its last record."""
    return {
        "status": "finished" if completed else "stopped",
        "steps": step,
        "final_loss": last.get("loss"),
        "validation_loss": last.get("validation_loss"),
        **{name: value for name, value in last.items() if name.startswith(MEASURED)},
        "model": module if isinstance(module, str) else class_name_of(module),
        "peak_memory_bytes": peak_memory_bytes(device),
    }
