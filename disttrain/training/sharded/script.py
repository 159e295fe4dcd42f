"""``Run`` in the processes of a sharded worker. The first one has the real run, and tells the others what each call comes to."""

from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager
from itertools import count
from pathlib import Path
from typing import Any

import torch
from torch import Tensor, nn
from torch.optim import Optimizer
from torch.utils.data import DataLoader, IterableDataset

from disttrain.data import EpochOrder
from disttrain.driver.sharded.building import shard
from disttrain.driver.sharded.model import start_from_one_model
from disttrain.errors import UserError, users_mistakes
from disttrain.parameters import is_sharded, sharded_parts
from disttrain.process.shutdown import leave_world
from disttrain.random import Stream, generator, seed_model
from disttrain.training.sharded.process import WorkerProcess
from disttrain.worlds.rules import tensors_in

SCHEDULED = ("lr", "betas", "momentum")


class ShardedRun:
    """Has the methods of ``Run``, which all processes must call alike. ``begin`` makes the first one's run.

    ``rank`` and ``world_size`` count workers. ``part`` and ``is_main`` tell this worker's processes apart.
    """

    should_stop: bool
    exit_code: int
    is_main: bool
    part: tuple[int, int]

    def __init__(self, process: WorkerProcess, begin: Callable[[], Any]) -> None:
        self._process, self._crew = process, process.crew
        self.config, self.device = process.config, process.device
        self._run = run = self._crew.lead(begin)
        self.rank, self.world_size, directory = self._crew.agreed(run and (run.rank, run.world_size, str(run.directory)))
        self.directory = Path(directory)
        self._kept: dict[str, Any] = {}
        self._last_step, self._wish = 0, ""
        self._on_the_first(lambda run: None)
        seed_model(self.config.training.seed)

    def _on_the_first(self, act: Callable[[Any], Any]) -> Any:
        """Returns the result of ``act`` in all processes, which also learn where the run stands."""
        result, crew, run = self._crew.lead(lambda: act(self._run)), self._crew, self._run
        is_prepared = hasattr(self._process, "attached")
        place = run and (run.stopping.at, run.should_stop, run.is_main, run.part)
        state = (self._process.progress(), run.exit_code) if run and is_prepared else (None, 0)
        result, place, (progress, self.exit_code) = crew.agreed((result, place, state))
        self._last_step, self.should_stop, leads, (part, parts) = place
        self.is_main = leads and crew.is_first
        self.part = part + parts * crew.rank, parts * crew.size  # so workers may have unlike numbers of processes
        if progress:
            self._process.take_progress(progress)
        return result

    @property
    def step(self) -> int:
        if not hasattr(self._process, "attached"):
            raise UserError("call prepare() first: it makes the optimizer whose steps are counted")
        return self._process.attached.counts.steps

    def prepare(
        self,
        module: nn.Module,
        optimizer: Optimizer | None = None,
        scaler: torch.amp.GradScaler | None = None,
        tokenizer: Any = None,
    ) -> tuple[nn.Module, Optimizer]:
        """Shards the module block by block, unless the script has called ``fully_shard`` itself."""
        process = self._process
        if scaler is not None and scaler.is_enabled():
            raise UserError("training.sharding=fsdp takes no GradScaler: compute in bfloat16 or float32")
        if optimizer is not None and not all(is_sharded(p) for group in optimizer.param_groups for p in group["params"]):
            raise UserError("training.sharding=fsdp replaces the module's parameters, and the optimizer holds the old ones: "
                            "choose one by optimizer.name, or call fully_shard before you build it")  # fmt: skip
        self.config.freeze(module)
        start_from_one_model(module, self._crew)
        if not sharded_parts(module):
            with users_mistakes():
                shard(module, process.mesh)
        process.module, process.optimizer = module, optimizer
        self._on_the_first(lambda run: run.prepare(module, optimizer, None, tokenizer) and None)
        attached, passes = process.attached, self.config.training.gradient_accumulation
        attached.passes, attached.completes = passes, passes == 1
        self._hand_on_what_is_kept()
        return module, attached.optimizer

    def shard(self, data: Any, **loader_options: Any) -> Iterator[Any]:
        """Yields this process's part of the batches that its worker would have with a whole model."""
        if isinstance(data, IterableDataset | DataLoader) or not hasattr(data, "__len__"):
            raise UserError("under training.sharding=fsdp, run.shard() needs a data set with a length: divide others by run.part")
        training, size = self.config.training, self._crew.size
        if (samples := training.batch_size // self.world_size // training.gradient_accumulation) % size:
            raise UserError(
                f"a pass has {samples} samples, which {size} processes cannot share equally: change training.batch_size"
            )
        self._on_the_first(lambda run: run.meet_data(data))
        own = generator(training.seed, Stream.WORKER, self.step, self.part[0])
        batches = iter(DataLoader(data, batch_sampler=self._indices(len(data), self.step), generator=own, **loader_options))
        while self.step < self._last_step:
            yield next(batches)

    def _indices(self, length: int, first_step: int) -> Iterator[list[int]]:
        training, crew = self.config.training, self._crew
        slot = training.batch_size // self.world_size
        later, place = (self.rank, 0) if training.own_data else divmod(self.rank, self.world_size)
        order = EpochOrder(length, training.seed + later)
        for step in count(first_step):
            start = step * (slot if training.own_data else training.batch_size) + place * slot
            for samples in order.line(start, start + slot).chunk(training.gradient_accumulation):
                yield samples.chunk(crew.size)[crew.rank].tolist()

    def accumulate(self) -> AbstractContextManager[bool]:
        return self._process.attached.one_pass(self._process.attached.passes)

    def trains(self) -> bool:
        return bool(self._on_the_first(lambda run: run.trains()))

    def record(self, loss: Tensor | float | None, tokens: int = 0, log: bool = False, **metrics: float) -> None:
        """Takes the mean of the processes' losses, and the sum of their tokens. Other metrics are the first one's."""
        own = 0.0 if loss is None else loss, loss is not None, tokens, bool(self._wish)
        total, num_losses, all_tokens, wishes = self._sums(*own)
        if wishes and self._crew.is_first:
            self._run.stop(self._wish or "another process called run.stop()")
        self._process.pass_on_a_stop_request()
        expected = self.step
        self._on_the_first(lambda run: run.record(total / num_losses if num_losses else None, int(all_tokens), log, **metrics))
        if self.step != expected:  # the first process has moved its schedulers over the steps that it has missed
            self._hand_on_what_is_kept()

    def _sums(self, *values: Tensor | float) -> list[float]:
        numbers = [each.item() if isinstance(each, Tensor) else float(each) for each in values]
        return self._crew.sum(torch.tensor(numbers, dtype=torch.float64, device="cpu")).tolist()

    def mean(self, value: Tensor | float) -> float:
        [total] = self._sums(value)
        return float(self._on_the_first(lambda run: run.mean(total / self._crew.size)))

    def validated(self, loss: Tensor | float, samples: int) -> float:
        """Takes the loss on the worker's held-out samples, which each process has evaluated."""
        return float(self._on_the_first(lambda run: run.validated(loss, samples)))

    def keep(self, **objects: Any) -> None:
        """Keeps objects that are equal in all processes."""
        for name, each in objects.items():
            if any(map(is_sharded, tensors_in(getattr(each, "state_dict", dict)()))):
                raise UserError(f"run.keep({name}=...): a checkpoint cannot hold its sharded tensors: save it yourself")
        self._kept |= objects
        self._on_the_first(lambda run: run.keep(**objects))
        self._hand_on_what_is_kept()

    def _hand_on_what_is_kept(self) -> None:
        """Also hands on the optimizer's settings that a scheduler has set."""
        optimizer, run = self._process.optimizer, self._run
        groups = [] if optimizer is None else optimizer.param_groups
        own = [{key: group[key] for key in SCHEDULED if key in group} for group in groups]
        states, settings = self._crew.agreed(run and (run.kept.capture(), own))
        if not self._crew.is_first:
            for name, each in self._kept.items():
                each.load_state_dict(states[name])
            for group, firsts in zip(groups, settings, strict=True):
                group.update(firsts)

    def stop(self, reason: str = "run.stop() was called") -> None:
        self._wish = reason

    def merge_average(self, average: nn.Module) -> None:
        raise UserError("merge_average() needs a whole copy of the model, and training.sharding=fsdp has none: leave it out")

    @contextmanager
    def evaluating(self) -> Iterator[nn.Module]:
        with ExitStack() as on_the_first, torch.no_grad():
            self._on_the_first(lambda run: on_the_first.enter_context(run.evaluating()).training)
            yield self._process.module
            self._on_the_first(lambda run: on_the_first.close())

    def finish(self, batches: Iterator[Any] | None = None, **metrics: float) -> nn.Module:
        """Returns the sharded module. The run's folder has its whole weights."""
        self._on_the_first(lambda run: run.end(batches, **metrics))
        self._process.attached.detach()
        leave_world()
        return self._process.module
