"""The schema of a run's config, as pydantic models, with the checks that span several sections.

The choices for ``optimizer`` and the other components are not fixed here. They are whatever has been registered when the file is
loaded, which includes the modules that the file names under ``imports``.

A new key may also belong in one of these lists:

- ``OWN_SETTINGS`` in `training/script/run.py`: settings that a script with its own loop decides itself.
- ``ESSENTIAL`` in `training/checkpoint/resume.py`: settings that a resumed run must keep.
- ``OF_THE_HOST`` in `training/worker/handshake.py`: settings in which hosts may differ.
- ``UNUSED`` in `training/federated/simulated/run.py`: settings that federated runs ignore.
"""

import re
from collections.abc import Callable, Mapping
from functools import partial
from pathlib import Path
from typing import Annotated, Any, Literal

import torch
from pydantic import Field, ValidationInfo, field_validator
from torch import nn

from disttrain.config.directions import known_direction
from disttrain.config.precision import Precision, fastest_on
from disttrain.config.usual_names import our_setting
from disttrain.core.component import Config, PathText
from disttrain.core.errors import UserError, users_mistakes
from disttrain.core.log import logger
from disttrain.core.modules import train_only
from disttrain.core.quantities import Duration
from disttrain.core.settings.errors import ConfigError
from disttrain.driver.balance.settings import LEAST_RATIO, MOST_RATIO, by_worker
from disttrain.federated.config import FederatedConfig
from disttrain.optim import AdamWConfig, ConstantConfig, OptimizerConfig, ScheduleConfig
from disttrain.recording.weights import load_weights
from disttrain.strategies import DDPConfig, Strategy, StrategyConfig
from disttrain.strategies.every_step import keeps_a_full_shard
from disttrain.strategies.needs import SHARDED, refuse_unmet
from disttrain.strategies.roles import ForwardOnly
from disttrain.tasks import huggingface_files
from disttrain.tasks.data import Corpus, DataConfig
from disttrain.tasks.data.configs import FilesConfig
from disttrain.tasks.data.partitions import NoneConfig, PartitionConfig
from disttrain.tasks.data.preferences import AnswersFileConfig
from disttrain.tasks.data.text import PythonSourceConfig
from disttrain.tasks.data.tokenizer_files import BYTES
from disttrain.tasks.models import ModelConfig, PlmConfig
from disttrain.tasks.models.pretrained import PretrainedConfig
from disttrain.tasks.objectives import NextToken, Objective


def check_full_shard(strategy: StrategyConfig) -> None:
    """Raises a ValueError unless a model that is sharded over all hosts can train under a strategy."""
    if not isinstance(strategy, DDPConfig) and not keeps_a_full_shard(strategy):
        raise ValueError(f"with these settings, {strategy.name} needs a model on each host, which sharding=full lacks: use the "
                         "strategy quantized without a delay, or sharding=fsdp")  # fmt: skip
    check_strategy(strategy.model_copy(update={"group_size": None}) if keeps_a_full_shard(strategy) else strategy)


def check_strategy(strategy: StrategyConfig) -> None:
    """Raises a ValueError unless sharded workers can train under a strategy."""
    if strategy.buffers == "recalibrate":
        raise ValueError("sharding=fsdp cannot compute buffers again: set strategy.buffers=average")
    try:
        refuse_unmet(strategy.needs(), SHARDED)
    except ValueError as error:
        raise ValueError(f"sharding=fsdp: {error}") from None


def _shards_in_groups(strategy: StrategyConfig | None) -> bool:
    return getattr(strategy, "inner", None) == "fsdp"


Count = Annotated[int, Field(ge=1)]
CountOrZero = Annotated[int, Field(ge=0)]
Text = Annotated[str, Field(min_length=1)]
Ratio = Annotated[float, Field(ge=LEAST_RATIO, le=MOST_RATIO)]


class TrainingConfig(Config):
    steps: Count = 1000
    """Steps in the whole run."""
    epochs: Annotated[float, Field(gt=0, le=1e9)] | None = None
    """Passes over the training data, in place of steps. They are converted to steps of batch_size samples at the start, so hosts
    that join an elastic run add passes. null: steps count."""
    batch_size: Count = 16
    """Samples per step, of all workers together; in an elastic run, of the first host's. A sample of text is a sequence."""
    gradient_accumulation: Count = 1
    """Forward and backward passes per step. More passes need less memory. Hosts may differ in it."""
    shares: Literal["auto", "equal"] | tuple[Ratio, ...] | tuple[tuple[Count, tuple[CountOrZero, ...]], ...] = "auto"
    """Each worker's part of the batch. auto: equal, until workers prove to differ in speed; then in proportion to it. [3, 1]: in
    this ratio. A run's folder: as in that run. [[1, [16, 16]], [9, [24, 8]]]: so many samples from these steps on."""
    pace: Literal["auto", "skip", "equal"] | tuple[Count, ...] | tuple[tuple[Count, tuple[Count, ...]], ...] = "auto"
    """Each worker's part of the steps, under strategies with rounds. auto: a slower worker skips steps, if a smaller share is
    not possible; in a fixed run, only if the others take its samples. skip: also if nobody trains on them. equal: all make every
    step. Lists are as for shares."""
    sharding: Literal["none", "fsdp", "full"] = "none"
    """fsdp: several processes are one worker, and each holds a part of the model, its gradients and all state. Under ddp these
    are all processes; under any other strategy, those of a host. Hosts of an elastic run may differ in it. full: all processes of
    all hosts share one model, under ddp or a strategy that compresses gradients, such as quantized."""
    own_data: bool = False
    """Each host trains and validates on data of its own, and counts by its number of training samples. false: all hosts must have
    the same data, which they divide."""
    precision: Literal["auto", "fp32", "bf16", "fp16"] = "auto"
    """The format in which forward and backward compute. Trained parameters and optimizer state keep theirs, usually fp32.
    auto: bf16 on GPUs from Ampere on, fp16 with a GradScaler on a T4, V100 or RTX 20, and otherwise fp32. Hosts may differ in it.
    GPUs multiply fp32 matrices in TF32, with a mantissa of 10 bits, unless NVIDIA_TF32_OVERRIDE=0 is set."""
    compile: bool = False
    """Compile the model with torch.compile. Steps are faster, after a first one of some minutes. This needs a C++ compiler."""
    clip_norm: Annotated[float, Field(gt=0)] | None = 1.0
    """Scale gradients down to this norm if they are larger. null: do not."""
    validate_every: CountOrZero = 100
    """Steps between validations. 0: only at the end."""
    validation_batches: Count = 20
    """Batches in a validation, of batch_size samples each."""
    seed: int = Field(0, ge=0, lt=2**63)
    """The seed for initial weights, data order, and everything else that is random."""
    deterministic: bool = False
    """Allow only operations whose results are always the same. On GPUs, a resumed run is bitwise identical only with this, and
    steps are slower. An operation without such a version ends the run."""
    initial_weights: PathText | None = None
    """Start from these weights: a run's folder or a .safetensors file. null: the model's own, pretrained or random."""
    trainable: tuple[Text, ...] = ()
    """Train only the parameters with these names, or patterns such as "*norm*", and freeze all others. []: train all."""
    resume: Literal["never", "auto"] = "never"
    """auto: continue the run in run.directory if there is one."""
    stop_after: Count | None = None
    """Save and stop after this step, as if the run had been interrupted there. null: do not."""

    def autocast(self, device: str) -> torch.autocast:
        return self.precision_on(torch.device(device)).autocast(device)

    def precision_on(self, device: torch.device, may_scale: bool = True) -> Precision:
        return fastest_on(device, may_scale) if self.precision == "auto" else Precision(self.precision)

    @field_validator("shares", "pace", mode="before")
    @classmethod
    def _is_by_worker(cls, value: object, info: ValidationInfo) -> object:
        return by_worker(value, are_counts=info.field_name == "pace")

    @field_validator("gradient_accumulation")
    @classmethod
    def _accumulation_divides_the_batch(cls, value: int, info: ValidationInfo) -> int:
        batch_size = info.data.get("batch_size", 0)
        if batch_size % value:
            raise ValueError(f"must divide training.batch_size={batch_size}, so that all passes are of one size")
        return value


class CheckpointConfig(Config):
    every: CountOrZero = 500
    """Steps between checkpoints. 0: only at the end."""
    keep: int = Field(2, ge=2)
    """How many of the newest checkpoints to keep: if one is damaged, the one before is used."""
    best: Text | None = None
    """Keep the weights with the best value of this metric, such as validation_loss, in best.safetensors. null: keep the last ones
    only."""
    best_is: Literal["lowest", "highest"] | None = None
    """Which value of that metric is the best. null: the lowest of losses, errors and perplexities, and the highest of scores such
    as accuracy, F1, AUROC, Dice, BLEU, reward and margin. Any other name needs this setting."""

    def check_settings(self) -> None:
        if self.best_is is not None and self.best is None:
            raise ValueError("best_is is the direction of the metric that best names: set best too, or best_is=null")


class WandbConfig(Config):
    project: Text
    """The project in Weights & Biases."""
    entity: Text | None = None
    """The team or user that owns the project. null: $WANDB_ENTITY, or the default of your account."""
    name: Text | None = None
    """The name under which wandb shows the run. null: the name of the run's folder."""
    tags: tuple[Annotated[str, Field(min_length=1, max_length=64)], ...] = ()
    """Tags of the run, such as [baseline, lora], of at most 64 characters each. Without any, $WANDB_TAGS counts."""
    mode: Literal["online", "offline"] = "offline"
    """offline: write files that `wandb sync` can upload later."""


class RecordingConfig(Config):
    log_every: Count = 10
    """Steps between two lines of metrics.jsonl."""
    report: bool = True
    """Draw report.html and loss.png at the end, which takes two seconds or so. `disttrain report` also draws a page later."""
    wandb: WandbConfig | None = None
    """Log to Weights & Biases too. null: do not."""
    tensorboard: bool = False
    """Write files for TensorBoard too, into the run's folder."""
    trace: bool = False
    """Write trace.json, a timeline of all workers for https://ui.perfetto.dev."""
    trace_from: CountOrZero = 0
    """Steps that are made before the timeline begins."""
    trace_steps: Count = 50
    """Steps in the timeline."""


class RunFolderConfig(Config):
    name: str | None = None
    """The run's name. null: the name of the config file."""
    directory: PathText | None = None
    """The run's folder. null: a new one below runs/."""

    @field_validator("name")
    @classmethod
    def _can_name_a_folder(cls, value: str | None) -> str | None:
        if value is not None and not re.fullmatch("[A-Za-z0-9_][A-Za-z0-9._-]{0,99}", value):
            raise ValueError("must be 1 to 100 letters, digits, dots, underscores and dashes, the first not a dot or dash")
        return value


class LaunchConfig(Config):
    backend: Literal["auto", "gloo", "nccl"] = "auto"
    """What carries the messages. auto: between GPUs, nccl carries those that every step needs, and gloo all others. gloo: it
    carries all of them, through the hosts' memory."""
    interface: Text | None = None
    """The network interface to use, such as eth0. null: the one that leads to the first host."""
    threads: Count | None = None
    """CPU threads per worker; null: OMP_NUM_THREADS if it is set, else the machine's cores, divided among its workers."""
    timeout: Duration = Field(300.0, gt=0)
    """How long a worker waits for the others in one exchange."""
    debug: bool = False
    """Check that all workers make the same exchanges, and that strategies follow the rules. This is slower."""
    device: Literal["auto", "cpu", "cuda"] = "auto"
    """auto: GPUs if every worker of the run has one to itself, else CPUs. With cuda, workers share the GPUs if there are too
    few. A simulation uses a GPU only with cuda."""
    emulated_step_time: Annotated[Duration, Field(gt=0)] | None = None
    """Let each step sleep this long in place of forward and backward. The exchange is real, but nothing is learned. null:
    compute."""
    emulated_sample_time: Annotated[Duration, Field(gt=0)] | None = None
    """Emulate a slower machine: compute, and then sleep until forward and backward have taken this long for each sample. Hosts
    may differ in it. null: do not."""
    emulated_speeds: tuple[Ratio, ...] = ()
    """Each worker's speed, such as [1, 3]. Its emulated times are divided by that. []: 1 for all."""

    def check_settings(self) -> None:
        if self.emulated_speeds and self.emulated_step_time is None and self.emulated_sample_time is None:
            raise ValueError(
                "emulated_speeds need a time to divide: set emulated_step_time (--step-time) or emulated_sample_time"
            )

    def check_speeds(self, world_size: int) -> None:
        """Raises a ConfigError unless each of a fixed number of workers has a speed, or none has."""
        if len(self.emulated_speeds) not in (0, world_size):
            named = len(self.emulated_speeds)
            raise ConfigError([f"launch.emulated_speeds: has {named} for {world_size} workers: give one speed for each"])

    def speed_of(self, worker: int) -> float:
        return self.emulated_speeds[worker] if worker < len(self.emulated_speeds) else 1.0

    @field_validator("device")
    @classmethod
    def _fits_the_backend(cls, value: str, info: ValidationInfo) -> str:
        if value == "cpu" and info.data.get("backend") == "nccl":
            raise ValueError("must not be cpu with launch.backend=nccl, which connects GPUs only; use gloo or auto")
        return value


def _may_be_pretrained(model: ModelConfig) -> bool:
    """Whether a model begins with published weights. A name on Hugging Face counts as such, so that nothing is fetched."""
    if not isinstance(model, PretrainedConfig) or model.path is None:
        return False
    try:
        return huggingface_files.is_name(model.path) or model.is_pretrained
    except UserError:
        return True  # it has weights that cannot be used, which is reported when they are needed


class RunConfig(Config):
    """Everything that decides a run, validated. :func:`load_config` makes one from a file; so does the constructor."""

    imports: tuple[str, ...] = ()
    """Python modules to import first, such as "my_package.optimizers". Components that they register can be used by name."""
    model: ModelConfig = PlmConfig()
    """The model to train."""
    data: DataConfig = PythonSourceConfig()
    """The data to train on."""
    partition: PartitionConfig = NoneConfig()
    """Which worker owns which training samples."""
    objective: Objective = NextToken()
    """The loss function."""
    optimizer: OptimizerConfig = AdamWConfig()
    """The optimizer."""
    schedule: ScheduleConfig = ConstantConfig()
    """How the learning rate changes during the run."""
    strategy: StrategyConfig = DDPConfig()
    """What the workers exchange, and when."""
    federated: FederatedConfig | None = None
    """Settings for `disttrain federated`. null for every other command."""
    training: TrainingConfig = TrainingConfig()
    """How long to train, with which batch size, precision and seed."""
    checkpoint: CheckpointConfig = CheckpointConfig()
    """How often to save checkpoints."""
    recording: RecordingConfig = RecordingConfig()
    """What to log."""
    run: RunFolderConfig = RunFolderConfig()
    """The run's name and folder."""
    launch: LaunchConfig = LaunchConfig()
    """Devices, threads and network."""

    @classmethod
    def setting_for(cls, key: str, tree: Mapping[str, Any]) -> str:
        if tree.get("federated") is not None:  # a federated run has other places for many of these settings
            return ""
        return our_setting(key)

    @field_validator("data")
    @classmethod
    def _with_the_default_tokenizer(cls, value: DataConfig, info: ValidationInfo) -> DataConfig:
        """Gives a pretrained model its own tokenizer unless one is named. The model would misread bytes as its token ids."""
        if not isinstance(value, FilesConfig) or "tokenizer" in value.model_fields_set or "model" not in info.data:
            return value
        fitted = value.model_copy(update={"tokenizer": None if _may_be_pretrained(info.data["model"]) else BYTES})
        fitted.model_fields_set.discard("tokenizer")  # still a default, so that it is chosen anew for another model
        return fitted

    @field_validator("training")
    @classmethod
    def _long_enough(cls, value: TrainingConfig, info: ValidationInfo) -> TrainingConfig:
        strategy = info.data.get("strategy")
        if strategy is not None:
            if value.epochs is None:  # otherwise the steps are not known yet
                strategy.check_steps(value.steps)
            strategy.check_gradients(value.gradient_accumulation, value.clip_norm)
        if value.own_data and value.epochs is not None:
            raise ValueError("under own_data=true, an epoch has another length on each host: set steps in place of epochs")
        if value.own_data and getattr(info.data.get("partition"), "name", "none") != "none":
            raise ValueError("own_data=true leaves each host its own data, and partition divides common ones: remove one of them")
        if value.own_data and strategy is not None and not ((built := strategy.build()).replicated or built.one_result):
            raise ValueError(f"own_data=true counts hosts by their samples, which {strategy.name} cannot: use auto or thin_link")
        counts_steps = "federated" in info.data and info.data["federated"] is None  # a federated run counts rounds instead
        if counts_steps and value.epochs is None and value.stop_after is not None and value.stop_after > value.steps:
            raise ValueError(f"stop_after={value.stop_after} must be at most training.steps={value.steps}")
        return value

    @field_validator("training")
    @classmethod
    def _can_be_sharded(cls, value: TrainingConfig, info: ValidationInfo) -> TrainingConfig:
        if value.sharding == "none":
            if _shards_in_groups(info.data.get("strategy")):
                if value.precision == "fp16":
                    raise ValueError("strategy.inner=fsdp cannot scale the loss for precision=fp16: use bf16, or inner=zero1")
                if getattr(info.data.get("optimizer"), "sharding", None):
                    raise ValueError("strategy.inner=fsdp divides the optimizer's work too: remove optimizer.sharding")
            return value
        if value.compile or value.precision == "fp16":
            raise ValueError(f"sharding={value.sharding} works neither with compile=true nor with precision=fp16: remove that")
        if getattr(info.data.get("optimizer"), "sharding", None):
            raise ValueError(f"sharding={value.sharding} divides the optimizer's work too: remove optimizer.sharding")
        if (strategy := info.data.get("strategy")) is not None:
            (check_full_shard if value.sharding == "full" else check_strategy)(strategy)
        return value

    @field_validator("recording", "run", "launch")
    @classmethod
    def _fits_the_training(cls, value: Config, info: ValidationInfo) -> Config:
        if (training := info.data.get("training")) is None:
            return value
        if isinstance(value, RecordingConfig) and value.trace and training.epochs is None and value.trace_from >= training.steps:
            raise ValueError(f"trace_from must be below training.steps={training.steps}: nothing would be traced")
        if isinstance(value, RunFolderConfig) and training.resume == "auto" and value.directory is None:
            raise ValueError("directory is needed for training.resume=auto; without one, every run gets a new folder")
        if isinstance(value, LaunchConfig) and training.compile and value.emulated_step_time is not None:
            raise ValueError("emulated_step_time runs no model that training.compile=true could compile: remove one of them")
        is_sharded = training.sharding != "none" or _shards_in_groups(info.data.get("strategy"))
        if isinstance(value, LaunchConfig) and is_sharded and value.emulated_step_time is not None:
            setting = "strategy.inner" if training.sharding == "none" else "training.sharding"
            raise ValueError(f"emulated_step_time runs no model that {setting}=fsdp could divide: remove one of them")
        return value

    def in_new_folder(self, name: str | None = None) -> "RunConfig":
        """Returns the config for a host that joins an elastic run: it has a folder of its own, with nothing to resume from."""
        training = self.training.model_copy(update={"resume": "never"})
        return self.model_copy(update={"run": RunFolderConfig(name=name), "training": training})

    @property
    def shards_in_groups(self) -> bool:
        """Whether ``strategy.inner=fsdp`` makes a sharded worker of every ``strategy.group_size`` processes."""
        return _shards_in_groups(self.strategy)

    @property
    def is_sharded(self) -> bool:
        return self.training.sharding != "none" or self.shards_in_groups

    @property
    def workers_strategy(self) -> StrategyConfig:
        """The strategy between workers. A full shard is one worker, whose route has the config's strategy instead."""
        if self.training.sharding == "full":
            return DDPConfig(buffers=self.strategy.buffers)
        return self.strategy.model_copy(update={"group_size": 1}) if self.shards_in_groups else self.strategy

    def workers_of(self, processes: int, hosts: int = 1) -> int:
        """Returns the number of workers that ``processes`` processes form, which are spread over so many ``hosts``."""
        if not self.shards_in_groups:
            if not self.is_sharded:
                return processes
            return 1 if isinstance(self.workers_strategy, DDPConfig) else hosts
        with users_mistakes("strategy: "):
            self.strategy.check_world(processes)
        group_size: int = self.strategy.group_size  # type: ignore[attr-defined]
        return processes // group_size

    def check_world(self, world_size: int) -> None:
        """Raises a UserError unless ``world_size`` workers can start: with this strategy, batch size and best metric."""
        if self.federated is not None:
            raise ConfigError(["federated: is for `disttrain federated`: remove it, or use that command"])
        if self.training.epochs is not None:
            raise ConfigError(["training.epochs: only a config's file and its overrides may have it: set training.steps here"])
        best = self.checkpoint.best
        if best is not None and self.checkpoint.best_is is None and known_direction(best) is None:
            raise ConfigError(
                [f"checkpoint.best_is: the name {best} does not tell which value is the best: set lowest or highest"]
            )
        with users_mistakes("strategy: "):
            self.workers_strategy.check_world(world_size)
        self.check_batch_size(world_size)

    def check_batch_size(self, world_size: int) -> None:
        batch_size, passes = self.training.batch_size, self.training.gradient_accumulation
        multiple = world_size * passes
        if batch_size % multiple:
            below = batch_size // multiple * multiple
            near = f"{below} or {below + multiple}" if below else multiple
            raise ConfigError([f"training.batch_size: must be a multiple of {multiple} ({world_size} workers × "
                               f"training.gradient_accumulation={passes}), such as {near} (got {batch_size})"])  # fmt: skip

    @property
    def lr_multiplier(self) -> Callable[[int], float] | None:
        """The learning rate's factor, given the number of updates. None if it is constant: a script may have a scheduler."""
        if self.schedule == ConstantConfig():
            return None
        return partial(self.schedule.multiplier, total_updates=self.training.steps)

    def precision_on(self, device: torch.device) -> Precision:
        """Returns the precision in which a worker computes on ``device``, provided that its model does not overflow in it."""
        if self.training.precision == "auto" and isinstance(self.strategy.build(), ForwardOnly):
            return Precision("fp32", "this strategy compares losses that 16 bits cannot tell apart")
        return self.training.precision_on(device, may_scale=not self.is_sharded)

    def build_strategy(self) -> Strategy:
        strategy = self.workers_strategy.build()
        strategy.context.total_steps = self.training.steps
        return strategy

    def initialise(self, module: nn.Module) -> None:
        """Loads ``training.initial_weights``, if there are any, into a model that was just built, and freezes parameters."""
        self.load_initial_weights(module)
        self.freeze(module)

    def load_initial_weights(self, module: nn.Module) -> None:
        if (path := self.training.initial_weights) is not None:
            with users_mistakes(f"training.initial_weights={path}: "):
                load_weights(module, Path(path))

    def freeze(self, module: nn.Module) -> None:
        if self.training.trainable:
            train_only(module, self.training.trainable)

    def pinned(self, earlier: "RunConfig | None" = None) -> "RunConfig":
        """Returns the config with a Hugging Face model pinned to a commit: that of the ``earlier`` config, or the newest."""
        return self.model_copy(update={"model": self.model.pinned(None if earlier is None else earlier.model)})

    def data_for_model(self) -> DataConfig:
        """Returns the data's config, with the model's own tokenizer unless it names another, and the model's limit."""
        data = self.data.for_model(*self.model.tokenizer_source or (None, None))
        return data.within(self.model.most_tokens) if isinstance(data, AnswersFileConfig) and self.fits_the_length else data

    @property
    def fits_the_length(self) -> bool:
        """Whether the length of sequences follows from the data's rows."""
        return isinstance(self.data, AnswersFileConfig) and self.data.sequence_length is None

    def build_corpus(self) -> Corpus:
        corpus = self.data_for_model().build(self.training.seed)
        if getattr(self.data, "tokenizer", "") is not None:
            return corpus
        if corpus.unit == "byte":
            self.model.check_bytes()
        size = self.model.published_vocabulary
        return corpus if size is None else corpus.narrowed(size)

    def check_data(self) -> None:
        """Raises a UserError if files of data or model are missing, without loading them. Fetches a model from Hugging Face."""
        data = self.data_for_model()
        with users_mistakes("data: "):
            data.check()
        self.model.check()
        is_default = isinstance(data, FilesConfig) and "tokenizer" not in self.data.model_fields_set
        source = getattr(data, "tokenizer", BYTES)
        if is_default and not huggingface_files.is_name(source) and source != BYTES:
            logger.info(f"the data get the model's own tokenizer, in {source}; for bytes, set data.tokenizer=bytes")
