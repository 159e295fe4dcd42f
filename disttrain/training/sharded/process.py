"""One of the processes of a sharded worker, with its part of the model and the tasks that all of them do together."""

from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import asdict, replace
from pathlib import Path
from typing import Any

from torch import nn
from torch.optim import Optimizer

from disttrain.checkpoint.shards import Parts
from disttrain.config import RunConfig
from disttrain.driver.sharded.attachment import ShardedSite
from disttrain.driver.sharded.base import Sharded
from disttrain.driver.sharded.counting import count_exchanges
from disttrain.driver.sharded.crew import WAIT_FOR_THE_FIRST, Crew
from disttrain.driver.sharded.engines import engine_for
from disttrain.driver.sharded.part import ShardedPart
from disttrain.errors import UserError, users_mistakes
from disttrain.log import logger
from disttrain.optim import MatrixOptimizer
from disttrain.parameters import sha256_of, training_mode
from disttrain.process.memory import has_room_for_heaps
from disttrain.process.rank_info import RankInfo
from disttrain.process.sharding import divide, new_mesh
from disttrain.process.shutdown import StopRequest
from disttrain.process.start import (
    be_deterministic,
    choose_device,
    keep_freed_memory,
    return_freed_memory,
    start_cpu,
    start_world,
)
from disttrain.random import Stream, key, seed_worker
from disttrain.recording.weights import export_weights
from disttrain.strategies import Strategy
from disttrain.training.assembly import local_batch_norms, refuse_single_samples
from disttrain.training.meeting import introduce, meet_optimizers, refuse_other_settings
from disttrain.worlds import StackedWorld, TorchWorld


class WorkerProcess:
    """Connects this process with the others of its worker.

    Under ddp, and in a site of an elastic run, these are all that torch has connected. Otherwise they are those of a host.

    Attributes:
        info: the place of the worker, as if it had one process.
        module: is set by whoever builds it, before :meth:`attach`.
    """

    module: nn.Module
    attached: Sharded
    parts: Parts

    def __init__(self, config: RunConfig, info: RankInfo, stop_request: StopRequest) -> None:
        if config.training.deterministic:
            be_deterministic()
        self.config, self._stop_request, launch = config, stop_request, config.launch
        own = info.in_its_site()
        start_cpu(launch.threads, max(info.local_world_size, own.local_world_size))
        return_freed_memory()
        everybody = start_world(own, launch.backend, launch.device != "cpu", launch.interface, launch.timeout)
        hosts = [each["first"] for each in introduce(everybody, first=own.rank - own.local_rank)]
        refuse_other_settings(everybody, config)
        self.device = everybody.device = choose_device(launch.device, everybody, own)
        are_one = bool(info.meeting_point) or config.strategy.build().replicated
        groups = divide(everybody, [0] * len(hosts) if are_one else hosts, WAIT_FOR_THE_FIRST)
        self.crew, self._firsts = Crew(groups.orders), groups.firsts
        self.mesh = new_mesh(everybody, self.crew.ranks)
        self._spans_hosts = len({hosts[rank] for rank in self.crew.ranks}) > 1
        self.info = info if info.meeting_point else replace(info, rank=groups.worker, world_size=groups.num_workers)
        self.optimizer: Optimizer | None = None
        self._part: ShardedPart | None = None
        self._held = ExitStack()
        task = self.crew.task
        self.initialise = task("initialise", lambda: self.config.load_initial_weights(self.module))
        self._divide, self._follow = task("divide", self._divide_state), task("follow", self._follow_the_first)
        self._step = task("step", self._step_as_the_first)
        self._hold, self._let_go = task("hold", self._hold_the_result), task("let go", self._held.close)
        self.export = task("export", self._export)
        self.sha256 = task("hash", lambda: sha256_of({name: p.detach() for name, p in self.module.named_parameters()}))

    # --- the first process -------------------------------------------------------------------------------------------

    def connect(self) -> TorchWorld:
        """Returns the world of the run's workers."""
        launch, world = self.config.launch, self._firsts
        if self.info.meeting_point:
            world = start_world(self.info, "gloo", False, launch.interface, launch.timeout)
        assert world is not None
        world.device = self.device
        return world

    def attach(self, strategy: Strategy, world: TorchWorld, folder: Path) -> Sharded:
        """Begins the strategy in all processes, and lets it follow their optimizers."""
        self._divide(strategy.replicated, str(folder))
        assert self.optimizer is not None
        strategy.may_average_gradients = False
        with users_mistakes():
            if self._part is None:
                self.attached = Sharded.alone(self.module, strategy, self.crew, world)
                if self._spans_hosts:
                    count_exchanges(self.module, self.mesh, world.traffic)
            else:
                self.attached = ShardedSite(self.module, strategy, self._part, world, self.config.training.seed)
            if world.elastic:
                meet_optimizers(world, strategy, self.optimizer)
            self._follow_the_optimizer()
        self._follow(self.attached.briefing())
        if self.crew.size > 1 and local_batch_norms(self.module):
            logger.warning("the model is sharded, so batch normalisation sees only its process's part of a pass, and needs at "
                           "least 2 samples there: raise training.batch_size, or take another norm")  # fmt: skip
        return self.attached

    def step(self) -> None:
        """Makes the optimizer's step, and drops the gradients."""
        self._step(self.progress())

    def progress(self) -> dict[str, int]:
        """Returns what decides the learning rate. The first process alone counts the steps that it misses."""
        return asdict(self.attached.counts) | {"fresh_steps": self.attached.fresh_steps}

    @contextmanager
    def exported(self) -> Iterator[None]:
        """Context in which all processes hold the weights that the strategy would export now, in evaluation mode."""
        self._hold()
        yield
        self._let_go()

    # --- all processes -----------------------------------------------------------------------------------------------

    def _divide_state(self, is_alone: bool, folder: str) -> None:
        if self.crew.any(not Path(folder).is_dir()):
            raise UserError(f"the processes of a sharded worker save into one folder, and not all hosts have {folder}: set "
                            "run.directory to one that they share, or take strategy.name=auto")  # fmt: skip
        model_bytes = sum(each.numel() * each.element_size() for each in self.module.parameters())
        if self.device.type == "cpu" and has_room_for_heaps(model_bytes, self.crew.size):
            keep_freed_memory()
        if self.crew.size > 1:  # a pass need not divide evenly, so any process may have a single sample
            refuse_single_samples(self.module, "a process")
        with users_mistakes():
            self._part = None if is_alone else ShardedPart(self.module, engine_for(self.config.strategy), self.crew)
            self.optimizer = self.optimizer or self.config.optimizer.build(self.module)

    def _follow_the_optimizer(self) -> None:
        assert self.optimizer is not None
        self.attached.follow(self.optimizer, self.config.lr_multiplier, self.config.training.clip_norm)

    def _follow_the_first(self, briefing: dict[str, Any]) -> None:
        if not self.crew.is_first:
            if self._part is None:
                self.attached = Sharded.alone(self.module, Strategy(), self.crew, StackedWorld(1))
            else:
                self.attached = ShardedSite.following(self.module, engine_for(self.config.strategy), self._part, briefing)
            self._follow_the_optimizer()
            if isinstance(self.optimizer, MatrixOptimizer):
                self.optimizer.adopt(briefing["ns_dtypes"])
            seed_worker(key(self.config.training.seed, Stream.WORKER, self.crew.rank), briefing["site"])
        self.parts = Parts(self.attached, self.crew)

    def take_progress(self, progress: dict[str, int]) -> None:
        """The first process decides whether the worker has diverged, so the others count no steps towards that."""
        if not self.crew.is_first:
            self.attached.counts.restore({"steps": progress["steps"], "updates": progress["updates"]})
            self.attached.fresh_steps = progress["fresh_steps"]

    def pass_on_a_stop_request(self) -> None:
        if self.crew.any(bool(self._stop_request)):
            self._stop_request.signal = self._stop_request.signal or "SIGTERM"

    def _step_as_the_first(self, progress: dict[str, int]) -> None:
        self.take_progress(progress)
        self.attached.optimizer.step()
        self.attached.optimizer.zero_grad()
        self.pass_on_a_stop_request()

    def _hold_the_result(self) -> None:
        self._held.callback(self.attached.reshard)
        self._held.enter_context(training_mode(self.module, False))
        self._held.enter_context(self.attached.exported())

    def _export(self, path: str) -> None:
        self.attached.reshard()
        export_weights(self.module, Path(path))
