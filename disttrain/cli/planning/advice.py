"""Builds the text of three lines of advice that ``disttrain plan`` prints. An empty string means no advice.

- :func:`bucket_advice`: the requests and bytes per day, if the run exchanges through an S3 bucket.
- :func:`one_more`: the gain of one more worker.
- :func:`coordinator`: the download that sites save if one process averages their payloads.

A *rehearsal* is a dry run of a strategy's first rounds on a small stand-in for the model, which records what is sent.
"""

from disttrain.cli.planning.choice import ForecastInputs, fitted, forecast, rehearsal_of, rounds_that_gain, shortened
from disttrain.compression.means.codecs import compressor_of_mean
from disttrain.core.formatting import readable_bytes
from disttrain.hub.protocol.announcements import WORTH_A_COORDINATOR
from disttrain.hub.protocol.bucket_costs import DailyUse
from disttrain.strategies import CO2Config, DPSGDConfig, StrategyConfig
from disttrain.strategies.auto.decision import LinkLoad
from disttrain.strategies.auto.measuring import SECOND
from disttrain.strategies.auto.speedup import ExtraWorkerGain
from disttrain.strategies.gossip.engine import GossipConfig
from disttrain.strategies.local_updates.config import LocalUpdatesConfig
from disttrain.strategies.local_updates.cost_saving import CostSaving
from disttrain.strategies.local_updates.period_fitting import LEEWAY
from disttrain.strategies.thin_link.config import ThinLinkConfig
from disttrain.strategies.thin_link.defaults import FRAGMENTS

REPORT_BYTES = 48
"""The size of the timings that each of ``auto``'s workers sends once in a round: the six int64 of a ``measuring.Report``."""


def bucket_advice(strategy: StrategyConfig, situation: ForecastInputs) -> str:
    """Returns the line on a run's daily use of a bucket.

    The line is for the config's strategy, if an elastic run can use it and its payloads are known. Otherwise it is for ``auto``.
    """
    if len(situation.workers) == 1:
        return ""
    own = daily_use(strategy, situation) if _can_be_planned(strategy) else None
    how, use = daily_use_of_auto(situation) if own is None else (strategy.name, own)
    return f"if the run uses a bucket, with {how}: {use}"


def _can_be_planned(strategy: StrategyConfig) -> bool:
    try:
        strategy.check_elastic()
    except ValueError:
        return False
    return isinstance(strategy, LocalUpdatesConfig | GossipConfig)


def daily_use_of_auto(situation: ForecastInputs) -> tuple[str, DailyUse]:
    """Returns the words for the rounds that the strategy ``auto`` would choose, and their daily use of a bucket."""
    sites, step_microseconds = len(situation.workers), max(1, round(situation.compute_seconds * SECOND))
    cost_saving = CostSaving.for_a_bucket(situation.steps)
    load = LinkLoad.of(situation.layout, situation.entry_bytes, sites, elastic=True, cost_saving=cost_saving)
    rounds = load.rounds(situation.link.speed, step_microseconds)
    sizes = [load.fragment_bytes] * load.fragments + [REPORT_BYTES]
    return f"auto's rounds of {rounds.period} steps", DailyUse.of(sites, sizes, rounds.period * situation.compute_seconds)


def daily_use(strategy: StrategyConfig, situation: ForecastInputs) -> DailyUse | None:
    """Returns the strategy's daily use of a bucket, or None if its first rounds have no exchange."""
    sites, peers = len(situation.workers), None
    if isinstance(strategy, CO2Config) and strategy.fits_link:
        step = round(situation.compute_seconds * SECOND)
        fragments = FRAGMENTS if strategy.long_rounds == "fragments" else 1  # an elastic run begins with them
        least = max(fragments, CostSaving.for_a_bucket(situation.steps).period(step, fragments, LEEWAY))
        strategy = strategy.model_copy(update={"period": max(strategy.period, least)})
    rehearsed, longer = shortened(fitted(strategy, situation))
    if isinstance(strategy, GossipConfig):  # through a store, every site uploads its model once
        peers = strategy.topology.build(sites).fan_out
        rehearsal = rehearsal_of(strategy, situation.layout, sites)
        entry_bytes = 2 if isinstance(strategy, DPSGDConfig) and strategy.half_precision else situation.entry_bytes
        sizes = [situation.layout.d * entry_bytes] * len(rehearsal.sent)
    else:  # each of two workers sends its payload once, as a site does
        rehearsal = rehearsal_of(rehearsed, situation.layout, 2)
        sizes = [message.wire_bytes for message in rehearsal.sent]
    steps = (rehearsal.steps - rehearsal.first_steps) * longer  # `sent` leaves out the untypical first round
    return DailyUse.of(sites, sizes, steps * forecast(strategy, situation).step_seconds, peers=peers) if sizes else None


def one_more(situation: ForecastInputs) -> str:
    """Returns the line on the gain of one more worker. It is empty unless ``auto`` would make rounds that beat one machine."""
    if (rounds := rounds_that_gain(situation)) is None:
        return ""
    return ExtraWorkerGain.of(
        len(situation.workers), situation.speed, rounds.period, situation.optimizer, situation.steps
    ).verdict


def coordinator(situation: ForecastInputs) -> str:
    """Returns the line on the bytes that a coordinator saves. It is empty unless an elastic run would gain by one."""
    compressor = ThinLinkConfig().compressor  # the default, which sends the signs of a delta
    sizes = [param.numel for param in situation.layout.params]
    payload, mean = (sum(map(each.payload_bytes, sizes)) for each in (compressor, compressor_of_mean(compressor)))
    gathered = (len(situation.workers) - 1) * payload
    if gathered < WORTH_A_COORDINATOR * mean:
        return ""
    return (
        f"in an elastic run under auto, a site uploads {readable_bytes(payload)} in a round, and downloads "
        f"{readable_bytes(gathered)}; with `disttrain coordinate`, it downloads {readable_bytes(mean)}"
    )
