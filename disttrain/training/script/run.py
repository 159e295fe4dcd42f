"""``disttrain.Run``, the entry point for scripts: a run from a config, around the user's own loop."""

import atexit
import math
import os
import socket
import sys
import threading
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, nullcontext
from itertools import count
from pathlib import Path
from typing import Any, Self

import torch
from torch import Tensor, nn
from torch.optim import Optimizer
from torch.utils.data import DataLoader, IterableDataset

from disttrain.config import ConfigError, LoadedConfig, RunConfig, dump, load_config
from disttrain.config.batches import expect_samples
from disttrain.config.load import OWN_SECTIONS, SCRIPT_MARKER
from disttrain.config.precision import Precision
from disttrain.core.dtensors import class_name_of, is_sharded
from disttrain.core.errors import UserError, users_mistakes
from disttrain.core.log import logger
from disttrain.core.random import Stream, key
from disttrain.driver.balance.speeds import ONE_SIZE
from disttrain.driver.model_function import refuse_other_function, tokenizer_metadata
from disttrain.elastic_runs.worlds.elastic_world import ElasticWorld
from disttrain.elastic_runs.worlds.entering import end_earlier_entry
from disttrain.recording.commands import directory_override
from disttrain.recording.trackers import close_trackers_on_errors
from disttrain.training.builtin_loop.loop import strategy_lines
from disttrain.training.builtin_loop.validation import sum_over_sites
from disttrain.training.script.batches import ScriptBatches
from disttrain.training.script.iterable_data import EveryNth
from disttrain.training.script.sharded_batches import check_data, own_batches
from disttrain.training.worker.handshake import refuse_other_length
from disttrain.training.worker.own_data import count_by_samples
from disttrain.training.worker.resolving import settle_strategy
from disttrain.training.worker.session import Session
from disttrain.worlds.lane_rules import tensors_in
from disttrain.worlds.process import waiting
from disttrain.worlds.process.differences import refuse_differences
from disttrain.worlds.process.rank_info import SCRIPTS_FOLDER, RankInfo
from disttrain.worlds.process.shutdown import DONE, FAILED, STOPPED, StopRequest, leave, leave_on_errors, leave_world

OWN_SETTINGS = (
    "launch.emulated_step_time",
    "launch.emulated_sample_time",
    "training.compile",
    "training.epochs",
    "training.precision",
    "training.validate_every",
    "training.validation_batches",
)
"""A script decides these settings and ``OWN_SECTIONS`` itself, so its config must not set them."""


class Run(Session):
    """One worker's part in a run around the user's own module, data and loop. Create it by :meth:`from_config`.

    ::

        run = disttrain.Run.from_config("run.yaml", sys.argv[1:])
        model, optimizer = run.prepare(module)
        for batch in run.shard(dataset):
            loss = loss_function(model, batch)
            loss.backward()
            optimizer.step()
            optimizer.zero_grad()
            run.record(loss)
        run.finish()

    Every process runs this same script, and calls the methods from its loop's thread. `docs/own_loop.md`
    explains a full example.

    Attributes:
        rank: this worker's number.
        world_size: the number of workers.
        is_main: whether this process writes the results.
        device: the device of the model, to which the script must move its batches.
        config: the settings, as in ``run.config.training.steps``.
        directory: the run folder.
        should_stop: whether the last step is made.
    """

    _finished = False
    _caught_up = False
    _optimizer_origin: str | None = None
    _batches: ScriptBatches | None = None

    def __init__(self, config: RunConfig, info: RankInfo, stop_request: StopRequest) -> None:
        if config.is_sharded:  # a single worker's auto has no rounds
            super().__init__(config, info, stop_request, settle_strategy)
        else:
            super().__init__(config, info, stop_request)
        self.rank, self.world_size, self.is_main = self.world.rank, self.world.size, self.world.leads
        if config.shards_in_groups:  # a script counts each member of a group as a worker
            self.rank, self.world_size = info.rank, info.world_size
        self.directory = self.folder.path
        self.precision = Precision("fp32")  # whatever the GPU: the script decides on autocast

    @classmethod
    def from_config(
        cls, path: str | Path, overrides: Sequence[str] = (), join: str | None = None, site_name: str | None = None
    ) -> Self:
        """Reads a config, connects to the other workers, and opens the run folder.

        It also installs handlers for stop signals such as SIGTERM, and for uncaught errors.

        Args:
            path: the YAML file.
            overrides: settings that replace the file's, such as ``training.steps=100``.
            join: the join line of an elastic run. This process starts that run, or joins it if another site has started it.
            site_name: with ``join``, the name under which this site is known. Default: its folder and its host.
        """
        has_shards = False  # until the config is read, whose mistakes are reported too
        leave_on_errors(lambda: has_shards)
        close_trackers_on_errors()
        loaded = load_config(path, overrides, counts_epochs=False)
        has_shards = loaded.config.is_sharded
        if SCRIPTS_FOLDER in os.environ and loaded.config.run.directory is None:  # started by `disttrain train SCRIPT`
            loaded = load_config(path, [*overrides, directory_override(Path(os.environ[SCRIPTS_FOLDER]))], counts_epochs=False)
        if ignored := [(key, origin) for key in OWN_SECTIONS + OWN_SETTINGS if (origin := loaded.origin(key))]:
            why = "would be ignored by a script with its own loop: remove it"
            raise ConfigError(f"{origin}: {key}: {why}" for key, origin in ignored)
        stop_request = StopRequest().listen()
        if join is None and site_name is not None:
            raise UserError("site_name is for runs that sites join: remove it, or add join=LINE")
        info = RankInfo.from_environment() if join is None else _site(loaded.config, join, site_name)
        entered: list[Run] = []
        if join is not None and not loaded.config.is_sharded:
            end_earlier_entry(join, site_name, lambda: entered[0]._leave_for_reentry() if entered else None)
        run = cls(loaded.config, info, stop_request)
        entered.append(run)
        return run._from(loaded)

    def _from(self, loaded: LoadedConfig) -> Self:
        self._optimizer_origin = loaded.origin("optimizer")
        atexit.register(self._fail_without_finish)
        for notice in loaded.notices:
            self.display.say(f"note: {notice}")
        return self

    def _leave_for_reentry(self) -> None:
        """Leaves an elastic run because this process enters it again, as when a notebook's cell is run twice."""
        assert isinstance(self.world, ElasticWorld)
        self._finished = True
        self.world.leave()
        if hasattr(self, "attached"):
            self.attached.detach()

    @property
    def part(self) -> tuple[int, int]:
        """This process's index and the number of parts, such as ``(1, 3)``, for a script that divides one data set itself."""
        if self.config.shards_in_groups:
            return self.rank, self.world_size
        parts, shard_group = self.world.num_parts, self.world.shard_group
        return self.rank + parts * shard_group.rank, parts * shard_group.size  # so workers may have unlike numbers of processes

    def _fail_without_finish(self) -> None:
        """Runs at exit, and fails a script that has trained without calling :meth:`finish`, unless an error has ended it."""
        has_failed = hasattr(sys, "last_value")
        if self._finished or has_failed or not hasattr(self, "attached") or not self.step:
            return
        if self.is_main:
            reason = "the script ended without run.finish(): neither weights nor a summary were written; call it after the loop"
            logger.error(reason)
        leave(FAILED)

    def prepare(
        self,
        module: nn.Module,
        optimizer: Optimizer | None = None,
        scaler: torch.amp.GradScaler | None = None,
        tokenizer: Any = None,
    ) -> tuple[nn.Module, Optimizer]:
        """Attaches the config's strategy to a module and its optimizer. All workers must call it, once.

        Every worker starts from worker 0's weights or, with ``training.resume=auto``, from the newest complete checkpoint.

        Args:
            module: everything that is trained. It is moved to :attr:`device`.
            optimizer: the script's own optimizer. By default, the config's is built.
            scaler: the GradScaler that multiplies the loss, if any. A step whose gradients overflow counts as a step, too.
            tokenizer: a tokenizer of transformers, whose vocabulary and chat template are compared with the other workers'.

        Returns:
            The model to call, which may be torch's DDP around ``module``, and the optimizer.
        """
        if isinstance(optimizer, list | tuple):
            raise UserError("prepare() takes one optimizer, because checkpoints hold one: disttrain's Muon has an AdamW inside. "
                            "For several, use disttrain.attach(model, [first, second], ...)")  # fmt: skip
        if optimizer is not None and self._optimizer_origin:
            raise UserError(f"{self._optimizer_origin}: optimizer: prepare() was given one, and only one can be used")
        self._process.prepare_module(self.config, module, optimizer, scaler)
        if self.world.elastic or self.world.size > 1:
            refuse_other_function(self.world, tokenizer_metadata(tokenizer), "tokenizer")
        expect_samples(module, self.config.training, self.world.size)
        self.strategy.context.knows_the_loop = False
        prepared = super().prepare(module, optimizer, scaler)
        passes = self._summed_passes
        self.attached.passes, self.attached.completes = passes, passes == 1  # one pass needs no accumulate()
        self.attached.allow_uneven_ends(self._checkpoints.saving.due)
        self.display.announce(strategy_lines(self))
        if self.config.is_sharded and self.world.elastic:  # or sites with whole models would divide the batches
            self.attached.balancer.most = ONE_SIZE
        self.begin()
        self._describe_own(model=f"{class_name_of(module)}, {sum(p.numel() for p in module.parameters()):,} parameters")
        return prepared

    @property
    def _summed_passes(self) -> int:
        return self.config.training.gradient_accumulation

    def _describe_own(self, **own: str) -> None:
        """Describes the script's own model and data in ``config.yaml``, in place of the sections that it does not use."""
        self._results.own |= own
        if self._results.recorder is not None:
            names = "".join(f"{SCRIPT_MARKER} {part}: {name}\n" for part, name in self._results.own.items())
            self._results.recorder.write_settings(names + dump(self.config, exclude=OWN_SECTIONS))

    def record(self, loss: Tensor | float | None, tokens: int = 0, log: bool = False, **metrics: float) -> None:
        """Ends a step: logs, saves a checkpoint when due, and notices a stop request. Call it after each ``optimizer.step()``.

        The processes of a sharded worker each give their own loss and tokens.

        Args:
            loss: this worker's mean loss, or None if it has not trained. The logged loss is the workers' mean if they synchronise
                in every step, and otherwise worker 0's own.
            tokens: the tokens on which this worker has trained in this step. The logged count covers all workers.
            log: whether to log this step, whatever ``recording.log_every`` says. It must be the same on all workers.
            metrics: further numbers to log with the next logged step, such as ``validation_loss``.
        """
        loss, tokens = self._process.reduce_loss(loss, tokens)
        super().record(loss, tokens, log, **metrics)

    def mean(self, value: Tensor | float) -> float:
        """Returns the mean of a number over the workers. All must call it, and all get the same result.

        Args:
            value: this process's number, or a tensor with one element.
        """
        own = self.world.shard_group.sum(torch.tensor([[float(value)]], dtype=torch.float64, device="cpu")) / self.num_processes
        return float(self.world.mean(own))

    def validated(self, loss: Tensor | float, samples: int) -> float:
        """Prints every host's loss on its own held-out data, and returns the loss on the data of all. All workers must call it.

        The summary also has each host's last loss.

        Args:
            loss: this host's mean loss.
            samples: the number of held-out samples behind ``loss``, by which it is weighted.
        """
        row = torch.tensor([[float(loss) * samples, samples]], dtype=torch.float64, device="cpu")
        if self.config.shards_in_groups:  # a script counts each member as a worker, which may validate on a part of its own
            row = self.world.shard_group.sum(row)
            samples = int(row[0, 1])
            loss = float(row[0, 0]) / samples if samples else loss
        total, count = sum_over_sites(self, row, float(loss), samples).tolist()
        return total / count if count else math.nan

    def keep(self, **objects: Any) -> None:
        """Adds objects to checkpoints, as in ``run.keep(ema=ema, scheduler=scheduler)``. A resumed run restores them.

        Args:
            objects: objects with ``state_dict`` and ``load_state_dict``, by the names under which they are saved.
        """
        for name, each in objects.items() if self.config.is_sharded else ():
            if any(map(is_sharded, tensors_in(getattr(each, "state_dict", dict)()))):
                raise UserError(f"run.keep({name}=...): a checkpoint cannot hold its sharded tensors: save it yourself")
        self.kept.add(objects)

    def stop(self, reason: str = "run.stop() was called") -> None:
        """Ends the run early after the next logged step, and counts it as finished. One worker's call is enough.

        :meth:`shard` ends there on all workers, so the loop needs no ``break``.

        Args:
            reason: the text for ``ended_early`` in the summary, if this worker writes it.
        """
        self.stopping.request_finish(reason)

    @contextmanager
    def evaluating(self) -> Iterator[nn.Module]:
        """Returns a context that yields the module in evaluation mode, with the weights that all workers share.

        During training, these may be some steps old. Once the last step is recorded, they are those that :meth:`finish` saves.
        """
        if self.should_stop and self.completed and self.step == self.stopping.at:
            self._merge_once()
        with super().evaluating() as module:
            yield module

    def _merge_once(self) -> None:
        self._catch_up()
        super()._merge_once()

    def _merge_parameters(self) -> None:
        self.attached.merge()

    def _catch_up(self) -> None:
        """Takes part in the exchanges of workers that still train. Every worker does that once, at the end of its own loop."""
        if not self._caught_up:
            self._caught_up = True
            self._meet_the_other_shards()
            self.attached.catch_up(self._empty_step)

    def _meet_the_other_shards(self) -> None:
        """Waits for the processes with which this one shares a model. If they train on, FSDP hangs, and says nothing of why."""
        if self.world.shard_group.size == 1 or self.step >= self.stopping.at:
            return
        text = (
            f"a process has left its loop after {self.step} of {self.stopping.at} steps, and others that share its sharded model "
            "have not. FSDP needs them all in every step: give them equally many batches, or end by run.stop()"
        )
        reminder = threading.Timer(waiting.WARN_AFTER_SECONDS, logger.warning, [text])
        reminder.start()
        try:
            self.world.shard_group.any(False)
        finally:
            reminder.cancel()

    def _empty_step(self) -> None:
        """Makes and records a step without data, because workers that still train wait for this one."""
        if self._recorded != self.step:
            self.record(None)
        self.attached.optimizer.zero_grad()
        self.attached.completes = True
        self.skip_step()
        self.record(None)

    def merge_average(self, average: nn.Module) -> None:
        """Makes a copy of the model equal on all workers. All must call it in the same step.

        :meth:`finish` does that by itself for torch's ``AveragedModel``.

        Args:
            average: the copy, such as an exponential moving average of the weights.
        """
        self.attached.weights.merge_average(average)

    @contextmanager
    def accumulate(self) -> Iterator[bool]:
        """Returns a context for gradient accumulation, which yields whether this pass is the step's last.

        Put the loop's whole body inside: forward, backward, ``optimizer.step()``, and everything that belongs to a step.

        With ``training.gradient_accumulation: 4``, four passes make a step. In the first three, the block ends at
        ``optimizer.step()``: nothing after it is run. The step uses the mean of the gradients, so do not divide the loss. Code
        between backward and the step, such as ``clip_grad_norm_``, finds that mean in the last pass, and zeros in the others. If
        a pass runs out of memory, :meth:`shard` yields the step again in smaller batches.
        """
        attached, batches = self.attached, self._batches
        passes = attached.passes if batches is None else batches.passes
        is_last = attached.passes_made == passes - 1
        with nullcontext() if batches is None else batches.one_pass(is_last), attached.one_pass(passes):
            yield is_last

    def trains(self) -> bool:
        """Returns whether this worker trains in the next step. A slower one skips some, if ``training.pace`` allows it.

        It is for scripts with batches of their own. Put forward and backward under ``if run.trains():``, and leave
        ``optimizer.step()`` and :meth:`record` outside.
        """
        return self.attached.trains()

    def shard(self, data: Any, **loader_options: Any) -> Iterator[Any]:
        """Yields this worker's batches, up to the run's last step. A resumed run continues where it stopped.

        A step has ``training.batch_size`` samples of all workers, in ``training.gradient_accumulation`` batches on each.

        Args:
            data: a data set with a length, an iterable data set, or a ``DataLoader``. A data set with a length is shuffled, and
                the workers together see every sample once per epoch; a faster worker gets larger batches (``training.shares``).
                From an iterable one, each of n workers takes every n-th sample. The batches of a ``DataLoader`` are used as they
                are: it must divide the data itself, as a ``DistributedSampler`` does.
            loader_options: arguments for torch's ``DataLoader``, such as ``num_workers``.
        """
        training, stream = self.config.training, isinstance(data, IterableDataset) or not hasattr(data, "__len__")
        place = self.rank % self.world_size  # a newcomer takes an original worker's slot, in another order
        seed = training.seed + self.rank // self.world_size
        has_a_length = not stream and not isinstance(data, DataLoader)
        divides_passes = self.config.is_sharded and (has_a_length or not self.config.shards_in_groups)
        if divides_passes:
            check_data(self, data)
        self._compare_data(data, has_a_length)
        if not has_a_length:
            reason = "run.shard() cannot divide a stream or a DataLoader: give it a data set with a length"
            self.attached.balancer.refuse_given_shares(reason)
        if divides_passes:
            batches = own_batches(self, data, self.part[0], loader_options)
        elif isinstance(data, DataLoader):
            batches = self._repeated(data)
        elif stream:
            self.config.check_batch_size(self.world_size)  # in groups, so far only their number has had to divide it
            size = training.batch_size // self.world_size // training.gradient_accumulation
            own = EveryNth(data, place, self.world_size, size, seed)
            batches = self._repeated(DataLoader(own, size, drop_last=True, **loader_options))
        else:
            self._batches = ScriptBatches(self)
            batches = self._batches.of(data, loader_options)
        while self.step < self.stopping.at and (batch := next(batches, None)) is not None:
            yield batch

    def _compare_data(self, data: Any, has_a_length: bool) -> None:
        processes = self.attached.weights.inside  # those of a sharded worker
        if processes is not None and "data" not in self._results.own:
            length = {"the data": f"{len(data):,} samples" if has_a_length else "a stream or a DataLoader"}
            fix = "The processes of a sharded worker divide one data set: give run.shard() the same in all"
            refuse_differences(processes, "data of the processes", length, fix)
        if self.config.training.own_data:
            self._count_by_samples(data)
        elif "data" not in self._results.own and not self.world.elastic:
            refuse_other_length(self.world, len(data) if has_a_length else None)
        self._describe_own(data=type(getattr(data, "dataset", data)).__name__)

    def _count_by_samples(self, data: Any) -> None:
        samples = getattr(data, "dataset", data) if isinstance(data, DataLoader) else data
        if isinstance(samples, IterableDataset) or not hasattr(samples, "__len__"):
            raise UserError("training.own_data=true counts each host by its samples: give run.shard() data with a length")
        if "data" not in self._results.own:
            self.sharing_data = count_by_samples(self.attached, len(samples), f"{socket.gethostname()} {len(samples)}")

    def _repeated(self, loader: DataLoader[Any]) -> Iterator[Any]:
        """Yields a loader's batches, epoch after epoch. A resumed run reads and drops the batches that it has used already."""
        used, batches = self.step * self.config.training.gradient_accumulation, iter(())
        used = 0 if self.world.is_newcomer else used  # a newcomer has read nothing yet
        epochs = count()
        for number in count():
            with torch.random.fork_rng(devices=[]):  # order and augmentation are the same when they are read once more
                torch.manual_seed(key(self.config.training.seed, Stream.WORKER, number, self.rank))
                if (batch := next(batches, None)) is None:  # the next epoch
                    if hasattr(loader.sampler, "set_epoch"):
                        loader.sampler.set_epoch(number)
                    if isinstance(loader.dataset, EveryNth):
                        loader.dataset.epoch = next(epochs)
                    batches = iter(loader)
                    batch = next(batches, None)
            if batch is None:
                raise UserError(f"run.shard() found no whole batch in {self._results.own['data']}: lower training.batch_size")
            if number >= used:
                yield batch

    @property
    def exit_code(self) -> int:
        """The exit code for the script: 143 if the run was asked to stop before its last step, else 0."""
        return STOPPED if self.stopping.by_request and not self.completed else DONE

    def finish(self, batches: Iterator[Any] | None = None, **metrics: float) -> nn.Module:
        """Ends the run: merges the workers' models, and writes weights, metrics and summary. All workers must call it.

        Args:
            batches: training inputs, which only ``strategy.buffers=recalibrate`` needs.
            metrics: further numbers to log with the last step, such as ``validation_loss``.

        Returns:
            The module with the run's result, ready to save.
        """
        self._catch_up()
        if self.step < self.stopping.at:
            ended = f"the loop ended after {self.step} of {self.stopping.at} steps"
            self.display.say(f"warning: {ended}; if several batches make one step, set training.gradient_accumulation")
        self.merge(batches)
        self.close(**metrics)
        self._finished = True
        module = self._process.result(self.attached.module)
        leave_world()
        return module


def _site(config: RunConfig, line: str, name: str | None) -> RankInfo:
    """Returns the ``RankInfo`` of a script that joins an elastic run without a launcher of disttrain's."""
    own = RankInfo.from_environment()
    if own.world_size > 1 and not config.is_sharded:
        raise UserError("Run.from_config(join=...) is for one process on each site: for several GPUs, use attach(join=...), or "
                        "set training.sharding=fsdp")  # fmt: skip
    with users_mistakes("join=...: strategy: "):
        config.strategy.check_elastic()
    return RankInfo(meeting_point=line, site_name=name, site=own if config.is_sharded else None)
