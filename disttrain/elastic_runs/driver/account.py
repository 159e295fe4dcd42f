"""The bookkeeping of a worker in an elastic run: joining, catching up, and validation losses that travel with the rounds."""

import math
from collections.abc import Callable, Iterator, Mapping
from typing import Any

from disttrain.core.log import logger
from disttrain.driver.accounts import Account
from disttrain.driver.attachment import Attachment
from disttrain.driver.counters import InterfaceCounter
from disttrain.driver.model_state.buffers import finalize_buffers
from disttrain.elastic_runs.driver.attachment import ElasticAttachment
from disttrain.elastic_runs.driver.member import ElasticMember
from disttrain.elastic_runs.driver.worker import ElasticWorker, Extras
from disttrain.hub.protocol.messages import Validation
from disttrain.strategies.base import buffer_policy


class ElasticAccount(Account):
    """The account of a worker that may miss steps.

    Attributes:
        elastic: runs this worker's duties between its steps.
        member: the connection to the run. Only a worker's leader process has one.
        earlier_tokens: the tokens that the run had trained on before it was last started.
    """

    def __init__(self, attached: ElasticAttachment, name: str, interface: InterfaceCounter | None = None) -> None:
        super().__init__(attached, name, interface)
        self.elastic = ElasticWorker(attached)
        self.member = self.elastic.member
        self.earlier_tokens = 0
        self._has_voted = False

    def join(self, extras: Extras | None = None) -> None:
        """Joins the run. A newcomer gets the run's state. Raises a UserError if it cannot."""
        self.earlier_tokens = self.clock.tokens
        self.elastic.begin(extras)
        self._count_round_tokens()  # or a newcomer's first speed would have all tokens before its snapshot

    def _after_status(self, tokens: int) -> None:
        self.elastic.end_step()
        self._count_round_tokens()

    @property
    def is_behind(self) -> bool:
        """Whether the loop has to call :meth:`skip_step` before it trains again."""
        return self.elastic.ask(lambda member: member.is_behind)

    def _count_round_tokens(self) -> None:
        if self.member is not None and (counted := self.member.status.tokens):  # if 0, keep the loop's own count
            self.clock.tokens = self.earlier_tokens + counted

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
        return self.elastic.ask(lambda member: member.log.is_cut_off)

    def finalize_buffers(self, batches: Iterator[Any] | None = None) -> None:
        """Gives all sites the final buffers, as any may save. The model is then complete, so a private run's owner gets it."""
        module = self.attached.module
        policy = buffer_policy(self.attached.strategy)
        is_trusted = self.member is None or self.member.is_trusted
        self.world.once(lambda world: finalize_buffers(policy, module, None, world, batches, on_all=True, is_trusted=is_trusted))
        if self.world.is_private:
            self.elastic.hand_over_the_result()

    def summary(self, completed: bool, step: int, last: Mapping[str, Any]) -> dict[str, Any]:
        self._count_round_tokens()  # the last rounds may have closed after the last step
        summary = super().summary(completed, step, last)
        if self.member is not None:
            summary["num_sites"] = len(self.member.world.site_slots)
            summary |= self.member.summary_entries(completed)
        return summary

    # --- validation on a site's own data -----------------------------------------------------------------------------

    def note_validation(self, loss: float | None, samples: int) -> None:
        """Also piggybacks the loss on the next round."""
        super().note_validation(loss, samples)
        known = loss if loss is not None and math.isfinite(loss) else None
        self._send_validation(Validation(step=self.step, samples=int(samples), loss=known, is_enough=self._has_voted))

    def expect_validation(self) -> None:
        """Keeps the other sites from ending the run early before this site's first validation."""
        self._send_validation(Validation(step=0, samples=0))

    def show_validation(self, loss: float) -> None:
        """Sends a loss on data that all sites share, only for display. It names no samples, so it has no weight in a vote."""
        self._send_validation(Validation(step=self.step, samples=0, loss=loss if math.isfinite(loss) else None))

    def vote(self, is_enough: bool) -> None:
        """Votes on stopping early. The run stops once sites with more than half of all held-out samples vote for it."""
        if self.member is None:
            return
        if is_enough and not self._has_voted:
            logger.info("step %d: this site would stop early. The run does, once sites with more than half of the validation "
                        "samples would", self.step)  # fmt: skip
        self._has_voted = is_enough
        validation = self.member.status.validation or Validation(step=self.step, samples=0)
        self._send_validation(validation.model_copy(update={"is_enough": is_enough}))

    def _send_validation(self, validation: Validation) -> None:
        if self.member is not None:
            self.member.status.validation = validation

    def _all_validations(self) -> dict[int, dict[str, Any]]:
        """Returns each site's newest validation, whether it was exchanged directly or piggybacked on a round."""
        validations = dict(self.site_validations)
        for site, each in ({} if self.member is None else dict(self.member.site_validations)).items():
            if site not in validations or validations[site]["step"] < each.step:
                validations[site] = {"step": each.step, "loss": each.loss, "samples": each.samples}
        return dict(sorted(validations.items()))


def account_for(attached: Attachment, name: str, interface: InterfaceCounter | None = None) -> Account:
    """Returns the account of the kind that a driver needs."""
    if isinstance(attached, ElasticAttachment):
        return ElasticAccount(attached, name, interface)
    return Account(attached, name, interface)


def elastic_of(account: Account) -> ElasticWorker | None:
    return account.elastic if isinstance(account, ElasticAccount) else None


def member_of(account: Account) -> ElasticMember | None:
    return account.member if isinstance(account, ElasticAccount) else None
