"""For which share of a run's time do workers compute? The link is emulated, and compute is real.

    sudo .venv/bin/disttrain emulate simulations/benchmarks/utilisation.py --workers 2 --bandwidth 1mbit \\
        configs/quickstart.yaml strategy.name=auto strategy.link=1mbit [training.stop_after=100] [pinned]

A virtual core's speed can change by a third within seconds, so two runs cannot show a difference of 3 %. So compute and
the whole time are measured in the same run. Compute is the processor time of the slowest worker's training thread, less what the
strategy does there after each step. Waiting, the threads that compress and send, and the last exchanges all count as lost. What a
hook of DDP computes during backward does not. Compare the result with that of strategy.name=local, which needs no network.
Time in which the host of a virtual machine takes the cores away is left out. Linux must leave it out of the processor time, too
(CONFIG_PARAVIRT_TIME_ACCOUNTING). This method cannot see an exchange that slows down compute itself, through the cache or
through interrupts.

Each worker has a core of its own. Workers swap cores three times a second, which makes them equally fast. With `pinned` they do
not, and the result includes waiting for whichever core is slower at the moment.

Writes the times to utilisation.json in the run's folder, for `thin_links.py`.
"""

import json
import os
import statistics
import sys
import threading
import time
from contextlib import suppress
from dataclasses import asdict, dataclass
from pathlib import Path

import torch

from disttrain.config import load_config
from disttrain.tasks.data import make_order
from disttrain.training.builtin_loop.loop import steps
from disttrain.training.worker.resolving import settle_strategy
from disttrain.training.worker.session import Session
from disttrain.worlds.process.rank_info import RankInfo
from disttrain.worlds.process.shutdown import DONE, StopRequest, leave

WARM_UP_STEPS = 2
SWAP_SECONDS = 1 / 3
SETTINGS = ["launch.threads=1", "training.validate_every=0", "checkpoint.every=0"]


@dataclass(frozen=True)
class Times:
    """The seconds of a ``step``, of the ``compute`` in it, and of the exchanges after the last step."""

    compute: float
    step: float
    ending: float

    def utilisation(self, steps: float) -> float:
        """Returns the share of compute in the time of a run of that length."""
        return self.compute / (self.step + self.ending / steps)


def take_core(core: int) -> None:
    for thread in Path("/proc/self/task").iterdir():
        with suppress(ProcessLookupError):  # it has just ended
            os.sched_setaffinity(int(thread.name), {core})


def swap_cores(cores: list[int], rank: int) -> None:
    """Runs in a thread. All workers read the same clock, so they move together."""
    while True:
        time.sleep(-time.monotonic() % SWAP_SECONDS)
        take_core(cores[(rank + round(time.monotonic() / SWAP_SECONDS)) % len(cores)])


def stolen_seconds(cores: list[int]) -> float:
    """Returns how long the host of this virtual machine has taken a core away since boot: the mean over ``cores``."""
    rows = {name: ticks for name, *ticks in map(str.split, Path("/proc/stat").read_text().splitlines())}
    return statistics.mean(int(rows[f"cpu{core}"][7]) for core in cores) / os.sysconf("SC_CLK_TCK")


def measure(session: Session, cores: list[int]) -> Times:
    config, world, strategy = session.config, session.world, session.strategy
    corpus = config.data.build(config.training.seed)
    order = make_order(config.partition, corpus.train, world.size, config.training.seed)
    session.prepare(config.model.build(corpus.task))
    session.begin()
    # The last checkpoint would weigh more on short runs than on long ones.
    saving = session._checkpoints.saving
    saving.save = saving.wait_for_the_others = lambda step: None  # type: ignore[method-assign]
    training = steps(session, corpus, config.objective.begin(session.attached.module), order)
    for _ in range(WARM_UP_STEPS):
        next(training)
    after_step, in_strategy = strategy.after_step, list[float]()

    def timed_after_step() -> None:
        start = time.thread_time()
        after_step()
        in_strategy.append(time.thread_time() - start)

    def clock() -> float:
        return time.perf_counter() - stolen_seconds(cores)

    strategy.after_step = timed_after_step  # type: ignore[method-assign]
    world.mean(torch.ones(1, 1))  # all workers begin together
    start, processor = clock(), time.thread_time()
    number = len(list(training))
    own = [time.thread_time() - processor - sum(in_strategy), clock() - start]
    session.attached.overwrite_weights(strategy.finish)
    compute, trained, ended = world.gather(torch.tensor([[*own, clock() - start]]))[0].amax(0).tolist()
    return Times(compute / number, trained / number, ended - trained)


def main() -> None:
    info, (path, *settings) = RankInfo.from_environment(), sys.argv[1:]
    cores = sorted(os.sched_getaffinity(0))[: info.world_size]
    take_core(cores[info.rank])
    if "pinned" in settings:
        settings.remove("pinned")
    else:
        threading.Thread(target=swap_cores, args=(cores, info.rank), daemon=True).start()
    session = Session(load_config(path, [*settings, *SETTINGS]).config, info, StopRequest(), settle_strategy)
    times = measure(session, cores)
    if info.rank == 0:
        (session.folder.path / "utilisation.json").write_text(json.dumps(asdict(times)))
        print(f"utilisation {times.utilisation(session.config.training.steps):.3f}: {times}")
    leave(DONE)


if __name__ == "__main__":
    main()
