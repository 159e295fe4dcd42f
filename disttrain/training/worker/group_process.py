"""``strategy.inner=fsdp``: FSDP shards a model over the members of a replica group, and each member stays a worker of its own.

A replica group is a few workers that train one copy of the model, and ``lane`` is their process group. Begin with
:func:`attach_sharded`. The step itself is in ``driver/stepping.py``, which calls the methods of :class:`GroupShards`.

Unlike in ``driver/sharded/``, no process gets whole parameters: the strategy's flat vector is a copy of a member's own shards.
It exchanges them over its own link, with the workers that have the same rank in the other groups. So a payload depends on the
size of the groups, and nothing that needs whole matrices in a round can work. Frozen parameters stay whole, and may have 4 bits.
"""

import copy
from collections.abc import Callable, Collection, Iterator
from contextlib import AbstractContextManager, contextmanager
from typing import Any

import torch
from torch import Tensor, nn
from torch.distributed.device_mesh import DeviceMesh
from torch.distributed.fsdp import FSDPModule
from torch.optim import Optimizer

from disttrain.core.admission import admit
from disttrain.core.dtensors import gathered, reshard, shard_of
from disttrain.core.errors import UserError
from disttrain.core.hashes import checksum
from disttrain.core.log import logger
from disttrain.core.parameters import Layout, check_alike, lay_out
from disttrain.core.products import lengths
from disttrain.driver.attachment import Attachment
from disttrain.driver.model_state.constraints import write_lifetime_steps
from disttrain.driver.model_state.weights import ModelWeights, Overwrite
from disttrain.driver.sharded.constraints import ShardConstraints
from disttrain.driver.sharded.writes import NOT_ALIKE, ShardWrites
from disttrain.routes.base import Route
from disttrain.routes.fsdp2 import building
from disttrain.routes.fsdp2.counting import count_exchanges
from disttrain.routes.fsdp2.unused import reduce_unused_parameters
from disttrain.strategies.local_updates.engine import LocalUpdates
from disttrain.strategies.local_updates.fragments import Fragment
from disttrain.strategies.roles import rounds_of
from disttrain.worlds.around import WorldWrapper
from disttrain.worlds.host_world import HostWorld
from disttrain.worlds.model_part import ModelPart
from disttrain.worlds.process_groups import keep_for
from disttrain.worlds.same_start import logs_for_host, sync_initial_state
from disttrain.worlds.torch_world import TorchWorld
from disttrain.worlds.world import World


class _OwnRows(ModelPart):
    """The strategy's ``world.part``, which answers its questions about the whole model. A member has some rows of each matrix."""

    has_all_rows = False

    def __init__(self, members: TorchWorld) -> None:
        self._members = members

    def length(self, fragment: Fragment, vector: Tensor) -> Tensor:
        """Returns the Euclidean norm of ``vector`` over all members' shards. Every member must call it."""
        return (self._members.mean(lengths(vector).square()) * self._members.size).sqrt()

    def norms(self, **vectors: Tensor) -> dict[str, float]:
        """Returns no norms for the strategy's metrics, because each would take a collective."""
        return {}


class GroupShards(ModelWeights):
    """The weights of a module of which each member of a group has a shard of every trainable parameter.

    All members must call the module equally often, in training and in evaluation. ``module`` is sharded over ``lane``. ``whole``
    is an unsharded copy with empty trainable parameters, which :meth:`close` fills.

    ``_writes`` tells a script's changes of the shards from ours, which ``after_a_move()`` reports to it.

    Attributes:
        x: ``[1, d]``, a copy of this worker's shards, laid out by ``layout``.
    """

    is_whole = False

    def __init__(self, module: nn.Module, strategy: LocalUpdates, lane: TorchWorld, whole: nn.Module) -> None:
        super().__init__(module, strategy)
        self._group = lane
        self._empty_copy = whole
        self._trained = [p for p in module.parameters() if p.requires_grad]
        self.x = strategy.x
        self.layout = strategy.layout
        self._views = [view for _, view in self.layout.named(self.x[0])]
        self._writes = ShardWrites(module, lambda: list(map(shard_of, self._trained)), self.undo)
        self._constraints = ShardConstraints(strategy, {name: p for name, p in module.named_parameters() if p.requires_grad})
        self._runs_a_script = False

    def register_optimizer(self, optimizer: Optimizer, wrappers: Collection[Optimizer]) -> None:
        super().register_optimizer(optimizer, wrappers)
        self._num_groups = len(optimizer.param_groups)

    def serve_a_script(self, also_exchanges: Callable[[int], bool]) -> bool:
        """Turns on the checks for loaded or overwritten weights. Workers must still make equally many steps."""
        self._runs_a_script = True
        return False

    def widen_if_needed(self, step: int) -> bool:
        if len(self.optimizer.param_groups) != self._num_groups:
            raise UserError("strategy.inner=fsdp has sharded the parameters already: add none later, or use inner=zero1")
        return False

    @contextmanager
    def accumulating(self) -> Iterator[None]:
        """Context in which backward does not reduce the gradients inside the group, like DDP's ``no_sync()``."""
        assert isinstance(self.module, FSDPModule)
        self.module.set_requires_gradient_sync(False)
        try:
            yield
        finally:
            self.module.set_requires_gradient_sync(True)

    @contextmanager
    def live(self) -> Iterator[None]:
        """Context in which ``x`` holds the live shards. Changes of ``x`` are copied to them at the end."""
        reshard(self.module)
        self._read_shards()
        before = self.x._version
        yield
        if self.x._version != before:
            self._write_shards()

    def _read_shards(self) -> None:
        for view, parameter in zip(self._views, self._trained, strict=True):
            view.copy_(shard_of(parameter))

    def _write_shards(self) -> None:
        for view, parameter in zip(self._views, self._trained, strict=True):
            shard_of(parameter).copy_(view)
        self._writes.after_a_move()

    def holding(self, parameters: Tensor) -> AbstractContextManager[None]:
        """Context in which the shards hold ``parameters``, which are laid out as ``x``."""

        def show() -> None:
            with self.live():
                self.x.copy_(parameters)

        return self._writes.showing(show)

    # --- weights that a script writes --------------------------------------------------------------------------------

    def _was_written_anywhere(self, world: World) -> bool:
        """Returns whether the script has replaced weights on any worker of ``world`` since the last step. All must call it."""
        return bool(world.gather(torch.tensor([[self._writes.written]], device="cpu")).any())

    def are_the_result(self, has_all_steps: bool) -> bool:
        """After the last step, a write in place counts as a load. It may show in only one member's shards, so all are asked."""
        if self._runs_a_script and has_all_steps:
            return self._was_written_anywhere(self._group)
        return self._writes.was_loaded

    def before_step(self, step: int) -> bool:
        """In a script's first step, this checks that all groups start from the same weights."""
        self._constraints.before_step()
        self._writes.before_step(write_lifetime_steps(self.strategy))
        if self._runs_a_script and step == 1 and not self._groups_are_alike():
            raise UserError("the groups have different weights before the first step, and strategy.inner=fsdp sends no whole "
                            "models: load the same on all workers, or load them before prepare()")  # fmt: skip
        return super().before_step(step)

    def after_step(self, step: int, advance: Callable[[], None]) -> None:
        self._writes.after_a_move()  # the optimizer's change of the shards is no write by the script
        with self.live():
            advance()
        if self._runs_a_script:
            self._constraints.after_step()

    @torch.no_grad()
    def merge(self, catch_up: Callable[[], None], overwrite_weights: Overwrite) -> None:
        """Ends with the strategy's result, within a script's bounds and masks."""
        if not self._runs_a_script:
            super().merge(catch_up, overwrite_weights)
            return
        with self.keeping_loaded_weights():
            self._constraints.finish_in_shards(overwrite_weights, self._moving)

    @contextmanager
    def _moving(self) -> Iterator[None]:
        reshard(self.module)
        yield
        self._writes.after_a_move()

    @contextmanager
    def keeping_loaded_weights(self) -> Iterator[None]:
        """Keeps them only if all groups have the same."""
        world = self.world
        was_written = self._runs_a_script and self._was_written_anywhere(world)
        if was_written and self._groups_are_alike():
            self._writes.set_aside()
        elif was_written and logs_for_host(world):
            logger.warning(NOT_ALIKE)
        yield
        self._writes.restore_copy()  # restores that copy, if there is one

    def restore(self, saved: dict[str, Any]) -> None:
        self._writes.begin_anew()
        self._constraints.after_step()

    def _groups_are_alike(self) -> bool:
        """Brings ``x`` up to date, and returns whether all groups have the same weights. All workers must call it."""
        with self.live():
            # [groups, members]: the workers in one column hold the same shards.
            sums = self.world.gather(torch.tensor([[checksum(self.x)]], device="cpu")).view(-1, self._group.size)
        return bool((sums == sums[0]).all())

    # --- the whole model ---------------------------------------------------------------------------------------------

    def norm(self, gradients: list[Tensor]) -> Tensor:
        """Returns the Euclidean norm of the whole model's gradients. Every member must call it."""
        own = nn.utils.get_total_norm([shard_of(gradient) for gradient in gradients])
        return (self._group.mean(own.square().view(1, 1)) * self._group.size).sqrt().squeeze()

    def close(self) -> ModelWeights:
        """Gathers the shards into a module like the user's with whole parameters. Every member must call it."""
        super().close()
        reshard(self.module)
        whole = self._empty_copy
        parameters = dict(self.module.named_parameters())
        buffers = dict(self.module.named_buffers())
        for name, parameter in whole.named_parameters():
            parameter.data = gathered(parameters[name].detach())
        for name, buffer in whole.named_buffers():
            if buffer is not buffers[name]:
                buffer.copy_(buffers[name])
        return ModelWeights(whole.train(self.module.training), self.strategy)


def attach_sharded(
    module: nn.Module, strategy: LocalUpdates, world: TorchWorld, seed: int = 0, rounded: bool = False
) -> Attachment:
    """Shards ``module`` inside this worker's group, and begins ``strategy`` with the shards. See :func:`shard` for ``rounded``.

    The module may be on the CPU and too large for the GPU, to which it moves block by block, each sharded at once. The
    optimizer must be built after this call, because it replaces the module's parameters.
    """
    admit(module, will_be_sharded=True)
    check_alike([(name, p) for name, p in module.named_parameters() if p.requires_grad])
    sync_initial_state(module, world)
    # The strategy would form its groups in begin(). FSDP needs this worker's group before that.
    strategy.groups = HostWorld(world, rounds_of(strategy).group_size, has_shards=True)
    lane = strategy.groups.inside[0]  # there is a lane for each group with a worker in this process, so exactly one
    assert isinstance(lane, TorchWorld)
    whole = _empty_copy_of(module)
    shard(module, lane, rounded)
    x, layout = _vector_of_shards(module)
    world_of_shards = WorldWrapper(world)
    world_of_shards.part = _OwnRows(lane)
    strategy.begin(x, layout, world_of_shards, seed)
    return Attachment(GroupShards(module, strategy, lane, whole), Route(world))


def _vector_of_shards(module: nn.Module) -> tuple[Tensor, Layout]:
    """Returns a flat copy ``[1, d]`` of this member's shards of the trained parameters, and its layout."""
    shards = [(name, shard_of(p)) for name, p in module.named_parameters() if p.requires_grad]
    layout = lay_out(shards)
    _, first_shard = shards[0]
    x = first_shard.new_zeros(1, layout.d)
    for (_, view), (_, values) in zip(layout.named(x[0]), shards, strict=True):
        view.copy_(values)
    return x, layout


def _empty_copy_of(module: nn.Module) -> nn.Module:
    """Copies a module with empty trainable parameters; shares buffers and frozen parameters, which are not sharded."""
    # deepcopy takes whatever its memo has under an object's id as that object's copy.
    memo: dict[int, Any] = {id(tensor): tensor for tensor in (*module.buffers(), *module.parameters())}
    memo |= {id(p): nn.Parameter(p.new_empty(0)) for p in module.parameters() if p.requires_grad}
    return copy.deepcopy(module, memo)


def shard(module: nn.Module, lane: TorchWorld, rounded: bool) -> None:
    """Shards a module's trained parameters over a lane. If ``rounded``, for autocast, blocks are gathered in bfloat16."""
    assert lane.group is not None
    keep_for(module, lane.group)
    frozen = {p for p in module.parameters() if not p.requires_grad}
    for whole in (*frozen, *module.buffers()):
        whole.data = whole.data.to(lane.device)
    # The mesh needs a unique name. Torch 2.9 caches meshes by ranks and names, and would reuse an earlier run's destroyed group.
    mesh = DeviceMesh.from_group(lane.group, lane.device.type, mesh_dim_names=(lane.group.group_name,))
    building.shard(module, mesh, ignored=frozen)
    reduce_unused_parameters(module)
    count_exchanges(module, mesh, lane.traffic, rounded)


def blocks_of(module: nn.Module) -> list[nn.Module]:
    """Returns the blocks that have something to shard here, where frozen parameters stay whole."""
    return [block for block in building.blocks_of(module) if any(p.requires_grad for p in block.parameters())]
