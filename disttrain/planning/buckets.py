"""The line of ``disttrain plan`` on what a run takes of a bucket in a day."""

from disttrain.elastic.protocol.costs import DailyUse
from disttrain.planning.choice import LONGEST_REHEARSAL, Situation, forecast, rehearsal_of
from disttrain.strategies import AutoConfig, StrategyConfig
from disttrain.strategies.auto.decision import Load, decide
from disttrain.strategies.auto.fitting import SECOND
from disttrain.strategies.auto.messages import decision_text
from disttrain.strategies.auto.thrift import Thrift
from disttrain.strategies.local_updates.thin_link import ThinLinkConfig

REPORT_BYTES = 48
"""``auto``'s workers exchange their measurements once in a round."""


def through_a_bucket(strategy: StrategyConfig, situation: Situation) -> str:
    """Tells of the config's strategy if an elastic run can have it and a plan can time it, and otherwise of ``auto``."""
    if len(situation.workers) == 1:
        return ""
    how, use = (strategy.name, use_of(strategy, situation)) if _can_be_planned(strategy) else use_of_auto(situation)
    return f"if the run goes through one, with {how}: {use}"


def _can_be_planned(strategy: StrategyConfig) -> bool:
    try:
        strategy.check_elastic()
    except ValueError:
        return False
    return not isinstance(strategy, AutoConfig) and not strategy.build().forward_only


def use_of_auto(situation: Situation) -> tuple[str, DailyUse]:
    sites, step = len(situation.workers), max(1, round(situation.compute_seconds * SECOND))
    thrift = Thrift.for_a_bucket(situation.steps)
    load = Load.of(situation.layout, situation.entry_bytes, sites, elastic=True, thrift=thrift)
    rounds = decide(load, situation.link.speed, step, step, may_average_gradients=False)
    assert rounds is not None
    sizes = [load.fragment_bytes] * load.fragments + [REPORT_BYTES]
    return f"auto's {decision_text(rounds, load.fragments)}", DailyUse.of(sites, sizes, rounds.period * situation.compute_seconds)


def use_of(strategy: StrategyConfig, situation: Situation) -> DailyUse:
    """Rehearses with two workers, because each of those sends its payload once, as a site does."""
    rehearsed = strategy
    if isinstance(strategy, ThinLinkConfig) and strategy.period > LONGEST_REHEARSAL:  # the same exchanges, in fewer steps
        rehearsed = strategy.model_copy(update={"period": LONGEST_REHEARSAL, "delay": 0})
    rehearsal = rehearsal_of(rehearsed, situation.layout, 2)
    steps = (rehearsal.steps - rehearsal.first_steps) * strategy.build().period / rehearsed.build().period
    sizes = [message.wire_bytes for message in rehearsal.sent]
    return DailyUse.of(len(situation.workers), sizes, steps * forecast(strategy, situation).step_seconds)
