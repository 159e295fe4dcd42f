"""Workers with clocks of their own agree on when to speak, on the mean loss, and on stopping."""

import math
import time

import pytest
import torch
from hypothesis import given, strategies as st

from disttrain.core.parameters import lay_out
from disttrain.driver.balance.allocation import Row
from disttrain.driver.balance.balancer import Balancer
from disttrain.driver.status import StatusExchange
from disttrain.driver.step_counts import StepCounts
from disttrain.strategies import DDPConfig, Strategy, ThinLinkConfig
from disttrain.strategies.roles import Rounds
from disttrain.worlds import StackedWorld
from disttrain.worlds.timer import StepTimer
from disttrain.worlds.traffic import Traffic
from disttrain.worlds.world import InFlight


class Alone(Strategy):
    """A strategy without communication that counts how often it is asked."""

    def __init__(self, world=None):
        super().__init__()
        self.x, self.asked, self.world = torch.zeros(1, 1), [], world or StackedWorld(1)
        self.context.begin(self.world)

    def agree(self, values):
        self.asked.append(values)
        return values


class Recorded(StatusExchange):
    """The status of a loop that keeps records."""

    def __init__(self, strategy, log_every, last_step):
        self.counts = StepCounts()
        self.balancer = Balancer(strategy, self.counts)
        super().__init__(strategy, self.balancer)
        self.start_logging(log_every, last_step, 0)

    def step(self, step, loss, stop_requested):
        self.counts.steps = step
        self.balancer.open_step(has_gradients=True)
        self.count(loss)
        self.end_step(step, stop_requested)


@given(st.lists(st.floats(-10, 10), min_size=1, max_size=60), st.integers(1, 7))
def test_the_logged_loss_is_the_mean_of_exactly_the_steps_since(losses, log_every):
    status, since = Recorded(Alone(), log_every, 1000), []
    for step, loss in enumerate(losses, 1):
        status.step(step, loss, stop_requested=False)
        since.append(loss)
        if step % log_every == 0:
            assert abs(status.loss.take() - sum(since) / len(since)) < 1e-9
            since = []


def test_fast_steps_exchange_seldom():
    strategy = Alone()
    status = Recorded(strategy, log_every=50, last_step=1000)
    for step in range(1, 501):
        status.step(step, 0.0, stop_requested=False)
    assert len(strategy.asked) <= 12  # the first, and those at multiples of 50


def test_the_last_step_is_exchanged_wherever_it_falls():
    status = Recorded(Alone(), log_every=50, last_step=83)
    for step in range(1, 84):
        status.step(step, float(step), stop_requested=False)
    assert status.own.count == 0


def talks_at_its_own_speed(world):
    """Each worker has another step time, and one is told to stop at step 20: all hear of it in the same step."""
    strategy = Alone()
    strategy.agree = world.mean
    status, exchanges = Recorded(strategy, log_every=1000, last_step=1000), 0
    for step in range(1, 400):
        time.sleep(0.002 * (1 + world.rank))
        before = status.own.count
        status.step(step, float(world.rank), stop_requested=world.rank == 2 and step >= 20)
        exchanges += status.own.count < before + 1
        if status.stop:
            return step, status.loss.take(), exchanges
    return None


def test_a_stop_request_reaches_all_workers_in_the_same_step(workers):
    results = workers(3, talks_at_its_own_speed)
    assert results[0] is not None
    assert results == [results[0]] * 3
    step, loss, exchanges = results[0]
    assert 20 <= step < 400
    assert loss == 1.0
    assert exchanges < step / 10


class Late(Alone, Rounds):
    """Facts are sent at once, and taken later."""

    agrees_late = True

    def __init__(self, lost_at=None):
        super().__init__()
        self.sent, self.lost_at = [], lost_at

    def agree_later(self, values):
        self.sent.append(values)
        flight = InFlight(Traffic(), self.arrive, (values,))
        flight.run()
        return flight

    def arrive(self, values):
        if len(self.sent) == self.lost_at:
            raise RuntimeError("worker 1 was lost")
        return values.clone()


def late_run(strategy, losses, stop_from=10**6, last_step=100):
    """A status after each of some steps of a second; its mean loss and its stop flag after each."""
    seconds = [0]
    strategy.context.step_timer = StepTimer(Traffic(), lambda: seconds[0])
    status, received = Recorded(strategy, 1000, last_step), []
    for step, loss in enumerate(losses, 1):
        seconds[0] += 1
        status.step(step, loss, stop_requested=step >= stop_from)
        received.append((status.metrics.get("mean_loss"), status.stop))
    return status, received


def test_late_facts_make_nobody_wait_and_are_the_mean_of_what_was_sent_together():
    strategy = Late()
    status, received = late_run(strategy, range(1, 13), stop_from=4, last_step=12)
    assert not strategy.asked
    assert received[0] == (None, False)
    assert received[1] == (1.0, False)  # what step 1 sent; then every few seconds
    sent = [each[0].tolist()[:3] for each in strategy.sent]
    assert sum(total for total, *_ in sent) + status.own.total == sum(range(1, 13))  # every loss is sent once
    asked = next(number for number, (_, _, stop) in enumerate(sent) if stop)
    assert len(sent) == asked + 1  # where it is heard all stop, and nothing is sent any more
    assert received[-1][1]
    assert status.loss.take() == 6.5  # this worker's own, of all steps


def test_late_facts_that_are_not_finite_are_forgotten():
    _, received = late_run(Late(), [float("nan"), *[1.0] * 11])
    assert math.isnan(received[1][0])
    assert received[-1][0] == 1.0


def test_a_lost_worker_is_noticed_in_the_next_step():
    strategy = Late(lost_at=3)
    with pytest.raises(RuntimeError, match="worker 1 was lost"):
        late_run(strategy, [0.0] * 20)
    assert len(strategy.sent) == 3


def test_no_loss_is_lost_for_the_record_where_waiting_ends():
    strategy = Alone()
    status = Recorded(strategy, log_every=10, last_step=1000)
    for step in range(1, 11):
        if step == 9:  # the warm-up is over
            strategy.__class__ = Late
            strategy.sent, strategy.lost_at = [], None
        status.step(step, float(step), stop_requested=False)
    assert status.loss.take() == 5.5


def tells_loss_and_speed(world, late):
    """On a clock that stands still for the timer, only windows are reasons to speak. Worker 1 has three times the samples."""
    strategy = (ThinLinkConfig(period=8, delay=2) if late else DDPConfig()).build()
    layout = lay_out([("weight", torch.zeros(64))])
    strategy.context.step_timer = StepTimer(world.traffic, lambda: 0.0)
    strategy.begin(torch.zeros(1, layout.d), layout, world)
    status = Recorded(strategy, log_every=1000, last_step=1000)
    status.balancer.begin("equal", Row(1 + 2 * world.rank))
    sent, name = [], "agree_later" if late else "agree"
    send = getattr(strategy, name)
    setattr(strategy, name, lambda values: sent.append((status.counts.steps, values.numel())) or send(values))
    for step in range(1, 41):
        strategy.before_step()
        strategy.after_step()
        status.step(step, float(world.rank), stop_requested=world.rank == 1 and step >= 20)
        if status.stop:
            break
    status.flush()
    strategy.settle()
    works = {worker: total.work for worker, total in status.balancer.totals.items()}
    return step, [each for each in sent if each[0] > 2], works, status.metrics.get("mean_loss") or status.take_loss()


@pytest.mark.parametrize(("late", "last_step"), [(False, 24), (True, 26)])
def test_one_message_has_loss_speed_and_the_wish_to_stop(workers, late, last_step):
    messages = [(step, 5 + 2 * 6) for step in (4, 8, 12, 16, 24)]
    assert workers(2, tells_loss_and_speed, late) == [(last_step, messages, {0: 22, 1: 66}, 0.5)] * 2
