"""Merges the buffers that training changes with each round, where no broadcast of DDP keeps them equal.

Weights are trained to fit buffers such as a codebook. So the mean of weights that were trained with unlike buffers fits none.

In a round, each changed buffer gets the values of the first worker that has changed it, much as DDP gives all worker 0's. That is
right for every kind: a mean would blur a queue, a mask or a counter. ``strategy.buffers=average`` takes the mean of floats.

Workers wait for each other in such a round, so a model whose buffers are constant must not make one. Its workers only *ask*, in
the background and rarely, whether any of them has seen a change. Buffers are then merged until they have long been constant.
"""

import zlib
from collections.abc import Callable, Mapping, Sequence
from typing import Any, Protocol

import torch
from torch import Tensor

from disttrain.core.consensus import is_averaged
from disttrain.routes.ddp.buffer_broadcast import RARELY, BufferWatch, is_rarely_due, kind_of
from disttrain.strategies.base import Strategy, buffer_policy
from disttrain.worlds.world import CPU, InFlight, World

Rows = Mapping[str, Tensor | None]
"""Buffers by name, each ``[L, ...]`` for the workers of this process; None for one that is unset, or is not to be merged."""


class WatchedRows(Protocol):
    """The buffers of this process's workers. All workers have the same names, in the same order."""

    def rows(self) -> Rows: ...

    def changes(self) -> Tensor:
        """Returns bool ``[L, buffers]``: which of them each worker has changed since :meth:`forget`. It waits for a GPU."""

    def forget(self) -> None: ...


class OwnBuffers:
    """The :class:`WatchedRows` of a process that is one worker, or a part of one."""

    def __init__(self, watch: BufferWatch) -> None:
        self._watch = watch

    def rows(self) -> Rows:
        present = self._watch.buffers()
        return {name: None if each is None or each.is_sparse else each.detach()[None] for name, each in present.items()}

    def changes(self) -> Tensor:
        self._watch.find_changes()
        return torch.tensor([[name in self._watch.changed for name in self._watch.buffers()]], device=CPU)

    def forget(self) -> None:
        self._watch.changed.clear()
        self._watch.begin()

    def changed(self) -> dict[str, Tensor]:
        """Returns the buffers in which this worker may differ from the others."""
        self._watch.find_changes()
        return {name: rows[0] for name, rows in self.rows().items() if rows is not None and name in self._watch.changed}

    def load(self, changed: Mapping[str, Tensor]) -> None:
        """Overwrites buffers with an earlier result of :meth:`changed`, except a cache that had grown."""
        for name, rows in self.rows().items():
            if rows is not None and name in changed and changed[name].shape == rows.shape[1:]:
                overwrite(rows, changed[name])

    def restore(self, changed: Sequence[str]) -> None:
        """Takes the present values as those of a saved worker, which had ``changed`` some of them since their last merge."""
        self.forget()
        self._watch.changed.update(changed)


class BufferRounds:
    """Merges ``buffers`` in the rounds of a ``strategy``. All workers build it together, and call it in each step.

    ``inside`` connects the processes of a sharded worker, each of which has all buffers.
    """

    def __init__(self, strategy: Strategy, buffers: WatchedRows, inside: World | None = None) -> None:
        self._strategy = strategy
        self._buffers = buffers
        self._inside = inside
        self._lane = strategy.world.side.lane("buffers")
        self._last_round = 0
        self._merges_until = 0  # a step
        self._question: list[int] | None = None  # its step, and each local worker's answer
        self._answers: InFlight | None = None

    @torch.no_grad()
    def after_step(self, step: int, are_broadcast: bool, before_waiting: Callable[[], None] = lambda: None) -> None:
        """Runs before the strategy's ``after_step``, so that no buffer queues behind the round's weights.

        ``are_broadcast`` says that DDP keeps the buffers equal for now, as during a warm-up.
        """
        period = self._strategy.period
        # Only in such a step does a worker whose loop has ended take part. A strategy with fragments has several in a round.
        if not are_broadcast and self._strategy.exchange_due and step - self._last_round >= period:
            self._last_round = step
            if self._has_any_changed(asked_by=step - period + 1) or step <= self._merges_until:
                before_waiting()
                if self._merge():
                    self._merges_until = step + max(RARELY, 2 * period)
        if is_rarely_due(step) and self._question is None and step >= self._merges_until:
            self._ask(step)

    def may_wait_in(self, step: int) -> bool:
        """Returns whether the next ``step`` may end with a merge. All workers get the same answer."""
        return self._question is not None or step <= self._merges_until

    def _ask(self, step: int) -> None:
        own = self._buffers.changes().any(1).tolist()
        if self._inside is not None:
            own = [self._strategy.world.shard_group.any(*own)]
        self._question = [step, *map(int, own)]
        self._answers = self._gather(own)

    def _gather(self, answers: Sequence[int]) -> InFlight:
        return self._lane.start(self._lane.gather, torch.tensor(answers, dtype=torch.uint8, device=CPU)[:, None])

    def _has_any_changed(self, asked_by: int) -> bool:
        """Reads the answers to a question that has had a round's time to travel. A resumed run has to send them again."""
        if self._question is None or self._question[0] > asked_by:
            return False
        answers = self._answers or self._gather(self._question[1:])
        self._question = None
        self._answers = None
        return bool(answers.take().any())

    def _merge(self) -> bool:
        """Merges the changed buffers. Returns whether there were any."""
        rows = self._buffers.rows()
        changes = self._buffers.changes()
        average = buffer_policy(self._strategy) == "average"
        if self._inside is None:
            merged = merge_changes(rows, changes, self._lane, average)
        else:
            here = merge_changes(rows, changes, self._inside, average)
            merged = self._strategy.world.side.once(lambda leaders: merge_changes(rows, here, leaders, average))
            merge_changes(rows, merged, self._inside, average=False)  # the leader is the first
        self._buffers.forget()
        return bool(merged.any())

    def flush(self) -> None:
        """Waits for the answers in flight, so that none is left when the process ends."""
        if self._answers is not None:
            self._answers.wait()

    def state(self) -> dict[str, Any]:
        return {"last_round": self._last_round, "merges_until": self._merges_until, "question": self._question}

    def restore(self, saved: Mapping[str, Any]) -> None:
        self._last_round = saved["last_round"]
        self._merges_until = saved["merges_until"]
        self._question = saved["question"]
        self._answers = None


def merge_changes(rows: Rows, changes: Tensor, world: World, average: bool) -> Tensor:
    """Overwrites each buffer with that of the first worker that has changed it; with ``average``, floats with their mean.

    Buffers whose shapes or dtypes differ between the workers, as a growing cache's may, stay as they are. ``changes`` is bool
    ``[L, buffers]``, and the result bool ``[1, buffers]``: which buffers were merged.
    """
    kinds = torch.tensor([_code_of(each) for each in rows.values()], dtype=torch.int32, device=CPU)
    reports = world.gather(kinds + changes)[0]  # [workers, buffers]: an even code, and in the last bit the change
    have_changed = reports % 2
    codes = reports - have_changed
    merged = (codes == codes[0]).all(0) & (codes[0] != _code_of(None)) & have_changed.any(0).bool()

    by_source: dict[int | None, list[Tensor]] = {}  # None stands for the mean
    for buffer, is_merged, source in zip(rows.values(), merged.tolist(), have_changed.argmax(0).tolist(), strict=True):
        if is_merged and buffer is not None:
            by_source.setdefault(None if average and is_averaged(buffer) else source, []).append(buffer)
    for source, buffers in by_source.items():
        if source is None:
            _average(buffers, world)
        else:
            _copy_from(source, buffers, world)
    return merged[None]


def _code_of(rows: Tensor | None) -> int:
    """Returns an even number of 31 bits for the dtype and the shape of a worker's buffer."""
    return zlib.crc32(kind_of(None if rows is None else rows[0].to("meta")).encode()) >> 2 << 1


def _average(buffers: Sequence[Tensor], world: World) -> None:
    dtypes = [torch.promote_types(buffer.dtype, torch.float32) for buffer in buffers]
    for dtype in dict.fromkeys(dtypes):  # unlike a set, in the same order on all workers
        alike = [buffer for buffer, wide in zip(buffers, dtypes, strict=True) if wide == dtype]
        parts = [buffer.to(CPU, dtype).reshape(len(buffer), -1) for buffer in alike]
        means = world.mean(torch.cat(parts, dim=1).view(dtype.to_real())).view(dtype)
        for buffer, mean in zip(alike, means[0].split([part.shape[1] for part in parts]), strict=True):
            overwrite(buffer, mean)


def _copy_from(source: int, buffers: Sequence[Tensor], world: World) -> None:
    parts = [buffer.to(CPU).flatten().view(torch.uint8).view(len(buffer), buffer[0].nbytes) for buffer in buffers]
    own = torch.cat(parts, dim=1)
    received = world.broadcast(own)[0] if source == 0 else world.gather(own)[0, source]
    for buffer, part in zip(buffers, received.split([part.shape[1] for part in parts]), strict=True):
        overwrite(buffer, part.clone().view(buffer.dtype))  # a clone is aligned for any dtype


def overwrite(rows: Tensor, values: Tensor) -> None:
    """Gives all ``rows`` of a buffer the same ``values``."""
    with torch.inference_mode(rows.is_inference()):  # an evaluation may have assigned the buffer
        rows.copy_(values.view(rows.shape[1:]))
