"""Workers that name this under ``imports`` stretch their steps to ``STEP_SECONDS``, and write down what they did.

They write into the folder that ``DISTTRAIN_DIARIES`` names. Once that holds a file ``enough``, they finish the run.
"""

import json
import os
import time
from collections import defaultdict
from pathlib import Path
from typing import Any

from disttrain.core.hashes import sha256_of
from disttrain.elastic_runs.driver.status import PiggybackedStatus
from disttrain.strategies.local_updates.engine import LocalUpdates

VARIABLE = "DISTTRAIN_DIARIES"
STEP_SECONDS = 0.25
CONFIG = f"""
imports: [{__name__}]
model: {{name: mlp, hidden: [512]}}
data: {{name: digits}}
objective: {{name: classification}}
optimizer: {{name: adamw, lr: 1e-3}}
schedule: {{name: constant, warmup_ratio: 0}}
strategy: {{name: thin_link}}
training: {{steps: 1000000, batch_size: 16, validate_every: 0}}
recording: {{log_every: 50, report: false}}
launch: {{threads: 1}}
"""
"""A run that needs almost no processor, and goes on until it is enough."""

count, after_step = PiggybackedStatus.count, LocalUpdates.after_step
_computed_seconds: float | None = None


def read_diaries(folder: Path) -> dict[int, list[dict[str, Any]]]:
    """Returns each worker's entries. Each has a ``step``, and the time when it was ``trained`` or the ``anchor``'s hash."""
    texts = {int(path.stem): path.read_text() for path in folder.glob("*.diary")}
    return {worker: [json.loads(line) for line in text.split("\n")[:-1]] for worker, text in texts.items()}


def anchors_by_step(folder: Path) -> dict[int, set[str]]:
    anchors = defaultdict(set)
    for diary in read_diaries(folder).values():
        for entry in diary:
            if "anchor" in entry:
                anchors[entry["step"]].add(entry["anchor"])
    return anchors


def note(worker: int, **entry: Any) -> None:
    with Path(os.environ[VARIABLE], f"{worker}.diary").open("a") as file:
        file.write(json.dumps(entry) + "\n")


def stretch_step() -> float:
    """Sleeps for ``STEP_SECONDS``, less what this thread has computed since the last step. Returns the time.

    So no step is shorter than that, and every wait comes on top of it.
    """
    global _computed_seconds
    computed = 0.0 if _computed_seconds is None else time.thread_time() - _computed_seconds
    time.sleep(max(0.0, STEP_SECONDS - computed))
    ended_at = time.time()
    _computed_seconds = time.thread_time()
    return ended_at


def _count_slowly(status: PiggybackedStatus, *arguments: Any, **named: Any) -> None:
    ended_at = stretch_step()
    count(status, *arguments, **named)
    note(status._log.worker, trained=ended_at, step=status._balancer.step)
    if Path(os.environ[VARIABLE], "enough").exists():
        status.wish = "finish"


def _after_step_with_diary(strategy: LocalUpdates) -> None:
    after_step(strategy)
    if not strategy.world.log.is_cut_off:
        note(strategy.world.rank, step=int(strategy.steps), anchor=sha256_of({"anchor": strategy.anchor}))


if VARIABLE in os.environ:
    PiggybackedStatus.count = _count_slowly
    LocalUpdates.after_step = _after_step_with_diary
