"""A setting that changes other settings says so, wherever it is given. A bare name stands for its component."""

import pytest

from disttrain.compression import ScaledSign
from disttrain.config import ConfigError, dump, load_config
from disttrain.core.errors import UserError
from disttrain.integrations.choice import chosen
from disttrain.launch import worker
from disttrain.programs.attaching.layers import layers_of
from disttrain.strategies import CO2Config, EControlConfig
from disttrain.worlds.process.rank_info import RankInfo
from disttrain.worlds.process.shutdown import StopRequest
from tests.driver.loops import logged

PAPER = (
    "strategy.period=8 also sets keeps_progress=false fits_link=false long_rounds=whole compressor.name=identity "
    "outer_momentum=0.2 penalty=gap group_size=1. That is the paper's algorithm"
)


@pytest.fixture
def load(tmp_path):
    def load_text(text, *overrides):
        (tmp_path / "run.yaml").write_text(text)
        return load_config(tmp_path / "run.yaml", overrides)

    return load_text


@pytest.mark.parametrize(
    ("strategy", "said"),
    [
        ("name: co2, period: 8", PAPER),
        ("name: co2, outer_lr: 1.0", "strategy.outer_lr=1.0 also sets keeps_progress=false fits_link=false long_rounds=whole"),
        ("name: co2, reducer: all_reduce", "strategy.reducer=all_reduce also sets compressor.name=identity long_rounds=whole"),
        ("name: thin_link, period: 32, fragments: 8", "strategy.fragments=8 also sets delay=4 feedback.decay=0.5"),
        ("name: quantized, bits: 2", "strategy.bits=2 also sets compressor.bits=2 feedback.name=ef14_compact"),
        ("name: compressed, compressor: row_column", "strategy.compressor.name=row_column also sets feedback.decay=0.9"),
    ],
)
def test_a_strategy_names_the_defaults_that_a_setting_has_changed(load, strategy, said):
    loaded = load(f"strategy: {{{strategy}}}")
    (notice,) = loaded.notices
    assert notice.startswith(said)
    stored = load(dump(loaded.config))
    assert (stored.config, stored.notices) == (loaded.config, ()), "a stored config names every setting"


@pytest.mark.parametrize("strategy", ["co2", "quantized", "thin_link", "{name: co2, period: 8, keeps_progress: true}"])
def test_nothing_is_said_if_no_default_changes(load, strategy):
    assert load(f"strategy: {strategy}").notices == ()


def before_a_command():
    return layers_of(["strategy=co2", "strategy.period=8"]).strategy, {}


@pytest.mark.parametrize("arguments", [lambda: ("co2", {"period": 8}), lambda: (CO2Config(period=8), {}), before_a_command])
def test_attach_says_so_too(arguments):
    with logged() as said:
        assert not chosen(*arguments()).keeps_progress
    (note,) = said
    assert note.startswith(f"note: {PAPER}")


@pytest.mark.parametrize(("rank", "local_rank", "is_told"), [(0, 0, True), (1, 1, False), (2, 0, True), (3, 1, False)])
def test_a_worker_logs_notices_only_when_its_messages_reach_the_screen(tmp_path, monkeypatch, rank, local_rank, is_told):
    """The launchers of train, emulate and Ray write a worker's stderr into a file. Ranks from 2 on have joined the run."""

    def end_here(*_):
        raise UserError("enough")

    config = tmp_path / "run.yaml"
    config.write_text("model: {name: mlp}\ndata: {name: digits}\noptimizer: {name: muon, momentum: 0.8}")
    monkeypatch.setattr("disttrain.training.worker.session.Session", end_here)
    monkeypatch.setattr(worker, "report_failure", lambda *_, **__: None)
    monkeypatch.setattr(worker, "preload", lambda *_: None)
    with logged() as said:
        monkeypatch.setattr(worker, "_show_messages", lambda folder: said.clear())
        worker.work([str(config), "optimizer.name=adamw"], StopRequest(), RankInfo(rank, 2, local_rank))
    assert any("no longer apply: momentum" in each for each in said) == is_told


def test_a_bare_name_is_the_components_name(load):
    loaded = load("strategy: {name: co2, period: 3}", "strategy=econtrol", "strategy.compressor=sign")
    assert loaded.config.strategy == EControlConfig(compressor=ScaledSign()) == chosen("econtrol", {"compressor": "sign"})
    assert "no longer apply: period" in loaded.notices[0]
    assert load("strategy: econtrol").origins["strategy.name"] == "run.yaml:1"
    with pytest.raises(ConfigError, match='did you mean "econtrol"'):
        load("{}", "strategy=econtrl")
