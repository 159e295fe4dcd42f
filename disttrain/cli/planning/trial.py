"""Measures how long a worker's step takes, for ``disttrain plan``."""

import statistics
import time
from collections.abc import Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path

import torch

from disttrain.config import RunConfig
from disttrain.core.errors import users_mistakes
from disttrain.core.frozen_base import leave_out_frozen
from disttrain.core.log import logger
from disttrain.driver.attachment import attach
from disttrain.strategies import LocalConfig
from disttrain.training.builtin_loop.emulated_compute import EmulatedObjective, emulate_compute
from disttrain.worlds import StackedWorld

WARM_UP_STEPS, SECONDS = 2, 1.0
MAX_CPU_WAIT_RATIO = 0.2
"""The share of the measured time that threads may wait for a core, before a warning. Torch's threads wait for each other, so one
busy core can make a step twenty times as long.
"""


class Trial:
    """A single worker that trains on the first samples of the data, without communication, so that its steps can be timed."""

    def __init__(self, config: RunConfig, num_workers: int, device: torch.device) -> None:
        self.config = config
        training, emulated = config.training, config.launch.emulated_step_time
        if device.type == "cuda":
            torch.set_float32_matmul_precision("high")  # as in the run
        with users_mistakes():
            corpus, self.objective = config.build_corpus(), config.objective
            self.objective.check(corpus.task)
            module = config.model.build_for(corpus.task, device).to(device)
            config.initialise(module)
            leave_out_frozen(module)
            self.corpus, self.task = corpus, corpus.task
            self.rows = training.batch_size // num_workers // training.gradient_accumulation
            inputs, targets = corpus.train.batch(torch.arange(self.rows) % len(corpus.train))
            self.batch = inputs.to(device), targets.to(device)
            if emulated is not None:
                emulate_compute(module, emulated / training.gradient_accumulation)
                self.objective = EmulatedObjective()
            self.objective = self.objective.begin(module)
            optimizer = config.optimizer.build(module)
            config.optimizer.share(optimizer, StackedWorld(1), replicated=True)
            self.attached = attach(module, LocalConfig().build(), StackedWorld(1))
            self.attached.register_optimizer(optimizer, config.lr_multiplier, training.clip_norm)
        self._passes, self.autocast = training.gradient_accumulation, partial(training.autocast, device.type)

    def step(self) -> None:
        """Makes a step. On a GPU, computing the gradients' norm synchronizes with the device."""
        for _ in range(self._passes):
            with self.autocast():
                loss = self.objective(self.attached.module, *self.batch)
            loss.backward()  # type: ignore[no-untyped-call]
        self.attached.optimizer.step()
        self.attached.module.zero_grad()  # optimizer.zero_grad() would import torch's compiler

    def median_seconds(self) -> float:
        """Returns the median time of a step, after warm-up. Measures for a second, or half a second if the times are stable."""
        seconds, waited_before = list[float](), cpu_wait_seconds()
        while len(seconds) < 2 or sum(seconds) < (SECONDS / 2 if agree(seconds) else SECONDS):
            start = time.perf_counter()
            self.step()
            seconds.append(time.perf_counter() - start)
        if cpu_wait_seconds() - waited_before > MAX_CPU_WAIT_RATIO * sum(seconds) and self.batch[0].is_cpu:
            advice = "stop other programs" + ", or lower launch.threads" * (torch.get_num_threads() > 1)
            logger.warning(f"the measured step had to wait for a core, so the choice of a strategy may be wrong: {advice}")
        return statistics.median(seconds[WARM_UP_STEPS:] or seconds[1:])


def agree(seconds: Sequence[float]) -> bool:
    """Whether the last three steps after the first one are within a tenth of each other."""
    return len(seconds) > 3 and max(seconds[-3:]) < 1.1 * min(seconds[-3:])


def cpu_wait_seconds() -> float:
    """Returns how long this process's threads have waited for a core. Only Linux reports it; elsewhere it is 0."""
    nanoseconds = 0
    for path in Path("/proc/self/task").glob("*/schedstat"):
        with suppress(OSError):  # the thread has ended
            nanoseconds += int(path.read_text().split()[1])
    return nanoseconds / 1e9
