"""A compressed mean in which a group of processes, usually those of a host, sends its gradient only once.

A plan fuses many gradients into each ``Stack``, which is compressed as one tensor. It cuts a stack into equal parts, one for
every local rank of the group. Under ``row_column``, a stack consists of tiles (`compression/messages/plan.py`), and a worker that
sends alone counts as a group of one. Each process averages its part with the same local rank of the other groups, by a
:class:`CompressedMean` of its own: see `pipelines.py`. So the states of error feedback are divided among the processes.

With two phases (`reducers.py`), each group is also the server of a slice of every part: it averages that slice, and compresses
the mean again. The bytes that a group sends then grow neither with its members nor with the groups.
"""

from collections.abc import Mapping, Sequence
from enum import Enum, auto

import torch
from torch import Tensor

from disttrain.compression.base import is_built_in
from disttrain.compression.feedback.compact_error import CODE, CompactEF14
from disttrain.compression.feedback.states import States, is_expendable
from disttrain.compression.means.compressed_mean import CompressedMean, CompressedMeanConfig
from disttrain.compression.means.gradient_mean import GradientMean, StepOptions
from disttrain.compression.means.pipelines import ByParts, MeanInPlace, OnCopies
from disttrain.compression.means.reducers import SERVER_ERROR, Exchange, TwoPhase
from disttrain.compression.messages.by_width import FLAT, Stacking
from disttrain.compression.messages.plan import MessagePlan, Tiling
from disttrain.compression.messages.stacks import TileStack
from disttrain.compression.row_column import on_gpu
from disttrain.compression.row_column.compressor import RowColumn, RowColumnInTiles
from disttrain.core.parameters import Layout, ParameterSlice
from disttrain.worlds.group_lanes import GroupLanes
from disttrain.worlds.parts import Parts


class Packing(Enum):
    """How parameters are joined before they are compressed."""

    APART = auto()
    BY_WIDTH = auto()
    TILES = auto()


def packing_for(config: CompressedMeanConfig) -> Packing:
    """Returns the packing of a new run's gradients. A user's subclass of ``row_column`` would not know tiles."""
    is_row_column = type(config.compressor) is RowColumn and config.mean_compressor == config.compressor
    return Packing.TILES if is_row_column else Packing.BY_WIDTH


def plan_for(
    config: CompressedMeanConfig, layout: Layout, whole: Layout, num_parts: int, num_servers: int, packing: Packing
) -> MessagePlan:
    if packing is Packing.TILES:
        return Tiling(layout, whole, num_parts, num_servers, _compressor_of_tiles(config).bits)
    return stacking_for(config, layout, whole, num_parts, num_servers, joins=packing is Packing.BY_WIDTH)


def _compressor_of_tiles(config: CompressedMeanConfig) -> RowColumnInTiles:
    """Under another compressor, tiles only hold a checkpoint's states, whose layout is the same for all bits."""
    return RowColumnInTiles(bits=config.compressor.bits if isinstance(config.compressor, RowColumn) else 4)


def _for_the_stacks(config: CompressedMeanConfig, plan: MessagePlan) -> CompressedMeanConfig:
    return config.model_copy(update={"compressor": _compressor_of_tiles(config)}) if isinstance(plan, Tiling) else config


def stacking_for(
    config: CompressedMeanConfig, layout: Layout, whole: Layout, num_parts: int, num_servers: int, joins: bool = True
) -> Stacking:
    """Returns the stacks of a process's ``layout``, which has the parameters of the ``whole`` model, or their shards.

    Only ``row_column`` gives each row a scale of its own. Under other compressors, a large parameter could drown a small one in
    the same stack, so each stays alone. ``joins=False`` keeps each alone under ``row_column`` too, to match states that were
    saved like that.
    """
    compressor = config.compressor
    shapes = {param.name: param.shape for param in whole.params}

    def width_of(param: ParameterSlice) -> int | None:
        if not joins or not isinstance(compressor, RowColumn):
            return None
        return compressor.columns_for(shapes[param.name]) or FLAT

    return Stacking(layout, width_of, num_parts, num_servers)


def exchange_between(config: CompressedMeanConfig, whole: Layout, group_size: int, num_groups: int) -> Exchange:
    """Returns the exchange between groups. It follows from the whole model, so all local ranks take the same."""
    parts = [ParameterSlice(param.name, Parts.of(param.shape, group_size).shape, 0) for param in whole.params]
    return CompressedMean(config).exchange_for(parts, num_groups, config.reducer)


def _planned(
    config: CompressedMeanConfig,
    layout: Layout,
    whole: Layout,
    group_size: int,
    num_parts: int,
    num_groups: int,
    packing: Packing,
) -> tuple[MessagePlan, Exchange]:
    """Returns a process's messages, and their exchange. The number of phases does not depend on the ``packing``."""
    exchange = exchange_between(config, whole, group_size, num_groups)
    has_two_phases = isinstance(exchange, TwoPhase)
    plan = plan_for(config, layout, whole, num_parts, num_groups if has_two_phases else 1, packing)
    if packing is Packing.TILES:
        exchange = CompressedMean(_for_the_stacks(config, plan)).exchange_for(
            (), num_groups, "two_phase" if has_two_phases else "gather"
        )
    return plan, exchange


def group_wire_bytes(config: CompressedMeanConfig, layout: Layout, group_size: int, num_groups: int) -> int:
    """Returns the bytes that a group of workers with whole models sends to the others in a step."""
    packing = packing_for(config)
    plan, exchange = _planned(config, layout, layout, group_size, group_size, num_groups, packing)
    sent = layout if group_size == 1 and packing is not Packing.TILES else plan.part_layout
    return group_size * exchange.wire_bytes(sent.params, num_groups)


class GroupedMean(GradientMean):
    """Averages gradients in the messages of a plan, and keeps the states. All workers count equally.

    A real process has one local rank in its group, and a simulation has all. ``group_lanes`` has the lanes of
    ``group_lanes.num_groups`` groups, with ``group_lanes.size`` processes each.
    """

    def __init__(
        self,
        config: CompressedMeanConfig,
        group_lanes: GroupLanes,
        layout: Layout,
        whole: Layout,
        x: Tensor,
        seed: int,
        packing: Packing,
    ) -> None:
        self._group_lanes = group_lanes
        self._layout = layout
        self._device = x.device
        self.plan, exchange = _planned(
            config, layout, whole, group_lanes.size, group_lanes.num_parts, group_lanes.num_groups, packing
        )
        config = _for_the_stacks(config, self.plan)
        self.means = {local_rank: CompressedMean(config) for local_rank in group_lanes.across}
        for local_rank, mean in self.means.items():
            sizes = {stack.name: stack.sizes_in_a_part(self.plan.parts(stack), local_rank) for stack in self.plan.stacks}
            mean.begin(
                self.plan.part_layout, group_lanes.across[local_rank], x.dtype, x.device, seed, exchange=exchange, joined=sizes
            )
        self._first = next(iter(self.means.values()))  # answers what is equal at all local ranks
        # For each local rank and message, whether its latest exchange was finite. A message goes by the name of its first stack.
        self._finite: dict[int, dict[str, Tensor]] = {local_rank: {} for local_rank in self.means}
        self._has_copies = packing is Packing.TILES and group_lanes.num_parts == 1
        self._by_parts = (OnCopies if self._has_copies else ByParts)(group_lanes, self.plan, self._across)
        self._in_place: MeanInPlace | None = None
        if packing is Packing.TILES:
            self._prepare_kernels(x)
            if group_lanes.num_parts == 1 and self._first.is_stateless:
                has_two_phases = isinstance(exchange, TwoPhase)
                self._in_place = MeanInPlace(group_lanes.across[0], self.plan, config.compressor, has_two_phases, self._finite[0])

    def _prepare_kernels(self, x: Tensor) -> None:
        rule = self._first.feedback
        geometries = [stack.geometry for stack in self.plan.stacks if isinstance(stack, TileStack)]
        if isinstance(rule, CompactEF14):
            geometries += [geometry._replace(bits=CODE.bits) for geometry in geometries]
        on_gpu.prepare(x.device, geometries, x.dtype, rule.local if rule.recurrence is not None else ())

    def begin_step(self, options: StepOptions) -> None:
        self.options = options
        self._pipeline = self._in_place if self._in_place is not None and options.is_compressed else self._by_parts

    def reduce(self, params: Sequence[ParameterSlice], gradients: Sequence[Tensor]) -> list[Tensor]:
        return self._pipeline.reduce(params, gradients)

    def reduce_(self, params: Sequence[ParameterSlice], gradients: Sequence[Tensor]) -> None:
        self._pipeline.reduce_(params, gradients)

    def _across(
        self, local_rank: int, params: Sequence[ParameterSlice], own: Sequence[Tensor], is_complete: bool
    ) -> Sequence[Tensor]:
        """Averages one local rank's parts over the groups. It runs as a job of the lane between them."""
        mean = self.means[local_rank]
        lane = self._group_lanes.across[local_rank]
        is_compressed, may_be_unused, scale, _ = self.options
        widened = [part.to(mean.dtype) for part in own]
        vectors = widened if scale is None else [part / scale for part in widened]
        if is_compressed:
            means, finite, _ = mean.exchange_update(
                lane, params, vectors, may_be_unused=may_be_unused, overwrites=self._has_copies, is_final=is_complete
            )
        else:
            means, finite, _ = mean.exchange_plainly(lane, params, vectors)
        self._finite[local_rank][params[0].name] = finite
        if scale is None:
            return means
        if is_built_in(mean.feedback):
            return [part.mul_(scale) for part in means]
        return [part * scale for part in means]  # a user's rule may have returned its own states

    def end_step(self) -> tuple[Tensor, None]:
        """Compares the flags of all parts, so all processes must call it."""
        true = torch.ones((), dtype=torch.bool, device=self._device)
        flags = {local_rank: torch.stack([true, *by_message.values()]).all() for local_rank, by_message in self._finite.items()}
        return self._group_lanes.all_true(flags) if self._group_lanes.inside else flags[0], None

    def commit_step(self) -> None:
        for mean in self.means.values():
            mean.advance()

    @property
    def exchanges(self) -> Tensor:
        return self._first.exchanges

    @property
    def wire_bytes(self) -> int:
        """The bytes that a group sends to the others."""
        return self._group_lanes.size * self._first.wire_bytes

    @property
    def description(self) -> str:
        return self._first.description

    # --- states ------------------------------------------------------------------------------------------------------

    @property
    def shared(self) -> States:
        """The states for a checkpoint that are equal on all workers. Each local rank has another part, so only the counter is."""
        return {"exchanges": self.exchanges}

    @property
    def local(self) -> States:
        """All other states, even EF21's mean estimate. The 0 in a name such as "error.0" counts this process's local ranks."""
        means = enumerate(self.means.values())
        return {f"{kind}.{index}": state for index, mean in means for kind, state in mean.states.items()}

    def adopt(self, saved: Sequence[Mapping[str, Tensor]]) -> None:
        """Resumes with another number of groups, but the same stacks. ``saved`` has the workers' states, group by group."""
        for local_rank, mean in self.means.items():
            peers = [without_index(each) for each in saved[local_rank :: self._group_lanes.size]]
            for kind in mean.memory.now.keys() - set(mean.local_kinds):  # these are equal among the peers
                mean.memory.now[kind].copy_(peers[0][kind])
            mean.adopt(peers)

    def has_the_stacks_of(self, plan: MessagePlan) -> bool:
        return plan.stacks == self.plan.stacks

    def load_whole(self, states: Mapping[str, Tensor]) -> None:
        """Resumes with other stacks: gives each local rank its part of the ``states [1, numel]`` from :func:`whole_states`."""
        self.load_states({kind: _by_name(self._layout, whole) for kind, whole in states.items()})

    def load_states(self, states: Mapping[str, Mapping[str, Tensor]]) -> None:
        """Gives each local rank its part of ``states [1, entries]``, by kind and by parameter. Server errors are left out."""
        for kind in states.keys() & self._first.memory.now.keys() - {SERVER_ERROR}:
            vectors = states[kind]
            for stack, part in zip(self.plan.stacks, self.plan.part_layout.params, strict=True):
                cut_up = self.plan.parts(stack).cut(stack.read(vectors))
                for local_rank, mean in self.means.items():
                    mean.memory.of(part)[kind].copy_(cut_up[:, local_rank])

    # --- the states of a sharded process, by parameter -----------------------------------------------------------------

    def _by_parameter(self, state: Tensor) -> States:
        """Copies each parameter's entries out of a ``state``. A sharded process does not cut its stacks into parts."""
        copies = {param.name: state.new_empty(len(state), param.numel, device="cpu") for param in self._layout.params}
        for stack, part in zip(self.plan.stacks, self.plan.part_layout.params, strict=True):
            stack.write(copies, part.flat(state).cpu())
        return copies

    def states_by_parameter(self) -> dict[str, States]:
        """Returns each kind of state for each parameter's shard, in a form that depends on no stack.

        Checkpoints store them like this. States that may restart from zero are left out. All are copies on the CPU, and the
        server errors have zeros in the slices that other groups average.
        """
        states = {kind: state for kind, state in self._first.memory.now.items() if not is_expendable(kind)}
        if SERVER_ERROR in states:
            states[SERVER_ERROR] = self._first.server_errors.spread()
        return {kind: self._by_parameter(state) for kind, state in states.items()}

    def load_server_errors(self, errors: Mapping[str, Tensor]) -> None:
        """Restores the servers' errors of :meth:`states_by_parameter`, after the other states. The stacks may have changed."""
        spread = torch.zeros(1, self.plan.part_layout.d, dtype=self._first.dtype, device="cpu")
        for stack, part in zip(self.plan.stacks, self.plan.part_layout.params, strict=True):
            part.flat(spread).copy_(stack.read(errors))
        self._first.server_errors.restore(spread)


def whole_states(
    saved: Sequence[Mapping[str, Tensor]], config: CompressedMeanConfig, layout: Layout, plan: MessagePlan
) -> States:
    """Joins the states that workers have ``saved`` for the parts of a ``plan``, and averages them over the groups.

    The results ``[1, numel]`` have one parameter after another, so a run with any groups can resume from them. Under rules like
    EF21 (``rule.means``), each worker's estimate becomes the mean estimate. Under others, the server errors are added to the
    error.
    """
    rule = config.feedback
    compressor = _for_the_stacks(config, plan).compressor
    group_size = plan.num_parts
    params = plan.part_layout.params
    workers = [without_index(states) for states in saved]

    def of_all_workers(kind: str) -> Tensor:
        """Returns ``[groups, local ranks, entries]``."""
        return torch.cat([states[kind] for states in workers]).unflatten(0, (-1, group_size))

    kinds = [kind for kind in rule.local + rule.shared if kind not in rule.means and not is_expendable(kind)]
    kinds = [kind for kind in kinds if kind in workers[0]]  # the saved run may have had another rule
    by_local_rank = {kind: of_all_workers(kind)[0] if kind in rule.shared else of_all_workers(kind).mean(0) for kind in kinds}
    if SERVER_ERROR in workers[0] and "error" in kinds and not rule.means:
        cuts = [compressor.parts(param.shape, len(saved) // group_size) for param in params]
        by_param = of_all_workers(SERVER_ERROR).transpose(0, 1).split([parts.numel for parts in cuts], dim=-1)
        by_local_rank["error"] += torch.cat([parts.join(errors) for parts, errors in zip(cuts, by_param, strict=True)], dim=1)
    wholes = {kind: state.new_empty(1, layout.numel) for kind, state in by_local_rank.items()}
    for kind, whole in wholes.items():
        vectors = _by_name(layout, whole)
        for stack, part in zip(plan.stacks, params, strict=True):
            stack.write(vectors, plan.parts(stack).join(part.flat(by_local_rank[kind])[None]))
    return wholes | {own: wholes[shared] for own, shared in rule.means.items() if shared in wholes}


def _by_name(layout: Layout, packed: Tensor) -> States:
    views = packed.split([param.numel for param in layout.params], 1)
    return {param.name: view for param, view in zip(layout.params, views, strict=True)}


def without_index(states: Mapping[str, Tensor]) -> States:
    """Turns the names of :attr:`GroupedMean.local`, such as "error.0", into "error"."""
    return {name.partition(".")[0]: state for name, state in states.items()}
