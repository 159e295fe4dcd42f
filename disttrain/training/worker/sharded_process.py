"""The operations of a ``Session`` under ``training.sharding=fsdp``, where several processes form one worker."""

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from disttrain.config import RunConfig
from disttrain.config.batches import local_batch_norms, refuse_single_samples
from disttrain.config.precision import Precision
from disttrain.core.admission import admit
from disttrain.core.dtensors import fsdp_modules_of, is_sharded
from disttrain.core.errors import UserError, users_mistakes
from disttrain.core.hashes import sha256_of
from disttrain.core.log import logger
from disttrain.core.random import Stream, key
from disttrain.driver.attachment import Attachment
from disttrain.driver.optimizers.comparison import compare_optimizers
from disttrain.driver.sharded.exchanged_weights import ExchangedWeights
from disttrain.driver.sharded.part import part_for
from disttrain.driver.sharded.routing import route_for_one_mesh
from disttrain.driver.sharded.weights import ShardedWeights
from disttrain.elastic_runs.driver.attachment import attach_to_shards
from disttrain.elastic_runs.worlds.entering import start_elastic_world
from disttrain.recording.run_folder import RunFolder
from disttrain.routes.base import RouteSetup
from disttrain.routes.fsdp2.building import shard
from disttrain.routes.fsdp2.model import own_row, start_from_one_model
from disttrain.strategies import DDPConfig, Strategy
from disttrain.strategies.optimizer_kind import is_known
from disttrain.training.builtin_loop.compute import Compute
from disttrain.training.builtin_loop.sharded_compute import ShardedCompute
from disttrain.training.checkpoint.shards import FollowersStore, ShardedState
from disttrain.training.checkpoint.state import KeptObjects, TrainingState
from disttrain.training.checkpoint.stopping import Stopping
from disttrain.training.worker.handshake import Handshake, meet, refuse_other_settings
from disttrain.training.worker.process import WorkerProcess
from disttrain.worlds import TorchWorld, World
from disttrain.worlds.process.differences import refuse_differences
from disttrain.worlds.process.introduction import introduce
from disttrain.worlds.process.memory import has_room_for_heaps
from disttrain.worlds.process.rank_info import RankInfo
from disttrain.worlds.process.sharding import WorkerGroups, divide, new_mesh
from disttrain.worlds.process.shutdown import StopRequest
from disttrain.worlds.process.start import choose_device, keep_freed_memory, return_freed_memory, start_cpu, start_world
from disttrain.worlds.shard_group import WAIT_FOR_THE_LEADER, ShardGroup
from disttrain.worlds.sharded_world import ShardedWorld


class ShardedProcess(WorkerProcess):
    """One process of a sharded worker. The constructor connects it to the worker's other processes.

    Under ``ddp`` or ``training.sharding=full``, and in a site of an elastic run, the worker consists of all processes in torch's
    default group. Otherwise it consists of those on one host. All processes must make the same calls.
    """

    def __init__(self, config: RunConfig, info: RankInfo, stop_request: StopRequest) -> None:
        if info.meeting_point and config.training.sharding == "full":
            raise UserError("training.sharding=full divides one model among fixed hosts: in an elastic run, set it to fsdp")
        self._stop_request, launch, own = stop_request, config.launch, info.in_its_site()
        start_cpu(launch.threads, max(info.local_world_size, own.local_world_size))
        return_freed_memory()
        everybody = self._everybody = start_world(own, launch.backend, launch.device, launch.interface, launch.timeout)
        hosts = [each["first"] for each in introduce(everybody, first=own.rank - own.local_rank)]
        if everybody.hosts.are_scattered:  # then a local rank does not lead to its host's first process
            hosts = list(everybody.hosts.numbers)
        refuse_other_settings(everybody, config)
        self._device = everybody.device = choose_device(launch.device, everybody, own)
        are_one = bool(info.meeting_point) or isinstance(config.workers_strategy, DDPConfig)
        if are_one or config.shards_in_groups:  # a worker may then span hosts, and FSDP needs it whole in every pass
            passes = {"training.gradient_accumulation": config.training.gradient_accumulation}
            refuse_differences(everybody, "passes", passes, "Hosts that shard one model need the same")
        self._groups = self._divide(config, [0] * len(hosts) if are_one else hosts)
        self._shard_group = ShardGroup(self._groups.shard_group)
        self._mesh = new_mesh(everybody, self._shard_group.ranks)
        self._spans_hosts = len({hosts[rank] for rank in self._shard_group.ranks}) > 1
        if not self._shard_group.is_leader:
            self.store = FollowersStore

    def _divide(self, config: RunConfig, hosts: Sequence[int]) -> WorkerGroups:
        """Makes one worker of the processes that have equal entries in ``hosts``."""
        return divide(self._everybody, hosts, WAIT_FOR_THE_LEADER)

    def meet(self, config: RunConfig, info: RankInfo, connected: TorchWorld | None = None) -> Handshake:
        handshakes: list[Handshake] = []

        def in_the_leader() -> tuple[str, str, bool]:
            handshakes.append(handshake := self._meet_the_other_workers(config, info))
            return str(handshake.folder.path), handshake.token, handshake.resumes

        folder, token, resumes = self._shard_group.from_leader(in_the_leader)
        if self._shard_group.any(not Path(folder).is_dir()):
            otherwise = "keep each group on one host" if config.shards_in_groups else "use strategy.name=auto"
            raise UserError(f"the processes of a sharded worker save into one folder, and not all hosts have {folder}: set "
                            f"run.directory to one that they share, or {otherwise}")  # fmt: skip
        world = ShardedWorld(self._shard_group, handshakes[0].world if handshakes else None, self._device, self._groups.peers)
        if handshakes:
            return replace(handshakes[0], world=world)
        return Handshake(world, RunFolder(Path(folder)), lambda: [world.rank], token, resumes)

    def _meet_the_other_workers(self, config: RunConfig, info: RankInfo) -> Handshake:
        launch, groups = config.launch, self._groups
        world: TorchWorld
        if info.meeting_point:
            world = start_elastic_world(info, "gloo", launch.timeout)
        else:
            assert groups.leaders is not None
            world, info = groups.leaders, replace(info, rank=groups.worker, world_size=groups.num_workers)
        world.device = self._device
        return meet(config, info, world)

    def compute(self, device: torch.device) -> Compute:
        return ShardedCompute(device, self._shard_group, self._mesh)

    def prepare_module(
        self, config: RunConfig, module: nn.Module, optimizer: Optimizer | None, scaler: torch.amp.GradScaler | None
    ) -> None:
        """Shards the module block by block, unless the script has called ``fully_shard`` itself."""
        if scaler is not None and scaler.is_enabled():
            raise UserError("training.sharding=fsdp cannot use a GradScaler: compute in bfloat16 or float32")
        if optimizer is not None and not all(is_sharded(p) for group in optimizer.param_groups for p in group["params"]):
            raise UserError("training.sharding=fsdp replaces the module's parameters, and the optimizer holds the old ones: "
                            "choose one by optimizer.name, or call fully_shard before you build it")  # fmt: skip
        _refuse_another_mesh(module, self._shard_group)
        config.freeze(module)
        admit(module, will_be_sharded=True)
        start_from_one_model(module, self._shard_group)
        if not fsdp_modules_of(module):
            with users_mistakes():
                shard(module, self._mesh)

    def initialise(self, config: RunConfig, module: nn.Module) -> None:
        config.load_initial_weights(module)

    def assemble(
        self,
        config: RunConfig,
        strategy: Strategy,
        world: World,
        module: nn.Module,
        optimizer: Optimizer | None,
        scaler: torch.amp.GradScaler | None,
        passes: int,
        precision: Precision,
    ) -> Attachment:
        assert isinstance(world, ShardedWorld)
        admit(module)
        model_bytes = sum(each.numel() * each.element_size() for each in module.parameters())
        if self._device.type == "cpu" and has_room_for_heaps(model_bytes, self._shard_group.size):
            keep_freed_memory()
        strategy.context.may_average_gradients = False
        with users_mistakes():
            attached = self._attach(config, strategy, world, module, precision)
            optimizer = optimizer or config.optimizer.build(module)
            if world.elastic or not is_known(optimizer):
                compare_optimizers(world, strategy, optimizer)
            attached.register_optimizer(optimizer, config.lr_multiplier, config.training.clip_norm)
        if self._shard_group.size > 1 and local_batch_norms(module):
            refuse_single_samples(module, "a process")  # a pass need not divide evenly
            logger.warning("the model is sharded, so batch normalisation sees only its process's part of a pass, and needs at "
                           "least 2 samples there: raise training.batch_size, or use another norm")  # fmt: skip
        if world.size > 1 and not world.elastic:  # no process could send a whole model to the others
            digest = sha256_of({name: p.detach() for name, p in module.named_parameters()})
            fix = "Give every host the same model and training.initial_weights"
            refuse_differences(world, "weights", {"the first weights": f"hash {digest[:16]}"}, fix)
        return attached

    def _attach(
        self, config: RunConfig, strategy: Strategy, world: ShardedWorld, module: nn.Module, precision: Precision
    ) -> Attachment:
        if not isinstance(config.workers_strategy, DDPConfig):
            part = part_for(module, config.workers_strategy, self._shard_group, has_peers=world.peers is not None)
            if world.elastic:
                return attach_to_shards(module, strategy, part, world, config.training.seed)
            weights = ExchangedWeights(module, strategy, part, world, config.training.seed)
            return Attachment(weights, weights.new_route())
        alone = ShardedWeights.alone(module, strategy, world)
        setup = RouteSetup(config.strategy, world.traffic, config.training.seed, precision=precision.name)
        route = route_for_one_mesh(alone, setup, self._spans_hosts)
        if route.replaces_collectives:  # Muon, SOAP and COSMOS may send whole matrices over its mesh
            alone.undo.enter_context(route.program_traffic().counting())
        return Attachment(alone, route)

    def state(self, attached: Attachment, kept: KeptObjects) -> TrainingState:
        return ShardedState(attached, kept, self._shard_group)

    def seed(self, seed: int) -> int:
        return seed if self._shard_group.is_leader else key(seed, Stream.WORKER, self._shard_group.rank)

    @contextmanager
    def exported(self, attached: Attachment) -> Iterator[None]:
        with attached.exported():
            yield
        attached.weights.reshard()

    def share_stop_requests(self, stopping: Stopping) -> None:
        own = torch.tensor([bool(self._stop_request), bool(stopping.wish)], dtype=torch.int64, device="cpu")
        is_asked, is_finished = self._shard_group.max(own).tolist()
        if is_asked:
            self._stop_request.signal = self._stop_request.signal or "SIGTERM"
        if is_finished and not stopping.wish:
            stopping.request_finish("another process called run.stop()")

    def reduce_loss(self, loss: Tensor | float | None, tokens: int = 0) -> tuple[Tensor | float | None, int]:
        own = [0.0 if loss is None else loss.item() if isinstance(loss, Tensor) else loss, loss is not None, tokens]
        total, num_losses, all_tokens = self._shard_group.sum(torch.tensor(own, dtype=torch.float64, device="cpu")).tolist()
        return total / num_losses if num_losses else None, int(all_tokens)


def _refuse_another_mesh(module: nn.Module, shard_group: ShardGroup) -> None:
    """Names the setting for a script that has sharded its module over all hosts, although each host is a worker."""
    mesh = next((each.device_mesh for each in module.parameters() if is_sharded(each)), None)  # type: ignore[attr-defined]
    if mesh is not None and len(own_row(mesh)) > shard_group.size:
        raise UserError("the script has sharded its module over several hosts, and under training.sharding=fsdp each host has a "
                        "model of its own: set training.sharding=full to keep that mesh")  # fmt: skip
