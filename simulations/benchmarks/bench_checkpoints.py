"""The part of training time that a checkpoint every 50 steps costs, and the memory that it needs; on one worker.

    python -m simulations.benchmarks.bench_checkpoints [--width 512] [--repeats 5]

Steps and checkpoints take turns in one process, and the medians of their processor times are compared, so that whatever else the
machine does matters little. The thread that completes a checkpoint is counted as if training stood still meanwhile. Linux only:
memory is read from /proc.
"""

import argparse
import statistics
import tempfile
import time
from collections.abc import Callable
from pathlib import Path

import torch

from disttrain.config import load_config
from disttrain.driver.attachment import attach
from disttrain.tasks.data.base import TokenTask
from disttrain.training.checkpoint.saving import Saving
from disttrain.training.checkpoint.state import TrainingState
from disttrain.training.checkpoint.stopping import Stopping
from disttrain.training.checkpoint.store import CheckpointStore
from disttrain.worlds import StackedWorld
from disttrain.worlds.process.shutdown import StopRequest
from simulations.shared.places import CONFIGS
from simulations.shared.resident_memory import CLEAR, resident

STEPS = 50


class Worker:
    """Trains a GPT with AdamW, and saves into ``folder``."""

    def __init__(self, folder: Path, width: int) -> None:
        settings = [f"model.width={width}", "model.layers=6", "model.heads=8"]
        config = load_config(CONFIGS / "adamw.yaml", settings).config
        self.module = config.model.build(TokenTask(vocabulary_size=256, sequence_length=128))
        attached = attach(self.module, config.build_strategy(), StackedWorld(1))
        self.optimizer = config.optimizer.build(self.module)
        attached.register_optimizer(self.optimizer)
        state, self.store = TrainingState(attached, 0), CheckpointStore(folder, 0, lambda: [0], "bench")
        stopping = Stopping(StopRequest(), folder / "stop", lockstep=True, planned_end=10**9)
        self.saving = Saving(self.store, stopping, STEPS, 60.0, lambda: state.capture({}, {}), print)

    def step(self) -> None:
        """Make a step with random text."""
        tokens = torch.randint(256, (1, 129))
        logits = self.module(tokens[:, :-1])
        torch.nn.functional.cross_entropy(logits.flatten(0, 1), tokens[:, 1:].flatten()).backward()
        self.optimizer.step()
        self.optimizer.zero_grad()
        self.saving.flush()


def processor_seconds(work: Callable[[], None]) -> float:
    """The processor time of all threads during ``work``."""
    start = time.process_time()
    work()
    return time.process_time() - start


def main() -> None:
    """Train, save, and print the figures."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--width", type=int, default=512)
    parser.add_argument("--repeats", type=int, default=5)
    options = parser.parse_args()
    torch.set_num_threads(1)  # idle threads of others would count
    steps, blocked, rest, memory = [], [], [], []
    with tempfile.TemporaryDirectory(dir=".") as folder:
        worker = Worker(Path(folder), options.width)
        worker.step()
        for number in range(options.repeats):
            steps += [processor_seconds(worker.step) for _ in range(2)]
            CLEAR.write_text("5")
            before = resident("VmHWM")
            blocked.append(processor_seconds(lambda number=number: worker.saving.save(number)))
            rest.append(processor_seconds(worker.saving.finish))
            memory.append(resident("VmHWM") - before)
        size = sum(path.stat().st_size for path in Path(folder).glob(f"step_*{number}/*"))
    step, first, last = map(statistics.median, (steps, blocked, rest))
    print(f"a step           {1000 * step:8.0f} ms")
    print(f"a checkpoint     {size / 1e6:8.0f} MB, {max(memory) / 1e6:.0f} MB of extra memory")
    print(f"training waits   {1000 * first:8.0f} ms, {100 * first / (STEPS * step):.1f} % of {STEPS} steps")
    print(f"the thread takes {1000 * last:8.0f} ms, {100 * last / (STEPS * step):.1f} %")


if __name__ == "__main__":
    main()
