"""Runs `disttrain compare` in the test's process, with a pool that needs no other."""

import json
from pathlib import Path
from typing import NamedTuple

import pytest

from disttrain.cli import main
from disttrain.cli.comparing import pools
from disttrain.worlds.process.ray_cluster import Cluster
from disttrain.worlds.process.shutdown import StopRequest

DIGITS = """
model: {name: mlp, hidden: [16]}
data: {name: digits}
objective: {name: classification}
optimizer: {name: sgd, lr: 0.2}
training: {steps: 24, batch_size: 16, validation_batches: 3}
launch: {threads: 1}
"""


class PoolInThisProcess(pools.Pool):
    """Runs one job whenever it is asked for a finished one, the newest first. ``ran`` lists them."""

    def __init__(self):
        self.machines, self.ran, self._waiting = Cluster("this machine", 2), [], []
        self.before_each = lambda job: None

    def start(self, job):
        self._waiting.append(job)

    def finished(self, timeout):
        self.before_each(job := self._waiting.pop())
        self.ran.append(job)
        return [(job, job.run())]

    def close(self):
        self._waiting.clear()


class Compared(NamedTuple):
    code: int
    output: str
    messages: str
    figures: dict

    @property
    def rows(self):
        return {row["name"]: row for row in self.figures["rows"]}


@pytest.fixture
def config(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("digits.yaml").write_text(DIGITS)
    return "digits.yaml"


@pytest.fixture
def pool(monkeypatch):
    pool = PoolInThisProcess()
    monkeypatch.setattr(pools, "LocalPool", lambda log, may_use_gpus: pool)
    return pool


@pytest.fixture
def compared(config, pool, capsys, monkeypatch):
    monkeypatch.setattr(StopRequest, "listen", lambda self: setattr(pool, "stop_request", self) or self)

    def compare(*arguments, config=config):
        capsys.readouterr()
        pool.ran.clear()
        with pytest.raises(SystemExit) as ended:
            main(["compare", str(config), *arguments])
        written = sorted(Path().glob("**/comparison.json"), key=lambda path: path.stat().st_mtime_ns)
        return Compared(ended.value.code, *capsys.readouterr(), json.loads(written[-1].read_text()) if written else {})

    return compare


def ended_with(*arguments):
    """Runs any other command in this process, and returns its exit code."""
    with pytest.raises(SystemExit) as ended:
        main(list(map(str, arguments)))
    return ended.value.code
