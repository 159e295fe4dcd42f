"""Gossip over rows and over processes is the same bits, and goes on after an interruption as if there had been none."""

import pytest

from disttrain.compression import QSGD, BlockTopK, Identity, Int8, RandK
from disttrain.strategies import (
    A2CiD2Config,
    ChocoConfig,
    DPSGDConfig,
    GradientTrackingConfig,
    NoLoCoConfig,
    QuasiGlobalMomentumConfig,
    StochasticGradientPushConfig,
)
from disttrain.strategies.gossip.communication import BudgetConfig, SometimesConfig, TriggeredConfig
from disttrain.strategies.gossip.gossip import DPSGD
from disttrain.strategies.topology import (
    BaseGraphConfig,
    CompleteConfig,
    ExponentialConfig,
    OnePeerExponentialConfig,
    RandomMatchingConfig,
    RandomPushConfig,
    RingConfig,
    StarConfig,
)
from tests.strategies.trained import not_resumed_alike


class Budgeted(DPSGDConfig):
    """As a run's config builds it."""

    def build(self) -> DPSGD:
        strategy = super().build()
        strategy.context.total_steps = STEPS
        return strategy


STEPS = 9
STRATEGIES = {
    "ring": DPSGDConfig(topology=RingConfig(), merge=False),
    "ring, waited for": DPSGDConfig(topology=RingConfig(), order="adapt_then_combine", merge=False),
    "exponential": DPSGDConfig(topology=ExponentialConfig(), merge=False),
    "one peer, one way": DPSGDConfig(topology=OnePeerExponentialConfig(), merge=False),
    "base graph": DPSGDConfig(topology=BaseGraphConfig(k=1), period=2, merge=False),
    "quasi-global momentum": QuasiGlobalMomentumConfig(period=2, merge=False),
    "noloco": NoLoCoConfig(period=3, merge=False),
    "gradient tracking": GradientTrackingConfig(topology=RingConfig(), merge=False),
    "a round late": DPSGDConfig(topology=RingConfig(), delay=1, mixing_rate=0.7, merge=False),
    "matchings, three rounds late": DPSGDConfig(
        topology=RandomMatchingConfig(),
        communication=SometimesConfig(probability=0.7),
        delay=3,
        mixing_rate=0.4,
        period=2,
        merge=False,
    ),
    "triggered": DPSGDConfig(topology=RingConfig(), communication=TriggeredConfig(threshold=0.05), merge=False),
    "triggered, waited for": QuasiGlobalMomentumConfig(
        topology=RandomMatchingConfig(), communication=TriggeredConfig(threshold=0.3, relative=False), period=2, merge=False
    ),
    "a budget": Budgeted(topology=RingConfig(), communication=BudgetConfig(bytes=300_000), delay=1, mixing_rate=0.5, merge=False),
    "complete": DPSGDConfig(topology=CompleteConfig(), merge=False),
    "matchings, now and then": DPSGDConfig(
        topology=RandomMatchingConfig(), communication=SometimesConfig(probability=0.5), period=3, merge=False
    ),
    "choco, int8": ChocoConfig(compressor=Int8(), merge=False),
    "choco, qsgd on a star": ChocoConfig(compressor=QSGD(), topology=StarConfig(), period=2, merge=False),
    "choco, a tenth by chance": ChocoConfig(compressor=RandK(ratio=0.1), topology=ExponentialConfig(), merge=False),
    "choco, a tenth": ChocoConfig(compressor=BlockTopK(ratio=0.1), topology=CompleteConfig(), consensus_lr=0.2, merge=False),
    "choco, everything": ChocoConfig(compressor=Identity(), merge=False),
    "a2cid2": A2CiD2Config(merge=False),
    "a2cid2, now and then": A2CiD2Config(communication=SometimesConfig(probability=0.5), period=2, merge=False),
    "push": StochasticGradientPushConfig(topology=RandomPushConfig(k=1), merge=False),
    "push, now and then": StochasticGradientPushConfig(
        topology=RandomPushConfig(k=2), communication=SometimesConfig(probability=0.5), period=2, merge=False
    ),
    "push along a ring": StochasticGradientPushConfig(topology=RingConfig(), merge=False),
}


@pytest.mark.slow
@pytest.mark.parametrize("size", [2, 4, 5])
def test_every_topology(parity, size):
    parity(*(config.build for config in STRATEGIES.values()), sizes=(size,))


def test_the_merge(parity):
    parity(
        DPSGDConfig(topology=RingConfig()).build,
        StochasticGradientPushConfig(topology=RandomPushConfig(k=1)).build,
        sizes=(4,),
        tolerance=1e-7,
    )


SITES = {
    "sites": DPSGDConfig(topology=RingConfig(), group_size=2, period=2),
    "sites, triggered": DPSGDConfig(topology=BaseGraphConfig(k=1), group_size=2, communication=TriggeredConfig(threshold=0.05)),
    "sites, a round late": DPSGDConfig(topology=RingConfig(), group_size=2, delay=1, mixing_rate=0.7, merge=False),
}


@pytest.mark.parametrize("size", [6, pytest.param(4, marks=pytest.mark.slow)])
def test_sites(parity, size):
    parity(*(config.build for config in SITES.values()), sizes=(size,), tolerance=1e-6)


TELLING = (
    "quasi-global momentum",
    "gradient tracking",
    "matchings, three rounds late",
    "choco, int8",
    "push, now and then",
    "a2cid2",
)
"""Those that differ in what has to be saved."""
OTHERS = [pytest.param([name], id=name, marks=pytest.mark.slow) for name in STRATEGIES | SITES if name not in TELLING]
"""One in each case: the lanes of a strategy last as long as their process, and hundreds of them slow it down."""


@pytest.mark.parametrize("names", [pytest.param(TELLING, id="some"), *OTHERS])
def test_resuming_is_bitwise(workers, names):
    chosen = {name: (STRATEGIES | SITES)[name] for name in names}
    assert workers(4, not_resumed_alike, chosen, STEPS, (5, 6)) == [[]] * 4
