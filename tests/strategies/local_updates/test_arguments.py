"""What a method of local updates cannot do is refused, with the value and what is allowed."""

import re

import pytest

from disttrain.config import ConfigError, load_config
from disttrain.strategies import CO2Config, LocalSGDConfig, strategies
from disttrain.strategies.local_updates.engine import LocalUpdates, LocalUpdatesConfig
from disttrain.strategies.local_updates.outer_step import OuterStep

NAMES = ["local_sgd", "slowmo", "diloco", "streaming_diloco", "co2", "overlap_local_sgd", "thin_link"]


def mistakes(folder, *settings):
    """What loading a config with these settings of the strategy says, line by line."""
    file = folder / "run.yaml"
    file.write_text(
        "model: {name: plm, width: 16, layers: 1, heads: 1}\ndata: {name: python_source, sequence_length: 8}\n"
        "optimizer: {name: sgd, lr: 0.1}\ntraining: {steps: 500, batch_size: 4}\n"
    )
    with pytest.raises(ConfigError) as caught:
        load_config(file, [f"strategy.{each}" for each in settings])
    return str(caught.value)


@pytest.mark.parametrize("name", NAMES)
@pytest.mark.parametrize(
    ("setting", "message"),
    [
        ("period=0", "strategy.period: must be at least 1 (got 0)"),
        ("period=2.5", "strategy.period: must be a whole number (got 2.5)"),
        ("warmup_steps=-1", "strategy.warmup_steps: must be at least 0 (got -1)"),
        ("perid=4", 'strategy.perid: unknown key; did you mean "period"?'),
    ],
)
def test_a_setting_that_no_method_allows(tmp_path, name, setting, message):
    assert message in mistakes(tmp_path, f"name={name}", setting)


@pytest.mark.parametrize(
    ("settings", "message"),
    [
        (["name=co2", "penalty=gaps"], r"strategy\.penalty: .*gap.*none"),
        (
            ["name=co2", "group_size=1", "find_unused_parameters=true"],
            "find_unused_parameters=true is for gradients that DDP averages, .*warmup_steps",
        ),
        (
            ["name=co2", "period=10", "warmup_rounds=100"],
            "is all warm-up: strategy.warmup_rounds=100 of strategy.period=10 end at step",
        ),
        (["name=thin_link", "compressor={name: qsgd, bits: 2}"], r"feedback: .*QSGD is not: use feedback none, or another"),
        (
            ["name=thin_link", "period=4", "delay=13"],
            r"strategy: delay=13 must be at most period=4: one exchange is on its way at a time",
        ),
        (["name=thin_link", "compressor={name: low_bit, bits: 2}", "feedback.name=none"], "2-bit values .*: use 4 bits"),
        (["name=thin_link", "compressor={name: top_k, values: 2bit}", "feedback.name=none"], "2-bit values .*: use 4 bits"),
        (["name=co2", "clip=-1"], r"strategy\.clip: must be greater than 0.* \(got -1\)"),
        (["name=co2", "warmup_rounds=-1"], r"strategy\.warmup_rounds: must be at least 0 \(got -1\)"),
        (["name=co2", "outer_momentum=1"], r"strategy\.outer_momentum: must be less than 1 \(got 1\)"),
        (["name=co2", "outer_lr=0"], r"strategy\.outer_lr: must be greater than 0 \(got 0\)"),
        (["name=slowmo", "outer_momentum=-0.1"], r"strategy\.outer_momentum: must be at least 0 \(got -0\.1\)"),
        (["name=slowmo", "outer_momentum=1"], r"strategy\.outer_momentum: must be less than 1 \(got 1\)"),
        (["name=diloco", "outer_lr=-1"], r"strategy\.outer_lr: must be greater than 0 \(got -1\)"),
        (["name=overlap_local_sgd", "pull=0"], r"strategy\.pull: must be greater than 0 \(got 0\)"),
        (["name=overlap_local_sgd", "pull=1"], r"strategy\.pull: must be less than 1 \(got 1\)"),
        (["name=overlap_local_sgd", "outer_momentum=1"], r"strategy\.outer_momentum: must be less than 1 \(got 1\)"),
        (
            ["name=co2", "period=10", "warmup_rounds=50"],
            r"end at step 500; use fewer, or strategy\.name=slowmo, which always waits",
        ),
        (["name=streaming_diloco", "mix=1.5"], r"strategy\.mix: must be at most 1 \(got 1\.5\)"),
        (["name=streaming_diloco", "delay=-1"], r"strategy\.delay: must be at least 0 \(got -1\)"),
        (["name=streaming_diloco", "period=4", "delay=4"], r"strategy: delay=4 must be less than period=4; .*co2"),
        (["name=streaming_diloco", "fragments=0"], r"strategy\.fragments: must be at least 1 \(got 0\)"),
        (["name=streaming_diloco", "period=4", "fragments=5"], r"strategy: fragments=5 must be at most period=4"),
        (["name=local_sgd", "period=501"], r"steps=500 is less than a round: .*strategy\.period=501.*strategy\.name=local"),
        (["name=co2", "period=300", "warmup_steps=201"], r"steps=500 is less than a round.*after strategy\.warmup_steps=201"),
        (["name=co3"], r'unknown strategy "co3"; did you mean "co2"\?'),
    ],
)
def test_a_setting_out_of_bounds(tmp_path, settings, message):
    assert re.search(message, mistakes(tmp_path, *settings))


def test_a_round_that_just_fits_is_taken():
    LocalSGDConfig(period=300, warmup_steps=200).check_steps(500)
    with pytest.raises(ValueError, match="less than a round"):
        LocalSGDConfig(period=300, warmup_steps=201).check_steps(500)


@pytest.mark.parametrize("name", NAMES)
def test_every_method_builds_from_its_defaults(name):
    config = strategies[name]()
    assert isinstance(config, LocalUpdatesConfig)
    assert isinstance(config.build(), LocalUpdates)
    assert config.name == name


def test_a_config_reaches_the_strategy():
    built = CO2Config(period=7, outer_lr=0.8, outer_momentum=0.4, clip=0.3).build()
    assert (built.period, built.delay, built.outer) == (7, 7, OuterStep(0.8, 0.4, clip=0.3))
