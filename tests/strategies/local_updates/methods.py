"""Configs of all methods with local updates, plain and compressed."""

from disttrain.compression import EF21, QSGD, BlockTopK, Identity, Int8, LowBit, NoFeedback
from disttrain.strategies import (
    CO2Config,
    DiLoCoConfig,
    LocalSGDConfig,
    OverlapLocalSGDConfig,
    SlowMoConfig,
    StreamingDiLoCoConfig,
    ThinLinkConfig,
)

METHODS = {
    "local_sgd": LocalSGDConfig(period=4),
    "post-local": LocalSGDConfig(period=4, warmup_steps=7),
    "slowmo": SlowMoConfig(period=4),
    "diloco": DiLoCoConfig(period=4),
    "streaming": StreamingDiLoCoConfig(period=4, fragments=2, delay=3),
    "streaming, late": StreamingDiLoCoConfig(period=6, fragments=3, delay=1, mix=0.0, warmup_steps=2),
    "overlap_local_sgd": OverlapLocalSGDConfig(period=4),
    "co2": CO2Config(period=4),
    "thin_link, uncompressed": ThinLinkConfig(period=4, delay=2, compressor=Identity()),
    "co2, warmed up": CO2Config(period=3, outer_momentum=0.5, clip=1e-3, warmup_rounds=2, warmup_steps=3),
}
COMPRESSED = {
    "local_sgd, few entries": LocalSGDConfig(period=4, compressor=BlockTopK(ratio=0.1, block=64)),
    "co2, bytes": CO2Config(period=4, compressor=Int8()),
    "streaming, drawn nibbles": StreamingDiLoCoConfig(
        period=4, fragments=2, delay=2, compressor=QSGD(bits=4), feedback=NoFeedback()
    ),
    "thin_link, isotropic": ThinLinkConfig(period=4, compressor=LowBit(), isotropic=True, outer_lr=1.8, outer_momentum=0.5),
    "thin_link": ThinLinkConfig(period=4, delay=3),
    "thin_link, fragments": ThinLinkConfig(period=6, fragments=6, delay=2),
    "thin_link, a round late": ThinLinkConfig(period=3, delay=3),
    "overlap, estimates": OverlapLocalSGDConfig(period=3, compressor=Int8(), feedback=EF21(), reducer="two_phase"),
}


def stepping(config, outer):
    """The strategy with an outer step that its config does not allow."""
    strategy = config.build()
    strategy.outer = outer
    return strategy
