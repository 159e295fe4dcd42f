"""Serves ``optimizer.name`` in a program that keeps its AdamW: a loop of its own, or any program under DeepSpeed.

At an optimizer's first step, it finds that optimizer's matrices among the program's models, and the processes of this host that
share them. `optim/inside_adamw.py` then makes their updates.
"""

from collections import Counter, defaultdict
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, ExitStack, nullcontext
from fnmatch import fnmatchcase
from math import prod
from types import SimpleNamespace
from typing import Any, NamedTuple
from weakref import WeakKeyDictionary, WeakSet

import torch.distributed as dist
from torch import Tensor, nn
from torch.nn.parallel import DistributedDataParallel
from torch.optim import Optimizer

from disttrain.core.cuda_graphs import is_capturing, refuse_a_captured_step
from disttrain.core.dtensors import is_sharded, reshard, shard_of
from disttrain.core.errors import UserError, ending_with_the_message
from disttrain.core.formatting import readable_bytes
from disttrain.core.log import logger
from disttrain.optim.base import OptimizerConfig, Role, whole_shape
from disttrain.optim.inside_adamw import MatrixUpdates, for_a_programs_adamw, is_an_adam, refuse_other_optimizers
from disttrain.optim.matrices import MatrixOptimizerConfig
from disttrain.optim.matrix_pieces import MatrixPiece, matrices_in, pieces_of
from disttrain.optim.precision import AUTO, ChosenDtype
from disttrain.routes.base import RouteSetup
from disttrain.routes.ddp import ignored_by, is_in_join
from disttrain.routes.deepspeed import engine_in
from disttrain.routes.deepspeed.stepped_ranges import refuse_other_steps, stepped_ranges
from disttrain.routes.handshake import connect
from disttrain.routes.optimizer_steps import stepped_ids, watch_steps
from disttrain.worlds.consoles import speaks_for_its_host
from disttrain.worlds.drift import Drift
from disttrain.worlds.process.differences import refuse_differences
from disttrain.worlds.shards import HostHolders, division_of
from disttrain.worlds.torch_world import TorchLane, TorchWorld

STEPS_TO_NOTICE = 3
"""The step of any optimizer by which some matrices must have been found."""
NO_MATRICES = (
    "{kind} makes its step {steps}, and no optimizer has stepped a matrix of a model in DDP, FSDP2 or DeepSpeed, so nothing gets "
    "{name}: let AdamW step that model's own parameters, and not copies of them, or remove optimizer.name"
)
WORKS = (
    "{name} works inside the program's {kind}, at its rate. It updates these weights: {ours}. These keep their update: "
    "{others}. {blocks}This process needs {state} more, and a further {in_a_step} during a step"
)
BY_HOSTS = "Each host takes its own rows of a sharded matrix as a matrix. "
AS_WHOLES = "Sharded matrices are updated as wholes, and so travel between the hosts uncompressed. "


class _SteppedParameter(NamedTuple):
    """A parameter of a model. It has ``pieces`` for each process that shards it, unless it keeps AdamW's update."""

    name: str
    role: Role
    parameter: nn.Parameter
    pieces: Sequence[MatrixPiece]


class _Updated:
    """The matrices of one model in one optimizer. ``replicas`` are the processes that must keep equal pieces of them."""

    def __init__(self, updates: MatrixUpdates, parameters: dict[str, Tensor], replicas: TorchWorld | None) -> None:
        self.updates = updates
        self._parameters = parameters
        self._drift = None if replicas is None or replicas.size == 1 else Drift(replicas, parameters)
        self._steps = 0

    def after_step(self, optimizer: Optimizer, have_all_stepped: bool) -> None:
        """Unlike processors round products differently, so replicas are compared now and then."""
        self.updates.after_step(optimizer)
        self._steps += 1
        if self._drift is not None and have_all_stepped and self._steps % self._drift.steps_between == 0:
            weights = {name: shard_of(each) for name, each in self._parameters.items()}
            amplifying: Any = SimpleNamespace(param_groups=[{"params": list(weights.values())}])  # unlike AdamW itself
            self._drift.watch(weights)
            self._drift.check(self._steps, list(weights.values()), self.updates.state, amplifying)


class OtherOptimizer:
    """Watches all optimizers of a process, until ``undo`` is closed, except while a Trainer has an optimizer of ours.

    Attributes:
        timing: returns the context of the work that it adds to a step.
    """

    timing: Callable[[], AbstractContextManager[None]] = nullcontext

    def __init__(self, config: OptimizerConfig, setup: RouteSetup, is_in_a_trainer: Callable[[], bool], undo: ExitStack) -> None:
        self._is_in_a_trainer = is_in_a_trainer
        self._given = config
        self._setup = setup
        self._models = WeakKeyDictionary[nn.Module, None]()  # DDPs, sharded modules and engines, in the order of their coming
        self._updated = WeakKeyDictionary[Optimizer, list[_Updated]]()
        self._trained = WeakKeyDictionary[Optimizer, set[int]]()
        self._doubted = WeakKeyDictionary[Optimizer, set[int]]()  # of other classes, with the ids of their matrices
        self._adams = WeakSet[Optimizer]()
        self._steps = WeakKeyDictionary[Optimizer, int]()
        self._has_found = False
        watch_steps(self._before_step, self._after_step, undo)

    @property
    def _config(self) -> MatrixOptimizerConfig:
        return for_a_programs_adamw(self._given)

    def check(self) -> None:
        """Raises a UserError for settings that only a Trainer could take."""
        for_a_programs_adamw(self._given)

    def meet(self, model: nn.Module) -> None:
        self._models[model] = None

    def meet_an_engine(self, engine: Any) -> None:
        if engine.basic_optimizer is not None:
            refuse_other_steps(engine, self._config.name)
            refuse_other_optimizers(engine.basic_optimizer, self._config.name)
            self._models[engine] = None

    def _before_step(self, optimizer: Optimizer) -> None:
        if self._is_in_a_trainer():
            return
        if self._updated.get(optimizer, True):  # one that is known to have no matrix of ours may be recorded
            refuse_a_captured_step(self._given.name)
        if is_capturing():
            return
        if is_an_adam(optimizer):
            self._adams.add(optimizer)
        if any(group.get("lr", 1) for group in optimizer.param_groups):
            with ending_with_the_message():
                self._follow(optimizer)
        for each in self._updated.get(optimizer, ()):
            with self.timing():
                each.updates.before_step(optimizer)

    def _follow(self, optimizer: Optimizer) -> None:
        """Begins anew whenever a loop trains other parameters. DeepSpeed shows its optimizer one partition at a time."""
        is_of_an_engine = any(getattr(model, "basic_optimizer", None) is optimizer for model in self._models)
        trained = set() if is_of_an_engine else stepped_ids(optimizer)
        if self._trained.get(optimizer) != trained:
            self._trained[optimizer] = trained
            self._updated[optimizer] = list(self._begin(optimizer))
            self._has_found |= bool(self._updated[optimizer])
        steps = self._steps[optimizer] = self._steps.get(optimizer, 0) + 1
        is_innermost = is_an_adam(optimizer) or not self._adams  # a container's own rate may not follow a warm-up
        if steps >= STEPS_TO_NOTICE and is_innermost and not self._has_found:
            raise UserError(NO_MATRICES.format(kind=type(optimizer).__name__, steps=steps, name=self._given.name))

    def _after_step(self, optimizer: Optimizer) -> None:
        if self._is_in_a_trainer():
            return
        matrices = self._doubted.pop(optimizer, None)
        if matrices and matrices.difference(*map(stepped_ids, self._adams)):  # it is no container of AdamWs, as torchtitan has
            with ending_with_the_message():
                refuse_other_optimizers(optimizer, self._given.name)
        updated = self._updated.get(optimizer, ())
        have_all_stepped = not any(isinstance(each, DistributedDataParallel) and is_in_join(each) for each in self._models)
        for each in updated:
            with self.timing():
                each.after_step(optimizer, have_all_stepped)

    # --- an optimizer's first step -------------------------------------------------------------------------------------

    def _begin(self, optimizer: Optimizer) -> Iterator[_Updated]:
        inner = {part for model in self._models for part in model.modules() if part is not model}
        for model in [each for each in self._models if each not in inner]:
            trained = list(self._trained_in(model, optimizer))
            by_processes = defaultdict[tuple[Any, Any], list[_SteppedParameter]](list)
            for each in trained:
                if each.pieces:
                    is_own = each.name in ignored_by(model)  # as each worker's own experts are
                    by_processes[(None, None) if is_own else _groups_of(model, each.parameter)].append(each)
            if by_processes and not is_an_adam(optimizer) and type(optimizer).__name__ != "ZeroRedundancyOptimizer":
                matrices = {id(each.parameter) for each in trained if each.pieces}
                self._doubted.setdefault(optimizer, set()).update(matrices)
            elif by_processes:
                refuse_other_optimizers(optimizer, self._given.name)
                updated = [self._updates_for(alike, *groups) for groups, alike in by_processes.items()]
                self._announce(optimizer, trained, updated, any(sharing for sharing, _ in by_processes))
                yield from updated

    def _trained_in(self, model: Any, optimizer: Optimizer) -> Iterator[_SteppedParameter]:
        """Yields those of a model's parameters that the ``optimizer`` steps."""
        is_an_engine = engine_in(model) is not None
        if not is_an_engine:
            reshard(model)  # after a pass without gradients, FSDP2 shows other tensors than the optimizer has
        pieces = defaultdict[Tensor, list[MatrixPiece]](list)
        if is_an_engine and model.basic_optimizer is optimizer:
            for each in (each for rank in range(dist.get_world_size()) for each in stepped_ranges(model, rank)):
                pieces[each[0]].append(MatrixPiece(*each[1:]))
        stepped = set(map(id, pieces)) if is_an_engine else stepped_ids(optimizer)
        if stepped.isdisjoint(map(id, model.parameters())):
            return
        config = self._config
        groups = config.groups(model.module if is_an_engine or isinstance(model, DistributedDataParallel) else model)
        for pattern in config.split:
            if not any(fnmatchcase(name, pattern) for group in groups for name, _ in group["params"]):
                raise UserError(f"split: no matrix is called {pattern!r}")
        for group in groups:
            for name, parameter in (each for each in group["params"] if id(each[1]) in stepped):
                shape = whole_shape(parameter)
                is_a_vector = len(shape) < 2 or (group["role"] == "other" and 1 in shape[-2:])  # as a ViT's class token is
                is_a_matrix = group["role"] in config.matrix_roles and not is_a_vector
                own = (pieces.get(parameter) or pieces_of(name, parameter, group["role"])) if is_a_matrix else []
                yield _SteppedParameter(name, group["role"], parameter, own)

    def _updates_for(self, trained: Sequence[_SteppedParameter], sharing: Any, replicating: Any) -> _Updated:
        """All processes of both groups must call it."""
        config = self._config
        device = trained[0].pieces[0].tensor.device
        worlds = [None if group is None else connect(group, device, self._setup)[0] for group in (sharing, replicating)]
        dtype = ChosenDtype.on(device)
        for world in filter(None, worlds):
            refuse_differences(world, "optimizer", config.model_dump(mode="json"), "Give every host the same settings")
            dtype = dtype.agreed(world)
        if getattr(config, "ns_dtype", None) == AUTO:
            config = config.model_copy(update={"ns_dtype": dtype.dtype})
        sharers, replicas = worlds
        holders = (
            None if sharers is None else HostHolders.of(self._lane_of_this_host(sharers), dist.get_process_group_ranks(sharing))
        )
        by_holder = [
            [
                matrix
                for name, role, parameter, pieces in trained
                for matrix in matrices_in(name, whole_shape(parameter), role, pieces[member], config)
            ]
            for member in (holders.members if holders else [0])
        ]
        if sharers is not None and replicas is not None:
            layout = {"the hosts of a replica's processes": sharers.hosts.numbers}
            refuse_differences(replicas, "blocks", layout, "Give all hosts equally many processes")
        parameters: dict[str, Tensor] = {each.name: each.parameter for each in trained}
        return _Updated(MatrixUpdates(config, by_holder, holders), parameters, replicas)

    def _lane_of_this_host(self, world: TorchWorld) -> TorchLane:
        """A ``strategy.group_size`` says which processes have a fast link, in place of their hosts."""
        hosts = list(world.hosts.numbers or [0] * world.size)
        if size := getattr(self._setup.config, "group_size", None):
            order = world.hosts.ranks_by_host(size) or list(range(world.size))
            hosts = [order.index(rank) // size for rank in range(world.size)]
        if self._config.whole_matrices:
            hosts = [0] * world.size
        members = [[rank for rank, other in enumerate(hosts) if other == host] for host in dict.fromkeys(hosts)]
        lanes = [world.lane(f"matrices inside {ranks[0]}", ranks, in_step=True) for ranks in members]
        return next(lane for lane in lanes if isinstance(lane, TorchLane))

    def _announce(
        self, optimizer: Optimizer, trained: Sequence[_SteppedParameter], updated: Sequence[_Updated], has_shards: bool
    ) -> None:
        entries = [Counter[Role](), Counter[Role]()]
        for each in trained:
            entries[not each.pieces][each.role] += prod(whole_shape(each.parameter))
        ours, others = (", ".join(f"{count:,} of the role {role}" for role, count in each.items()) or "none" for each in entries)
        state = readable_bytes(sum(each.updates.state_bytes for each in updated))
        in_a_step = readable_bytes(sum(each.updates.step_bytes for each in updated))
        if speaks_for_its_host():
            blocks = AS_WHOLES if self._config.whole_matrices else BY_HOSTS
            roles = {"ours": ours, "others": others, "blocks": blocks if has_shards else ""}
            logger.info(
                WORKS.format(name=self._given.name, kind=type(optimizer).__name__, state=state, in_a_step=in_a_step, **roles)
            )


def _groups_of(model: Any, parameter: Any) -> tuple[Any, Any]:
    """Returns the process group that shards a parameter, and the one that replicates it. Each may be None."""
    if isinstance(model, DistributedDataParallel):
        return None, model.process_group
    if engine_in(model) is not None:
        return dist.group.WORLD, None
    if not is_sharded(parameter):
        return None, None
    mesh, division = parameter.device_mesh, division_of(parameter)
    copies = [axis for axis, each in enumerate(parameter.placements) if each.is_replicate() and mesh.size(axis) > 1]
    return division and mesh.get_group(division[0].mesh_axis), mesh.get_group(copies[0]) if copies else None
