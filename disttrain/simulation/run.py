"""``disttrain simulate``: a run of N workers in this process, recorded like any other run.

Config, data, order, initial parameters, strategy and optimizer are those of ``disttrain train``. So with the same number of
workers, the weights are bitwise identical to those of a run of processes whenever the gradients are bitwise identical.
"""

from functools import cached_property, partial
from itertools import count
from typing import Any

import torch
from torch import Tensor, nn

from disttrain.config import ConfigError, LoadedConfig, RunConfig
from disttrain.config.batches import batch_rules, expect_samples
from disttrain.core.consensus import consensus_distance
from disttrain.core.errors import UserError, users_mistakes
from disttrain.core.formatting import readable_bytes
from disttrain.core.tensors import to_device
from disttrain.driver.accounts import ddp_step_bytes
from disttrain.driver.balance.balancer import Balancer
from disttrain.driver.balance.settings import check_pace, given_pace
from disttrain.driver.divergence import MOST_NON_FINITE
from disttrain.driver.model_state.buffers import choice_of, finalize_buffers
from disttrain.optim import GroupRow, table
from disttrain.recording.run_folder import RunFolder, to_json
from disttrain.recording.shares import write_shares
from disttrain.simulation.engine import Engine
from disttrain.simulation.gradients import Method, WorkerGradients, stacked_batches
from disttrain.simulation.in_process import Diverged, InProcessRun, cpu_only, ignored_emulation
from disttrain.simulation.memory import MemoryForecast, activation_bytes, forecast
from disttrain.simulation.replicas import Replicas, measure, validate, validate_model
from disttrain.simulation.uneven import UnevenRows
from disttrain.strategies.roles import ForwardOnly
from disttrain.tasks.data import make_order
from disttrain.tasks.models.base import num_trainable
from disttrain.tasks.objectives.logits import units_in
from disttrain.worlds import StackedWorld
from disttrain.worlds.process.memory import available_bytes
from disttrain.worlds.process.shutdown import StopRequest
from disttrain.worlds.process.start import be_deterministic, num_gpus, start_cpu

FORECAST_SAMPLES = 8
"""Number of samples whose activations are measured, to be extrapolated to a batch."""


def check(loaded: LoadedConfig, workers: int, may_use_gpu: bool = True) -> None:
    """Raises a ConfigError if the simulation would ignore a setting, or the batch cannot be shared equally."""
    config = loaded.config
    config.check_world(workers)
    config.pinned().check_data()
    problems = []
    if config.training.resume == "auto" or config.training.stop_after is not None:
        problems.append("training: resume=auto and stop_after need checkpoints, and a simulation writes none: remove them")
    if may_use_gpu and config.launch.device == "cuda" and num_gpus():
        if config.launch.backend == "nccl":
            problems.append("launch.backend=nccl: a simulation sends nothing: remove it")
        problems += ignored_emulation(config.launch)
    else:
        problems += cpu_only(config.launch, "without a GPU, a simulation runs" if may_use_gpu else "--repeat runs")
    if config.training.precision == "fp16":
        problems.append("training.precision=fp16: simulated workers have no GradScaler: use bf16 or fp32")
    if config.checkpoint.best:
        problems.append("checkpoint.best: a simulation keeps only its last weights: set it to null")
    if config.training.own_data:
        problems.append("training.own_data: a simulation has one host's data: set it to false, and divide them by a partition")
    if config.training.sharding != "none":
        problems.append("training.sharding: a simulated worker is one row, which cannot be sharded: set it to none")
    if config.training.compile:
        problems.append("training.compile: a simulation computes all workers' gradients at once, uncompiled: set it to false")
    if getattr(config.optimizer, "sharding", None) is not None:
        problems.append(
            "optimizer.sharding: a simulation has one process, and no other worker to divide the matrices with: set it to null"
        )
    if getattr(config.strategy, "inner", "ddp") != "ddp":
        problems.append("strategy.inner: a simulation has one process, and nothing to shard: ddp computes the same")
    if problems:
        raise ConfigError(problems)


def _start_gpu(config: RunConfig) -> tuple[torch.device, RunConfig]:
    """Sets up the GPU as a worker would. Returns it, and the config with a precision for it that needs no GradScaler."""
    if config.training.deterministic:
        be_deterministic()
    torch.set_float32_matmul_precision("high")  # TF32
    device = torch.device("cuda", torch.cuda.current_device())
    precision = "bf16" if config.precision_on(device).name == "bf16" else "fp32"
    return device, config.model_copy(update={"training": config.training.model_copy(update={"precision": precision})})


class Simulation(InProcessRun):
    """A run of N workers as rows, with a config that passed :func:`check` and a folder that is already claimed.

    All rows are on the CPU, or with ``launch.device=cuda`` on one GPU.
    """

    mode = "simulated"
    validates_workers = True
    """Whether a validation also measures the workers' own models and their mean, which takes several times as long."""

    def __init__(
        self, loaded: LoadedConfig, workers: int, folder: RunFolder, stop_request: StopRequest, gradients: Method | None = None
    ) -> None:
        config = loaded.config
        start_cpu(config.launch.threads, local_world_size=1)
        if config.launch.device == "cuda":
            self.device, config = _start_gpu(config)
        training = config.training
        super().__init__(config, folder, stop_request, training.steps)
        self._world = StackedWorld(workers, config.launch.debug)
        self._autocast = partial(training.autocast, self.device.type)
        with users_mistakes():
            self._order = make_order(config.partition, self.corpus.train, workers, training.seed)
            module = self.build_model()
            expect_samples(module, training, workers)
            self._announce_setup(module)
            self.memory = self._forecast(module)
            self.display.say(f"memory    {self.memory}")
            self._replicas = Replicas(module, workers)
            self._strategy = config.build_strategy()
            self._engine = Engine(
                self._replicas,
                self._strategy,
                self._world,
                config.optimizer.build,
                config.lr_multiplier,
                training.clip_norm,
                training.seed,
            )
        self._balancer = self._balanced(module)
        self._uneven = UnevenRows(training, self._strategy, self._balancer, self._order, self.corpus, self.objective)
        self._is_ragged = self.corpus.train.is_ragged and gradients != "vmap"  # stacking would pad all rows to the longest
        self._gradients = WorkerGradients(self._replicas, self.objective, training.seed, self.memory.chunk, self._autocast)
        self.display.announce({"exchange": self._strategy.description, "gradients": self._choose_the_method(gradients)})
        if self._strategy.warning:
            self.display.say(f"warning: {self._strategy.warning}")
        self._losses, self._weights = torch.zeros(2, workers)  # sums since the last record

    # --- before training ---------------------------------------------------------------------------------------------

    def _choose_the_method(self, asked_for: Method | None) -> str:
        """Decides whether gradients are computed for one worker after another, and returns the line that says why."""
        table_of_work = self._balancer.table
        is_uneven = bool(table_of_work.shares or table_of_work.pace) or self._is_ragged
        if is_uneven and asked_for == "vmap":
            raise UserError("--gradients vmap needs batches of one size, and these workers' differ: leave it out")
        inputs, targets = self.microbatches(0)[0]
        reason = self._gradients.choose(inputs, targets, "loop" if is_uneven else asked_for)
        if is_uneven:
            reason = "the workers' batches differ"
        method = self._gradients.method
        how = "one worker after another" if method == "loop" else "several workers at once"
        return f"{method}, {how}: {reason}"

    def _balanced(self, module: nn.Module) -> Balancer:
        """Returns a balancer with the config's table of work. A simulation measures no speeds, so ``auto`` means equal."""
        balancer = Balancer(self._strategy, self._engine)
        pace = self.config.training.pace
        balancer.begin(pace, batch_rules(self.config, module, self._strategy))
        with users_mistakes("training."):
            check_pace(given_pace(pace), self._strategy)  # also for one worker
        balancer.divide_batches(fills_gaps=True)
        write_shares(self.folder, balancer.table.shares, balancer.table.pace)
        return balancer

    def _forecast(self, module: nn.Module) -> MemoryForecast:
        """Forecasts the run's memory before any of it is allocated; raises a UserError if the machine has too little.

        Activations are measured on a few samples, because the batch may be too large to load.
        """
        config = self.config
        training = config.training
        random_state = torch.get_rng_state()
        batch_size = training.batch_size // self._world.size // training.gradient_accumulation
        few = min(batch_size, FORECAST_SAMPLES, len(self.corpus.train))
        batch = to_device(self.device, self.corpus.train.batch(torch.arange(few)))
        measured = activation_bytes(module, self.objective, batch, self._autocast)
        own = round(batch_size / few * measured)
        memory = forecast(module, self._world.size, config.build_strategy, config.optimizer.build, own)
        torch.set_rng_state(random_state)
        if memory.total_bytes > (available := available_bytes(self.device)):
            have = f"this {'GPU' if self.device.type == 'cuda' else 'machine'} has {readable_bytes(available)} left"
            raise UserError(f"--workers {self._world.size} needs {memory}; {have}: use fewer workers")
        return memory

    def _announce_setup(self, module: nn.Module) -> None:
        config, say = self.config, self.display.say
        self.display.announce({
            "data": self.corpus.description,
            "model": f"{config.model.description}, {num_trainable(module):,} trainable parameters",
            **config.model.choices_made(module),
            "strategy": f"{config.strategy.name}, {self._world.size:,} simulated workers",
            "partition": self._order.report,
            "buffers": choice_of(config.strategy.buffers, module),
        })  # fmt: skip
        optimizer = config.optimizer.build(module)
        self.display.announce({"optimizer": getattr(optimizer, "description", "")})
        self.display.table(GroupRow._fields, table(optimizer))
        if config.checkpoint.every and "every" in config.checkpoint.model_fields_set:
            say("note: a simulation writes no checkpoints; checkpoint.every is for `disttrain train`")
        if config.recording.trace:
            say("note: a simulation has no timeline; recording.trace is for `disttrain train` and `disttrain emulate`")

    @property
    def module(self) -> nn.Module:
        """A module like each worker's."""
        return self._replicas.template

    # --- training ----------------------------------------------------------------------------------------------------

    @property
    def steps_made(self) -> int:
        return self._engine.steps

    def step(self) -> int:
        """Makes one step of all workers. Raises :class:`Diverged` if a worker's gradients stay non-finite."""
        self._engine.share_buffers()
        row = self._balancer.row
        with self._engine.trying():
            is_even = row.is_even and not row.skipping and not self._is_ragged
            losses, weights, tokens = self._even_losses() if is_even else self._uneven.compute(self._gradients)
        self._losses += losses
        self._weights += weights
        self._engine.step(self._replicas.g, row.skipping)
        self._balancer.prepare()
        stuck = self._engine.non_finite >= MOST_NON_FINITE
        if stuck.any():
            worker = int(stuck.nonzero()[0])
            since = f"for {MOST_NON_FINITE} steps, up to step {self.steps_made}"
            raise Diverged(f"diverged: worker {worker}'s gradients have not been finite {since}")
        return tokens

    def _even_losses(self) -> tuple[Tensor, Tensor, int]:
        """Returns the workers' weighted losses ``[N]``, their weights ``[N]``, and the step's tokens."""
        parts = self.microbatches(self.steps_made)
        slots = self._order.batch(self.steps_made, self.config.training.batch_size, self._world.ids)
        divisors, factors = self._uneven.divisors(slots, len(parts))
        # Worker 0's count stands for each worker's, as in a run of processes, which do not exchange theirs.
        tokens = self._world.size * sum(units_in(self.corpus.task, targets[0]) for _, targets in parts)
        if isinstance(self._strategy, ForwardOnly):
            return self._strategy.probe(lambda: self._gradients.losses(*parts[0], factors)).cpu(), factors, tokens
        losses = (self._gradients(*part, divisors[number], accumulate=number > 0) for number, part in enumerate(parts))
        return sum(losses, torch.zeros(())).cpu(), factors, tokens

    def microbatches(self, step: int) -> list[tuple[Tensor, Tensor]]:
        """Returns inputs and targets ``[N, b, ...]`` of each forward and backward pass of a step."""
        indices = self._order.batch(step, self.config.training.batch_size, self._world.ids)
        parts = indices.chunk(self.config.training.gradient_accumulation, dim=1)
        return [stacked_batches(self.corpus.train, part) for part in parts]

    # --- records and result ------------------------------------------------------------------------------------------

    def validate(self) -> dict[str, float]:
        exported = self._result if self.completed else self._strategy.evaluation()
        evaluate = partial(measure, self.config.training, self.corpus.validation, self.objective, device=self.device)
        if not self.validates_workers:
            return validate_model(self._replicas, exported, evaluate)
        record, losses = validate(self._replicas, exported, evaluate)
        line = {
            "step": self.steps_made,
            "training_losses": (self._losses / self._weights).tolist(),
            "validation_losses": losses,
        }
        with (self.folder.path / "workers.jsonl").open("a") as file:
            file.write(to_json(line) + "\n")
        return record

    def numbers(self, seconds_per_step: float) -> dict[str, Any]:
        optimizer, traffic = self._engine.optimizer, self._world.traffic
        trained = self._weights > 0
        losses = (self._losses / self._weights)[trained]
        weights = self._weights[trained]
        self._losses, self._weights = torch.zeros(2, self._world.size)
        if not len(losses):  # no worker has trained since the last record
            losses = torch.tensor([float("nan")])
            weights = torch.ones(1)
        return {
            "loss": float((losses * (weights / weights.mean())).mean()),
            "loss_min": float(losses.min()),
            "loss_max": float(losses.max()),
            "learning_rate": optimizer.instances[0].param_groups[0]["lr"],
            "worker_steps_per_second": self._world.size / seconds_per_step,
            "payload_bytes": traffic.payload_bytes,
            "wire_bytes": traffic.wire_bytes,
            "exposed_seconds": None,
            "optimizer_seconds": optimizer.seconds,
            "gradient_norm": float(self._engine.gradient_norms.mean()),
            "skipped_steps": self.steps_made - int(optimizer.updates.min()),
            "consensus_distance": consensus_distance(self._replicas.x),
        } | self._strategy.metrics

    @cached_property
    def _result(self) -> Tensor:
        """The exported parameters ``[1, d]``. Read it only at the end, because it may merge the workers."""
        return (self._strategy.finish() if self.completed else self._strategy.evaluation()).clone()

    def result(self) -> nn.Module:
        module = self._replicas.load(self._result)
        policy = self.config.strategy.buffers if self.completed else "local"
        first_passes = (self.microbatches(step)[0] for step in count())
        inputs = (of_all_workers[0].to(self.device) for of_all_workers, _ in first_passes)
        finalize_buffers(policy, module, self._replicas.buffers, self._world, inputs)
        return module

    def summary(self) -> dict[str, Any]:
        traffic, world = self._world.traffic, self._world
        return {
            "consensus_distance": self._recorder.last.get("consensus_distance"),
            "optimizer": type(self._engine.optimizer.instances[0]).__name__,
            "strategy": self.config.strategy.name,
            "workers": world.size,
            "gradients": self._gradients.method,
            "chunk": self.memory.chunk,
            "payload_bytes": traffic.payload_bytes,
            "wire_bytes": traffic.wire_bytes,
            "ddp_wire_bytes": self.steps_made * ddp_step_bytes(self._replicas.template, world.size),
            "forecast_memory_bytes": self.memory.total_bytes,
        } | self._balancer.summary_entries()
