"""A run through a bucket says what it takes of it in a day, and ``auto`` spares it."""

import re
import subprocess
import sys

import pytest

from disttrain.elastic_runs.driver import bucket_bill
from disttrain.hub.protocol.clock import Clock
from disttrain.hub.store import joining
from tests.hub.store.memory import MemoryBucket, MemoryObjects
from tests.hub.store.servers import minio, use_keys
from tests.integrations.sites import Site, line as line

TOLD = re.compile(r"step (\d+): through the bucket, 2 sites make about ([\d,]+) requests and download ([\d.,]+) GB a day")
SCRIPT = """
import sys, torch, disttrain
run = disttrain.Run.from_config("run.yaml", join=sys.argv[1])
model, optimizer = run.prepare(torch.nn.Linear(64, 64))
while not run.should_stop:
    loss = model(torch.randn(8, 64)).square().mean()
    loss.backward()
    optimizer.step()
    optimizer.zero_grad()
    run.record(loss)
run.finish()
"""


@pytest.fixture
def bucket(line, monkeypatch):
    shared = MemoryObjects()
    monkeypatch.setattr(joining, "open_store", lambda _: MemoryBucket(shared))
    return line


class StepClock(Clock):
    """Goes on only by the time that the test's steps stand for."""

    now = 0.0

    def monotonic(self):
        return self.now


def figures(text):
    return [tuple(float(each.replace(",", "")) for each in found) for found in TOLD.findall(text)]


def test_the_day_is_told_after_the_first_whole_round_and_again_only_if_it_changes(bucket, caplog, monkeypatch):
    monkeypatch.setattr(bucket_bill, "LATER_SECONDS", 2.0)
    site = Site(bucket, "alone", "local_sgd", steps=52, period=4)
    clock = site.world.log.connection.clock = StepClock()

    def take_time(site):
        clock.now += 0.5 if site.step < 24 else 0.125

    assert site.train(take_time).error is None
    assert caplog.text.count("this run goes through a bucket") == 1
    (first_step, _, gigabytes), *later = figures(caplog.text)
    payload_bytes = 4 * sum(each.numel() for each in site.model.parameters())
    assert first_step == 9
    assert gigabytes == pytest.approx(2 * payload_bytes * 86_400 / 2 / 1e9, rel=0.05)
    assert all(step > 24 for step, _, _ in later)
    assert later[-1][2] > 2 * gigabytes


@pytest.mark.parametrize(("store", "period"), [("bucket", 32), ("line", 8)])
def test_auto_makes_longer_rounds_only_in_a_bucket_and_says_why(store, period, request, caplog):
    site = Site(request.getfixturevalue(store), "alone", "auto", steps=2000, link="1gbit", step_time="500ms")
    for _ in range(40):
        site.make_step()
    assert site.exchange.attached.strategy.period == period
    site.exchange.finish()
    assert ("because a bucket bills every exchange" in caplog.text) == (store == "bucket")
    assert len(figures(caplog.text)) == (store == "bucket")
    assert store == "bucket" or "bucket" not in " ".join(caplog.messages)


@pytest.mark.slow
def test_a_script_with_a_config_is_told_through_a_real_bucket(tmp_path, monkeypatch):
    use_keys(monkeypatch)
    (tmp_path / "run.yaml").write_text("{optimizer: {name: sgd}, strategy: {name: thin_link, period: 4}, training: {steps: 24}}")
    with minio(tmp_path / "minio") as address:
        command = [sys.executable, "-c", SCRIPT, joining.new_line(address).text()]
        ended = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=300)
    assert ended.returncode == 0, ended.stderr
    assert len(figures(ended.stdout)) == 1, ended.stdout
