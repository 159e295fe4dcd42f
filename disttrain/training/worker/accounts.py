"""The account of a worker: its clock, its membership in an elastic run, its status, and the numbers that it reports.

Every door holds one: ``Session`` for disttrain's own loop and for ``Run``, and ``Training`` for ``attach``.
"""

import math
from collections.abc import Callable, Iterator, Mapping
from typing import Any

from torch import Tensor, nn

from disttrain.core.errors import UserError
from disttrain.core.log import logger
from disttrain.driver.attachment import Attachment
from disttrain.driver.elastic.worker import ElasticWorker, Extras
from disttrain.driver.model_state.buffers import settle_buffers
from disttrain.hub.protocol.messages import Validation
from disttrain.hub.waits import Cause
from disttrain.recording.summary import summary_of
from disttrain.strategies.base import buffer_policy
from disttrain.training.worker.counters import InterfaceCounter, RunClock
from disttrain.worlds.traffic import all_reduce_wire_bytes


class Account:
    """The account of the worker that ``attached`` trains, under the strategy that the user has chosen by ``name``.

    Attributes:
        elastic: this worker's part in an elastic run; None in any other.
        member: its connection to that run; None in the followers of a sharded worker too.
        first_step: the step from which bytes and seconds have been counted.
        earlier_tokens: those of an elastic run before it was last started.
        has_trained: whether this worker has trained in the last step that it has ended.
        figures: the latest validation of each site on its own data, as far as it is known here.
    """

    def __init__(self, attached: Attachment, name: str, interface: InterfaceCounter | None = None) -> None:
        self.attached, self.name = attached, name
        self.world = world = attached.world
        self.clock = RunClock(attached.strategy.context.step_timer)
        self.interface = interface or InterfaceCounter(None)
        self.elastic = ElasticWorker(attached) if world.elastic else None
        self.member = None if self.elastic is None else self.elastic.member
        self.first_step = self.earlier_tokens = 0
        self.has_trained = self._has_voted = False
        self.figures: dict[int, dict[str, Any]] = {}
        self._tokens_per_sample = 0.0

    @property
    def step(self) -> int:
        return self.attached.counts.steps

    # --- steps -------------------------------------------------------------------------------------------------------

    def join(self, extras: Extras | None = None) -> None:
        """Takes this worker's place in an elastic run. A newcomer gets the run's state. Raises a UserError if it cannot."""
        if self.elastic is not None:
            self.earlier_tokens = self.clock.tokens
            self.elastic.begin(extras)
            self._count_rounds()  # or a newcomer's first speed would have all tokens before its snapshot

    def end_step(
        self,
        loss: Tensor | float | None = None,
        tokens: int = 0,
        stop: bool = False,
        finished: bool = False,
        at_once: bool = False,
    ) -> None:
        """Counts a step, and tells the others if that is due. If this worker loads a snapshot, :attr:`step` jumps."""
        step, balancer, status = self.step, self.attached.balancer, self.attached.status
        if not balancer.has_skipped:
            status.count(loss, balancer.last_weight, tokens)
        status.end_step(step, stop, finished, at_once)
        if self.elastic is None:
            self.clock.tokens += self._tokens_of_all(tokens)
        else:
            self.elastic.end_step()
            self._count_rounds()
        self.has_trained = not balancer.has_skipped and step == self.step

    def _count_rounds(self) -> None:
        if self.member is not None and (counted := self.member.status.tokens):  # or the loop counts tokens itself, or nobody
            self.clock.tokens = self.earlier_tokens + counted

    def _tokens_of_all(self, own: int) -> int:
        """Estimates all workers' tokens in the last step from this worker's ``own``."""
        row, members = self.attached.balancer.last_row, self.world.members
        if samples := row.of(self.world.rank):
            self._tokens_per_sample = own / samples
        return round(self._tokens_per_sample * sum(map(row.of, members)))

    @property
    def is_behind(self) -> bool:
        """Whether the loop has to call :meth:`skip_step` before it trains again."""
        return self.elastic is not None and self.elastic.ask(lambda member: member.is_behind)

    def skip_step(self) -> None:
        """Follows the other workers of an elastic run through a step, without training."""
        self.attached.skip_update()
        self.end_step()

    def catch_up(self, may_go_on: Callable[[], bool]) -> Iterator[None]:
        """Skips the steps that the run has made without this worker, and yields after each."""
        while may_go_on() and self.is_behind:
            self.skip_step()
            yield

    # --- the end -----------------------------------------------------------------------------------------------------

    @property
    def is_cut_off(self) -> bool:
        return self.elastic is not None and self.elastic.ask(lambda member: member.log.is_cut_off)

    def merge(self, merge: Callable[[], None]) -> bool:
        """Makes the last exchanges by ``merge``. Returns False if this worker is cut off in them, and so lacks the result."""
        with self.world.traffic.because_of(Cause.END):
            merge()
        return not self.is_cut_off

    def settle_buffers(self, batches: Iterator[Any] | None = None) -> None:
        """Gives the result its buffers. Any site of an elastic run may save it, so all get them."""
        module, policy = self.attached.module, buffer_policy(self.attached.strategy)
        is_trusted = self.member is None or self.member.is_trusted
        self.world.once(lambda world: settle_buffers(policy, module, None, world, batches, world.elastic, is_trusted))

    # --- validation on a site's own data -----------------------------------------------------------------------------

    def expect_validation(self) -> None:
        """Keeps the other sites from ending the run early before this one's first figure."""
        self._send_figure(Validation(step=0, samples=0))

    def note_validation(self, loss: float | None, samples: int) -> None:
        """Notes this site's figure. In an elastic run, it rides with the rounds."""
        if samples < 0 or samples != int(samples):
            raise UserError(f"samples must be the number of held-out samples behind the loss, got {samples!r}")
        self.figures[self.world.rank] = {"step": self.step, "loss": loss, "samples": int(samples)}
        known = loss if loss is not None and math.isfinite(loss) else None
        self._send_figure(Validation(step=self.step, samples=int(samples), loss=known, is_enough=self._has_voted))

    def show_validation(self, loss: float) -> None:
        """Sends a figure on data that all sites share, for those who watch. Without samples, it decides nothing."""
        self._send_figure(Validation(step=self.step, samples=0, loss=loss if math.isfinite(loss) else None))

    def vote(self, is_enough: bool) -> None:
        """Says whether this site would stop early. The run does if that holds for more than half of all held-out samples."""
        if self.member is None:
            return
        if is_enough and not self._has_voted:
            logger.info("step %d: this site would stop early. The run does, once sites with more than half of the validation "
                        "samples would", self.step)  # fmt: skip
        self._has_voted = is_enough
        figure = self.member.status.validation or Validation(step=self.step, samples=0)
        self._send_figure(figure.model_copy(update={"is_enough": is_enough}))

    def _send_figure(self, figure: Validation) -> None:
        if self.member is not None:
            self.member.status.validation = figure

    def _all_figures(self) -> dict[int, dict[str, Any]]:
        """Returns each site's newest, of those that were exchanged and those that have ridden with the rounds."""
        figures = dict(self.figures)
        for site, each in ({} if self.member is None else dict(self.member.figures)).items():
            if site not in figures or figures[site]["step"] < each.step:
                figures[site] = {"step": each.step, "loss": each.loss, "samples": each.samples}
        return dict(sorted(figures.items()))

    # --- numbers -----------------------------------------------------------------------------------------------------

    def totals(self) -> dict[str, Any]:
        """Returns the numbers that stand in every record and in the summary."""
        traffic = self.world.traffic
        traffic.count_stalls()
        return {
            "tokens": self.clock.tokens,
            "seconds": self.clock.seconds,
            "payload_bytes": traffic.payload_bytes,
            "wire_bytes": traffic.wire_bytes,
            "exposed_seconds": traffic.exposed_seconds,
            **self.interface.counts(),
        }

    def numbers(self) -> dict[str, Any]:
        """Returns a record of ``metrics.jsonl``. The loop adds its step, and what only it knows, such as its loss."""
        return self.totals() | self.clock.aside | self.attached.status.metrics | self.attached.strategy.metrics

    def summary(self, completed: bool, step: int, last: Mapping[str, Any]) -> dict[str, Any]:
        """Returns ``summary.json`` after the loop's ``step``; ``last`` is its last record."""
        self._count_rounds()  # the last ones have closed since the last step
        attached, world = self.attached, self.world
        have_stayed = world.members == list(range(world.size))  # otherwise there is nothing to compare, for DDP's workers do
        return summary_of(completed, step, last, attached.module, attached.strategy.x.device) | {
            "workers": len(world.members),
            **({} if self.member is None else {"num_sites": len(self.member.world.site_slots)}),
            "ddp_wire_bytes": (step - self.first_step) * ddp_step_bytes(attached.module, world.size) if have_stayed else 0,
            "optimizer": type(attached.keeper).__name__,
            "strategy": self.name,
            **self.totals(),
            **({"non_finite_steps": count} if (count := attached.strategy.context.soundness.non_finite) else {}),
            **({"site_validation": figures} if (figures := self._all_figures()) else {}),
            **attached.balancer.facts(),
            **({} if self.member is None else self.member.facts(completed)),
        }


def ddp_step_bytes(module: nn.Module, num_workers: int) -> int:
    """Returns what a worker of torch's DDP sends in a step. Gradients are as wide as their parameters."""
    return all_reduce_wire_bytes(sum(each.nbytes for each in module.parameters() if each.requires_grad), num_workers)
