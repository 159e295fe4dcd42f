"""Settings are read as people type them, and a spelling with two meanings is refused with both."""

import pytest

from disttrain.cli.emulation.network import ShapedLink, parse_link
from disttrain.config import ConfigError, load_config


@pytest.fixture
def load(tmp_path):
    def load(text, *overrides, encoding="utf-8"):
        (tmp_path / "run.yaml").write_bytes(text.encode(encoding))
        return load_config(tmp_path / "run.yaml", overrides).config

    return load


@pytest.mark.parametrize(("typed", "steps"), [("1_000", 1000), ('"2000"', 2000), ("1e3", 1000)])
def test_steps(load, typed, steps):
    assert load(f"training:\n  steps: {typed}\n  seed: 3\n").training.steps == steps


@pytest.mark.parametrize("typed", ["20\t# short", "\t20", "20\t", "20\n\t"])
def test_a_tab_is_refused_with_its_cure(load, typed):
    with pytest.raises(ConfigError, match=r"run.yaml:[23]: .* use spaces, not tabs: `expand FILE`"):
        load(f"training:\n  steps: {typed}\n  seed: 3\n")


def test_a_value_is_read_by_what_its_setting_wants(load):
    config = load("run: {name: 1_000}\ntraining: {clip_norm: None, deterministic: yes, trainable: no}", "checkpoint.every=1_000")
    training = config.training
    assert (config.run.name, config.checkpoint.every) == ("1_000", 1000)
    assert (training.clip_norm, training.deterministic, training.trainable) == (None, True, ("no",))


def test_a_tab_inside_quotes_stays(load):
    assert load('checkpoint: {best: "a\t# b"}').checkpoint.best == "a\t# b"


def test_the_home_folder(load, monkeypatch):
    monkeypatch.setenv("HOME", "/home/me")
    config = load("run: {directory: ~/runs/a}", "training.initial_weights=~/first")
    assert (config.run.directory, config.training.initial_weights) == ("/home/me/runs/a", "/home/me/first")


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16", "utf-32"])
def test_encodings_of_windows(load, encoding):
    assert load("# für\r\ntraining:\r\n  steps: 20\r\n", encoding=encoding).training.steps == 20


@pytest.mark.parametrize("typed", ["10 Mbit/s", "10Mbps", "10Mbit", "10 Mb/s", "1.25 MB/s", "10_000 kbit/s"])
def test_links(load, typed):
    assert load(f"strategy:\n  name: auto\n  link: {typed}").strategy.link == 10**7
    assert parse_link(typed) == ShapedLink(10**7, 10**7)
    assert parse_link(f"100 Mbit/s/{typed}") == ShapedLink(down=10**8, up=10**7)


@pytest.mark.parametrize("typed", ["5m", "5 minutes", "300 sec"])
def test_timeouts(load, typed):
    assert load("{}", f"launch.timeout={typed}").launch.timeout == 300


@pytest.mark.parametrize(
    ("setting", "meanings"),
    [
        ("training.steps=1,000", "may mean 1000 or 1.000"),
        ("training.steps=1.000", "may mean 1 or 1000"),
        ("training.steps='1.000'", "may mean 1 or 1000"),
        ("training.steps=2 000", "without spaces or commas"),
        ("training.steps=1,000,000", "without spaces or commas"),
        ("optimizer.lr=nan", "must be a number"),
        ("training.steps=10k", "may mean 10000 or 10240"),
        ("optimizer.lr=0,001", "write 0.001"),
        ("strategy.link=10mbps", "write 10mbit for bits, or 80mbit for bytes"),
        ("strategy.link=10M", "write 10mbit for bits, or 80mbit for bytes"),
        ("data.max_bytes=2mb", "may mean bytes or bits"),
        ("run.directory=None", "written null, or a folder of that name"),
    ],
)
def test_two_meanings_are_both_named(load, setting, meanings):
    with pytest.raises(ConfigError, match=meanings):
        load("strategy: {name: auto}", setting)
