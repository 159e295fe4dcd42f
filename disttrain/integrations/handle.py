""":class:`Handle`, which ``disttrain.attach`` returns for every kind of loop, and :class:`Training`, the state behind it."""

from collections.abc import Callable
from contextlib import AbstractContextManager
from typing import Any

from torch import nn

from disttrain.core.log import at_any_level, logger
from disttrain.core.summary import network_lines, result_lines
from disttrain.driver.accounts import Account
from disttrain.driver.attachment import Attachment
from disttrain.integrations.membership import FixedMembership, Membership
from disttrain.worlds.same_start import logs_for_host
from disttrain.worlds.traffic import Traffic


class Training:
    """The state of one training under ``attach``, from its first step to the summary. A Trainer makes one for each ``train()``.

    Attributes:
        membership: how the loop takes part in the run; by default, as a fixed worker.
        merged: whether the workers' models have been merged into the result.
        last: the newest value of each metric that the loop has reported.
    """

    def __init__(self, account: Account, membership: Membership | None = None) -> None:
        self.account = account
        self.attached = account.attached
        self.world = account.world
        self.membership = membership or FixedMembership(account)
        self._has_other_hosts = account.attached.route.replaces_collectives
        self.merged = False
        self.last: dict[str, Any] = {}
        self._summary: dict[str, Any] | None = None
        account.clock.start(account.step)

    @property
    def step(self) -> int:
        return self.attached.counts.steps

    @property
    def has_others(self) -> bool:
        """Whether this process exchanges with other workers, or may do so, or with the other hosts of a full shard."""
        return self.world.has_others or self._has_other_hosts

    def trains(self) -> bool:
        """Returns whether this process trains in the next step."""
        return self.membership.trains()

    def merge_average(self, average: nn.Module) -> None:
        self.membership.merge_average(average)

    def merge(self) -> None:
        """Gives every worker the result, unless it has it already."""
        if not self.merged:
            self.membership.merge()
            self.merged = True

    def finish(self) -> None:
        """Merges the workers' models, stops the clock, and logs the summary. A second call does nothing."""
        self.merge()
        if self._summary is not None:
            return
        self._summary = self.summary()
        if self.has_others and logs_for_host(self.world):
            lines = result_lines(self._summary) + network_lines(self._summary)
            with at_any_level():
                for line in [*lines, *self.membership.closing_lines(self.step)]:
                    logger.info("%s", line)

    def summary(self) -> dict[str, Any]:
        if self._summary is not None:
            return dict(self._summary)
        return self.membership.summary(self.merged, self.step, self.last)


class NotStarted(AttributeError):
    """A handle was asked about a Trainer that has not begun to train."""


class Handle:
    """The result of :func:`disttrain.attach`. A loop uses it to evaluate, save and finish, and to read the traffic.

    ::

        exchange = disttrain.attach(trainer, strategy="quantized")
        trainer.train()
        print(exchange.traffic.wire_bytes, exchange.summary()["exposed_seconds"])

    Call the methods from the loop's thread. With a Trainer, the handle refers to the latest ``train()`` or ``fit()``. In a site
    under FSDP, all processes must call :meth:`trains`, :meth:`exported`, :meth:`state_dict` and :meth:`load_state_dict`.
    """

    def __init__(self, training: Training | None = None, enter: Callable[[], Membership | None] = lambda: None) -> None:
        self.training = training
        self._enter = enter  # lets a Trainer enter its run before it trains

    @property
    def attached(self) -> Attachment:
        """The driver, which connects the strategy to model and optimizer."""
        return self._started().attached

    @property
    def traffic(self) -> Traffic:
        """This worker's ``wire_bytes``, ``payload_bytes`` and ``exposed_seconds`` of waiting so far."""
        return self._started().world.traffic

    @property
    def step(self) -> int:
        """The steps so far. In an elastic run they are the run's, so they jump when the other sites were ahead."""
        return self._started().step

    @property
    def should_stop(self) -> bool:
        """Whether the loop of an elastic run should end; always False without ``join``.

        It is true once the run has made its last step or was stopped, or this site is cut off or has spent its privacy budget.
        """
        return self._started().membership.should_stop

    @property
    def site(self) -> int:
        """This site's number in an elastic run, which it keeps after a restart. It is 0 for the first site, and in other runs."""
        return self._membership().site_number()

    @property
    def site_name(self) -> str | None:
        """This site's name in an elastic run; None in other runs."""
        return self._membership().name

    @property
    def part(self) -> tuple[int, int]:
        """This site's index and the number of parts, such as ``(1, 3)``, for dividing one data set.

        Without ``join``, the index is this process's. With it, the number of parts grows when new sites join, unless
        ``disttrain new-run --min-workers`` has named it.
        """
        return self._membership().data_part()

    def _membership(self) -> Membership:
        """Returns the loop's membership. A Trainer with ``join`` has one before it trains, so that it can choose its data."""
        if self.training is None:
            entered = self._enter()
            if entered is not None:
                return entered
        return self._started().membership

    def trains(self) -> bool:
        """Returns whether this worker trains in the next step. A slower one skips some, if ``pace`` allows it.

        ::

            if exchange.trains():
                loss_function(model(inputs), targets).backward()
            optimizer.step()  # in every step, as everything else
        """
        return self._started().trains()

    def validated(self, loss: float, samples: int, is_enough: bool = False) -> None:
        """Sends this site's validation loss to the other sites of an elastic run, for the summary. It waits for nobody.

        Args:
            loss: the mean loss on this site's own held-out data.
            samples: the number of samples behind ``loss``.
            is_enough: this site's vote to stop early. :attr:`should_stop` follows once sites with more than half of all held-out
                samples vote for it.
        """
        self._started().membership.validated(loss, samples, is_enough)

    def summary(self) -> dict[str, Any]:
        """Returns steps, seconds, bytes and waiting so far, under the names that they have in a run's ``summary.json``."""
        return self._started().summary()

    def finish(self) -> nn.Module:
        """Merges the workers' models, removes the strategy's hooks, and returns the module, which holds the result.

        Every worker must call it. A Trainer does so by itself, and a second call does nothing.
        """
        training = self._started()
        training.finish()
        training.membership.check_result()
        return self.attached.module

    def merge_average(self, average: nn.Module) -> None:
        """Makes a copy of the model equal on all workers. All must call it.

        With ``join``, call it before the loop: the copy is merged in the run's last step.

        Args:
            average: the copy, such as an exponential moving average of the weights.
        """
        self._started().merge_average(average)

    def exported(self) -> AbstractContextManager[None]:
        """Returns a context in which the module holds the weights that all workers share. It waits for no other worker.

        Under gossip, workers share no weights before the end, so the module keeps its own.
        """
        return self.attached.exported()

    def state_dict(self) -> dict[str, Any]:
        """Returns this worker's state. Save it beside the loop's own checkpoint, which has worker 0's model and optimizer."""
        return self.attached.state_dict()

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        """Restores this worker's state. Call it after the loop has loaded its own checkpoint.

        A site that has joined a running elastic run keeps the run's state instead. If the run lacks rounds that ``state_dict``
        has, the site of a private run raises a UserError, and any other site warns.

        Args:
            state_dict: the result of :meth:`state_dict` on the same worker.
        """
        self._started().membership.load_state_dict(state_dict)

    def _started(self) -> Training:
        if self.training is None:
            raise NotStarted("the strategy begins when the trainer does: call train() or fit() first")
        return self.training
