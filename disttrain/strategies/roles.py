"""Optional interfaces of a strategy, each a mixin class. The driver finds them by ``isinstance`` and the functions here.

- Rounds: :class:`Rounds`, :class:`ToleratesLateRounds` and :class:`DelegatesRounds`.
- Gradients: :class:`OnlyAveragesGradients`, :class:`ReducesInPlace`, :class:`MayDelayGradients`, :class:`DelegatesGradients`, or
  none: :class:`ForwardOnly`.
- Checkpoints: :class:`HasStateLayouts`, :class:`HasArrangement` and :class:`HasStatesByParameter`.

``shared`` and ``local`` are a strategy's saved states: the one that is equal on all workers, and each worker's own. The driver
calls all methods here from the training loop's thread, except ``reduce_in_place``, which runs where ``Strategy.reduce`` does.
"""

from abc import ABC, abstractmethod
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from typing import Any, ClassVar, NamedTuple

from torch import Tensor

from disttrain.compression.feedback.compact_error import COMPACT_ERROR
from disttrain.core.log import logger
from disttrain.core.parameters import Layout, ParameterSlice
from disttrain.strategies.backlog import Backlog
from disttrain.strategies.base import Strategy
from disttrain.worlds.world import InFlight, Lane, World


class Cadence(NamedTuple):
    """The timing of a strategy's exchanges, in steps. The balancer decides by it which steps a slow worker skips."""

    gap: int
    """The steps from the start of one exchange to the start of the next."""
    delay: int
    """The steps by which a worker may get ahead of the others."""
    reach: int
    """The steps that the others can make during one step of a slow worker, before they have to wait."""
    in_flight: int
    """The maximum number of steps from the start of an exchange until its result is applied."""


class Rounds(ABC):
    """Describes overlapping rounds and replica groups to the driver. The defaults suit a strategy that has neither."""

    period: int
    group_size: int = 1
    """The number of workers that train as one replica. It must divide the number of all workers."""
    rank_order: Sequence[int] | None = None
    """The ranks, group after group; None if each group's are consecutive."""
    optional_state: ClassVar[tuple[str, ...]] = ()
    """Entries of ``shared`` that a saved state may have or lack, depending on the optimizer that has begun its run."""

    def group_of(self, rank: int) -> Sequence[int]:
        """Returns the ranks that train as one replica with ``rank``."""
        order = self.rank_order or range(rank + self.group_size)
        first = order.index(rank) // self.group_size * self.group_size
        return order[first : first + self.group_size]

    @property
    def idle_state(self) -> Collection[str]:
        """Entries of ``local`` that the strategy will overwrite before it reads them again, so their values need no saving."""
        return ()

    @property
    def equal_workers(self) -> int:
        """The number of consecutive workers that have equal weights now. A checkpoint saves their equal state only once."""
        return 1

    @property
    def cadence(self) -> Cadence:
        return Cadence(gap=self.period, delay=0, reach=self.period, in_flight=self.period)

    @property
    def lag(self) -> int:
        """The number of the latest steps that ``evaluation()`` lacks."""
        return 0

    @property
    def steps_to_landing(self) -> int:
        """The delay of an exchange that has started in the last step; 0 if none has."""
        return 0

    def steps_in_rounds(self, steps: int) -> int:
        """Returns how many of the run's ``steps`` so far were made in rounds of the present length."""
        return steps

    def allow_for_skips(self, spans: Sequence[int]) -> None:
        """Learns how many steps of the run one step of each worker spans, if slow workers skip steps.

        All workers get the same ``spans``. They are empty if every worker makes every step.
        """
        return

    @property
    def agrees_late(self) -> bool:
        """Whether workers should not wait for each other now, not even to average losses and stop requests."""
        return False

    def agree_later(self, values: Tensor) -> InFlight:
        """Starts ``Strategy.agree`` without waiting, if :attr:`agrees_late`. All workers take the result in the same step."""
        raise NotImplementedError(f"{type(self).__name__} does not agree late")

    @property
    def gradient_lanes(self) -> Sequence[Lane]:
        """The lanes over which this step's gradients are averaged, each worker in one; empty: over all workers together."""
        return ()

    @property
    def merge_lane(self) -> Lane | None:
        """The lane over which ``finish()`` merges the workers' models into a new one; None if it does not merge them."""
        return None

    @property
    def ends_merged(self) -> bool:
        """Whether all workers are to end with one model."""
        return True


def rounds_of(strategy: Strategy) -> Rounds:
    """Returns the strategy's :class:`Rounds` interface, or one with the defaults if it has none."""
    if isinstance(strategy, Rounds):
        return strategy
    plain = Rounds()
    plain.period = strategy.period
    return plain


class DelegatesRounds:
    """A strategy that leaves its rounds to another one, which it holds: ``auto``."""

    rounds: Strategy


def round_engine_of(strategy: Strategy) -> Strategy:
    """Returns the strategy that makes this one's rounds, and has their fragments and anchor. Most make their own."""
    return strategy.rounds if isinstance(strategy, DelegatesRounds) else strategy


class ToleratesLateRounds(ABC):
    """Lets workers keep training while rounds are late. ``after_step`` is then a tick: see `elastic_runs/driver/ticks.py`."""

    backlog: Backlog | None = None
    """The steps that have not reached the anchor. ``begin`` sets it; it is None if workers wait for every round."""
    given_step_seconds = 0.0
    """The time of a step, if the user has stated it."""

    @abstractmethod
    def count_step(self, is_missed: bool = False, row: int = 0) -> None:
        """Runs after every step of worker ``row``, with or without a tick. ``is_missed``: the run made this step without it."""

    @property
    @abstractmethod
    def flights_due(self) -> list[InFlight]:
        """The exchanges whose results the next tick needs."""

    @abstractmethod
    def rejoin(self, row: int = 0) -> bool:
        """Runs before ``join``. Returns True if the worker keeps its own model instead, because much unsent work is in it."""

    @abstractmethod
    def backlog_state(self) -> dict[str, Any] | None:
        """Returns plain values that this worker saves beside ``local``."""

    @abstractmethod
    def restore_backlog(self, saved: dict[str, Any] | None) -> None:
        """Restores the backlog, after ``shared`` and ``local``."""


def trains_on(strategy: Strategy) -> bool:
    """Returns whether workers keep training while a round is late. The strategy must have begun."""
    return isinstance(strategy, ToleratesLateRounds) and strategy.backlog is not None


def steps_late(strategy: Strategy) -> int:
    """Returns the steps so far that had no tick."""
    if isinstance(strategy, ToleratesLateRounds) and strategy.backlog is not None:
        return strategy.backlog.late
    return 0


def counted_steps(strategy: Strategy) -> int:
    """Returns the steps that a strategy's own state has been through, if it counts them as ``steps``; else 0."""
    return int(getattr(strategy, "steps", 0)) + steps_late(strategy)


class ForwardOnly(ABC):
    """Marks a zeroth-order strategy, which needs only losses. The driver calls :meth:`probe` in place of forward and backward."""

    @abstractmethod
    def probe(self, loss: Callable[[], Tensor]) -> Tensor:
        """Calls ``loss`` several times, which returns ``[L]`` losses with the present parameters; returns their mean."""


class StateLayout(NamedTuple):
    """The layout of a state tensor: its columns are the entries of these ``fragments``, one fragment after another.

    A packed state has no alignment gaps between parameters, and ``size_of`` returns a parameter's entries in it.
    """

    fragments: tuple[int, ...]
    is_packed: bool = False
    size_of: Callable[[ParameterSlice], int] = lambda param: param.numel


class HasStateLayouts(ABC):
    """Says where each parameter lies in states that are not laid out like ``x``, so a sharded worker can divide them."""

    @property
    @abstractmethod
    def state_layouts(self) -> dict[str, StateLayout]:
        """The layout of each such state, by its name in ``shared`` or ``local``."""


class HasArrangement(ABC):
    """Lets a resumed run keep the strategy's own choices, because the shapes of its saved state depend on them."""

    @property
    @abstractmethod
    def arrangement(self) -> dict[str, int]:
        """The choices, such as the size of the groups. They are equal on all workers, and saved with the driver's state."""

    @abstractmethod
    def rearrange(self, saved: Mapping[str, int]) -> None:
        """Runs on all workers before ``shared`` and ``local`` are restored. ``saved`` is empty for earlier releases.

        If the number of workers may have changed, ``saved`` has it as ``workers``.
        """


def has_other_groups(strategy: Strategy, saved_by_the_driver: Mapping[str, Any]) -> bool:
    """Returns whether a strategy with rounds has chosen a group size other than the saved one, even after ``rearrange``."""
    size = saved_by_the_driver.get("arrangement", {}).get("group_size", 1)
    chooses = isinstance(strategy, Rounds) and getattr(strategy.config, "group_size", 1) is None  # the user has left it open
    return chooses and size != rounds_of(strategy).group_size


class HasStatesByParameter(ABC):
    """Lets a process of a sharded host save its states in a form that any other number of processes can resume from."""

    @abstractmethod
    def states_by_parameter(self) -> dict[str, dict[str, Tensor]]:
        """Returns the states that grow with the model, as ``[1, entries]`` by their kind and by each parameter's name.

        They are restored by copying into them, and passing them to :meth:`load_states`. The server errors then go to
        :meth:`load_server_errors`. They are what a host has lost in compressing its slice of the mean, under
        ``reducer=two_phase``.
        """

    def load_states(self, states: Mapping[str, Mapping[str, Tensor]]) -> None:  # noqa: B027
        """Stores those results of :meth:`states_by_parameter` that are copies."""

    @abstractmethod
    def load_server_errors(self, errors: Mapping[str, Tensor]) -> None: ...


def idle_zeros(strategy: Strategy) -> dict[str, Tensor]:
    """Returns the zeros that are saved in place of :attr:`Rounds.idle_state`. Each tensor takes the room of a single entry."""
    states = strategy.local
    return {name: states[name].new_zeros((), device="cpu").expand(states[name].shape) for name in rounds_of(strategy).idle_state}


def report_lost_errors(names: Iterable[str]) -> None:
    if any(COMPACT_ERROR in name for name in names):
        logger.info("note: the workers have changed, so error feedback begins anew. It held a fraction of one step's gradient")


class OnlyAveragesGradients:
    """Marks a strategy that needs only the shape, dtype and device of ``x``. The weights then stay where the script has them."""


def leaves_the_weights_alone(strategy: Strategy) -> bool:
    """Returns whether the strategy's own class has that mark. A subclass does not inherit it, because it may read ``x``."""
    return OnlyAveragesGradients in type(strategy).__bases__


class ReducesInPlace(ABC):
    """Reduces gradients without a copy, and in portions of its own choice."""

    @abstractmethod
    def reduce_in_place(self, params: Sequence[ParameterSlice], gradients: Sequence[Tensor]) -> None:
        """Like ``Strategy.reduce``, but overwrites the gradients, at the latest in the call with the step's last ones."""

    def before_the_first_job(self) -> None:  # noqa: B027
        """Runs under nccl before a pass's jobs. A read on the lane's stream does not yet wait for this pass's kernels."""


class Shards(NamedTuple):
    """The arguments with which a strategy begins on a process's own shards, among its peers in the other hosts."""

    x: Tensor
    layout: Layout
    world: World


class DelegatesGradients:
    """A strategy with rounds that leaves gradients to another strategy, and may replace that after any step: ``auto``."""

    PREFIX = "gradients."
    """Begins the names of the other strategy's states among this one's."""
    shards: Shards | None = None
    """Among equal sharded hosts, the driver sets it before ``begin``, and hands gradients to :attr:`delegate` directly."""
    delegate: Strategy | None = None
    """The other strategy. With whole models it is None while torch's own all-reduce averages."""


class LateGradients(NamedTuple):
    """The tensors from which the driver makes trial steps: see `delayed.py`."""

    trial: Tensor
    """bfloat16 ``[L, d]``: the change of the weights at which the next gradients are taken. During the optimizer's step it holds
    the workers' own gradients, which the driver must then replace."""
    waits_left: Tensor
    """The steps ``[1, 1]`` that will still wait for their own mean. The driver writes no trial step until none is left."""


class MayDelayGradients:
    """May apply each mean of gradients a step late."""

    late_gradients: LateGradients | None = None
    """Is set while means come a step late. The driver then calls :meth:`swap_gradients` in the optimizer's step."""

    def swap_gradients(
        self,
        params: Sequence[ParameterSlice],
        gradients: Sequence[Tensor],
        with_the_mean: Callable[[Tensor], object] = lambda _: None,
    ) -> None:
        """Starts to exchange all ``gradients``, and overwrites them by the previous mean, which ``with_the_mean`` may read."""
        raise NotImplementedError

    def send_late_gradients(self, share: float) -> None:
        """Starts to exchange the last step's gradients, up to a ``share`` of them, if ``context.paces_late_gradients``."""


def late_gradients_of(strategy: Strategy) -> LateGradients | None:
    return strategy.late_gradients if isinstance(strategy, MayDelayGradients) else None


def send_all_late_gradients(strategy: Strategy) -> None:
    if isinstance(strategy, MayDelayGradients):
        strategy.send_late_gradients(1.0)


def delays_gradients(strategy: Strategy) -> bool:
    return late_gradients_of(strategy) is not None


def syncs_in_backward(strategy: Strategy) -> bool:
    """Returns whether DDP is to hand the next backward's gradients to the strategy."""
    return strategy.gradients_due and not delays_gradients(strategy)
