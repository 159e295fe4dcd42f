"""The batches that ``run.shard()`` gives a script from a data set with a length.

A script makes one pass for each batch, so a larger share means larger batches. They grow only as far as the memory use of earlier
batches suggests is safe. Inside ``run.accumulate()``, a step that still runs out of memory is repeated in smaller batches.
"""

from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, contextmanager
from functools import cache, partial
from typing import Any

from torch import Tensor
from torch.utils.data import DataLoader

from disttrain.core.random import Stream, generator
from disttrain.driver.balance.allocation import Row
from disttrain.tasks.data import EpochOrder
from disttrain.training.builtin_loop.passes import gradient_marks
from disttrain.training.worker.session import Session
from disttrain.worlds.process.memory import Headroom

MEMORY_CHECK_STEPS = 8
"""The number of steps between two checks of the free memory."""


class ScriptBatches:
    """Makes the batches of one call of ``run.shard()``. A script may go through several of these at once.

    Attributes:
        passes: the number of batches in the step that was begun last.
    """

    def __init__(self, session: Session) -> None:
        self._session, self._balancer, self._training = session, session.attached.balancer, session.config.training
        self.passes = self._usual_passes = self._training.gradient_accumulation
        self._headroom = Headroom(session.device)
        self._taken = session.step  # the steps whose batches have begun
        self._samples = self._share = self._largest = 0  # sizes: last batch, its step, largest batch that has fitted
        self._parameters = [p for p in session.attached.module.parameters() if p.requires_grad]
        self._balancer.steps_taken = self._taken
        if not self._training.own_data:
            self._balancer.divide_batches(unit=self._usual_passes)

    def of(self, data: Any, loader_options: Mapping[str, Any]) -> Iterator[Any]:
        """Yields the batches from the present step on. A DataLoader prefetches, so a new one is made whenever shares change."""
        session = self._session
        order_of = cache(lambda later: EpochOrder(len(data), self._training.seed + later))
        loader: Iterator[Any] = iter(())
        made_for: object = None
        while self._taken < session.stopping.at:
            row = self._row(self._taken)
            if self._taken < session.step and not row.is_even:  # an elastic run has skipped steps, and shares are by step
                self._taken, made_for = session.step, None
                continue
            most = self._most
            if made_for != (row, most):
                made_for = (row, most)
                # The loader needs its own generator, or it would draw from the global one, which a resumed run has restored.
                own = generator(self._training.seed, Stream.WORKER, self._taken, session.world.rank)
                options: dict[str, Any] = {"generator": own, **loader_options}
                sampler = self._indices(order_of, self._taken, row, most)
                loader = iter(DataLoader(data, batch_sampler=sampler, **options))
            yield from self._step(loader, row, most)
            if self._most != most:  # the step has run out of memory
                self._taken = session.step

    def _row(self, steps_made: int) -> Row:
        return self._balancer.table.usual(steps_made + 1)

    @property
    def _most(self) -> int:
        """The limit on a batch's size, or 0 for none. Only an out-of-memory error inside ``run.accumulate()`` sets one."""
        return self._session.pass_size.most

    def _sizes(self, share: int, most: int) -> list[int]:
        passes = max(self._usual_passes, -(-share // most) if most else 0)
        return [(share + number) // passes for number in reversed(range(passes))]

    def _indices(self, order_of: Callable[[int], EpochOrder], first: int, row: Row, most: int) -> Iterator[list[int]]:
        world, batch_size = self._session.world, self._training.batch_size

        def slot_of(step: int, worker: int) -> Tensor:
            later, place = divmod(worker, world.size)  # a newcomer takes an original worker's slot, in another order
            start = step * batch_size + place * row.slot
            if self._training.own_data:
                later, start = worker, step * row.slot
            return order_of(later).line(start, start + row.slot)

        for step in range(first, self._session.stopping.at):
            own = row.indices(world.rank, partial(slot_of, step))
            yield from (part.tolist() for part in own.split(self._sizes(len(own), most)))

    def _step(self, loader: Iterator[Any], row: Row, most: int) -> Iterator[Any]:
        self._share = row.of(self._session.world.rank)
        sizes = self._sizes(self._share, most)
        self.passes = len(sizes)
        self._taken += 1
        self._balancer.steps_taken = self._taken
        for self._samples in sizes:
            if (batch := next(loader, None)) is None:
                return
            yield batch
            if self._most != most:
                return
        self._largest = max(self._largest, sizes[0])
        if self._taken % MEMORY_CHECK_STEPS == 2:
            self._check_memory()

    def _check_memory(self) -> None:
        """Sets the largest share that fits into this worker's memory. The balancer sends it with its next measurement."""
        most = self._most or self._headroom.most_samples(self._largest)
        self._balancer.most = most * self._usual_passes

    @contextmanager
    def one_pass(self, is_last: bool) -> Iterator[None]:
        """Surrounds the script's pass on the batch that was yielded last.

        If the pass runs out of memory before gradients were sent or the optimizer has stepped, the step restarts.
        """
        session, attached = self._session, self._session.attached
        step, before = session.step, gradient_marks(self._parameters)
        try:
            with self._weighed():
                yield
        except (RuntimeError, MemoryError) as error:
            may_have_sent = is_last and session.strategy.gradients_due and gradient_marks(self._parameters) != before
            is_too_late = may_have_sent or session.step != step or self._taken != step + 1
            if is_too_late or not self._session.pass_size.shrink(error, self._samples, session.world.rank):
                raise
            attached.begin_the_step_again()
            for parameter in self._parameters:
                parameter.grad = None
            self._check_memory()

    def _weighed(self) -> ExitStack:
        """Returns a context that weights a pass's gradients by its samples, if the step has more passes than configured."""
        hooks = ExitStack()
        if self.passes != self._usual_passes:
            factor = self._usual_passes * self._samples / self._share
            for parameter in self._parameters:
                hooks.callback(parameter.register_hook(lambda gradient: gradient * factor).remove)  # type: ignore[no-untyped-call]
        return hooks
