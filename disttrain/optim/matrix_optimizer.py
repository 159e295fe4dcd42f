"""The common base of Muon, SOAP and COSMOS: groups, state, stacks of equal matrices, and the step. Each adds its update rule.

One optimizer holds all parameters of a model. A group's ``algorithm`` says how it is stepped: by the optimizer's own algorithm,
for matrices, or by ``"adamw"``, for the rest. Matrices of one shape are stacked and computed together: ``[k, m, n]``.
The optimizer's ``defaults``, which schedulers read, are the settings of the matrices.

The work is divided into the matrix blocks of `matrices.py`. A block's *direction* is its update before the learning rate. If
processes divide the work, a block's owner keeps its state and computes its direction. The directions are then sent in waves of a
few blocks. To follow a step, read ``step``, ``_step_matrices`` and ``_directions_of_stack``.

State is float32 whatever the parameters' dtype (float64 for float64), exists from the start, and each tensor owns its memory.
Gradients are never written to. If a gradient is not finite, the step changes neither parameters nor state.

The work is divided in one of two ways, never both. ``_sharded`` has the matrices that FSDP has sharded, and is empty without FSDP
(``sharded_matrices.py``). ``sharding`` divides whole matrices among a host's workers, and is None until ``shard()`` is called
(``host_sharding.py``). In both cases a step has collectives, so all processes must make it. ``_host_rows`` has those of the
sharded matrices of which each host steps its own rows (``host_rows.py``).
"""

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from fnmatch import fnmatchcase
from functools import cached_property, partial
from inspect import Parameter, Signature, signature, unwrap
from itertools import chain
from math import prod
from typing import Any, ClassVar

import torch
from torch import Tensor, nn
from torch.optim import Optimizer
from torch.optim.optimizer import ParamsT

from disttrain.core.consensus import is_averaged
from disttrain.core.cuda_graphs import refuse_a_captured_step
from disttrain.core.dtensors import shard_of
from disttrain.core.errors import UserError
from disttrain.core.log import logger
from disttrain.core.modules import named
from disttrain.core.wrapping import replaced
from disttrain.optim.base import SCHEDULER_KEYS
from disttrain.optim.host_rows import HostRows, Hosts
from disttrain.optim.host_sharding import Gathered, HostSharding, OwnDirections, would_pay
from disttrain.optim.matrices import (
    ADAMW,
    BUILD_ONLY_SETTINGS,
    MatrixBlock,
    MatrixOptimizerConfig,
    WireDtype,
    blocks,
    state_dtype,
)
from disttrain.optim.matrix_stacks import MatrixStack, as_matrices, stacks_of
from disttrain.optim.owned_state import OwnedState
from disttrain.optim.precision import AUTO, AutoDtype
from disttrain.optim.saved_state import StateHooks
from disttrain.optim.sharded_matrices import ShardedMatrices
from disttrain.optim.wide_adamw import adamw_state, step_adamw
from disttrain.worlds.shards import holds_everywhere
from disttrain.worlds.world import World

STRUCTURE = {"params", "param_names", "role", "algorithm"}
"""The keys of a parameter group that are not settings."""
STACK_ENTRIES = 2**22
"""The maximum number of entries in a stack, unless one parameter has more."""
State = dict[str, Tensor]
Group = dict[str, Any]


class MatrixOptimizer(Optimizer):
    """The base of optimizers that treat a weight matrix as a whole.

    A subclass names its config, and defines ``state_shapes`` and ``direction``; everything else has a default.

    Args:
        params: parameters, or groups of them, which may have settings of their own. AdamW steps groups with
            ``algorithm="adamw"``, and all groups from ``build_param_groups(module)`` that are not matrices.
        **settings: the keys of the config. AdamW's begin with ``adamw_``; inside a group of AdamW they have their plain names.
    """

    config_class: ClassVar[type[MatrixOptimizerConfig]]
    decay_follows: ClassVar[bool] = False
    """Whether weights decay after the step rather than before."""
    normalises_steps: ClassVar[bool] = False
    """Whether even a tiny momentum is scaled up to a full step. If so, a matrix whose gradient is all zeros, like an expert that
    got no token, is kept from moving along its momentum. Its weights and its state still decay, as with AdamW."""
    gpu_stack_entries: ClassVar[int | None] = None
    """Replaces ``STACK_ENTRIES`` on a GPU that steps all matrices, for a rule with so many kernels that launches limit it."""
    rowwise_entries: ClassVar[tuple[str, ...]] = ()
    """The entries of the state that are laid out as the matrix is, and mean the same for any rows of it."""
    __signature__: ClassVar[Signature]
    sharding: HostSharding | None = None
    checks_gradients: bool = True
    """Whether a step first checks that all gradients are finite. The driver turns this off, because it checks them itself."""
    _has_warned_of_sharding = False
    _is_loaded = False
    _has_met_its_hosts = False

    def __init_subclass__(cls) -> None:
        """Registers the subclass with its config class, and makes the config's settings the subclass's signature."""
        if not hasattr(cls, "config_class"):  # an abstract base
            return
        if "config_class" in vars(cls):
            cls.config_class.optimizer = cls
        settings = [each for each in signature(cls.config_class).parameters.values() if each.name not in BUILD_ONLY_SETTINGS]
        cls.__signature__ = Signature([Parameter("params", Parameter.POSITIONAL_OR_KEYWORD), *settings])

    def __init__(self, params: ParamsT, **settings: Any) -> None:
        signature(type(self)).bind(params, **settings)  # raises Python's usual TypeError for an unknown argument
        self.config = self.config_class.model_validate(settings, strict=False)  # a list may stand for a tuple
        super().__init__(params, self.config.of_group(self.config.name, {}))
        names = [name for group in self._matrix_groups() for name, _ in named(group)]
        for pattern in self.config.split:
            if not any(fnmatchcase(name, pattern) for name in names):
                raise UserError(f"split: no matrix is called {pattern!r}")

    # --- what a subclass defines ---------------------------------------------------------------------------------------

    def state_shapes(self, shape: tuple[int, ...], group: Group) -> dict[str, tuple[int, ...]]:
        """Returns the names and shapes of the state of a block ``[..., m, n]``; all of it is zero at first."""
        raise NotImplementedError

    def direction(self, g: Tensor, state: State, step: int, group: Group) -> Tensor | None:
        """Returns the direction ``[k, m, n]`` in which a stack of matrices moves, and updates the state; None: they do not move.

        The gradients ``g [k, m, n]`` must not be changed. Entries of ``state``, ``[k, ...]`` each, may be written
        to, or replaced. ``step`` counts from 1.
        """
        raise NotImplementedError

    def trial_direction(self, g: Callable[[], Tensor], state: State, step: int, group: Group) -> Tensor | None:
        """Guesses the next :meth:`direction` from the gradients ``g()``, without changing state: see ``trial_steps.py``.

        With None, the last update serves as the guess.
        """
        return None

    def scale(self, m: int, n: int, group: Group) -> float:
        """Returns the factor by which the direction is multiplied, besides the learning rate, before it is subtracted."""
        return 1.0

    def cost(self, count: int, m: int, n: int, group: Group) -> float:
        """Returns the cost of a step of ``count`` matrices, in any unit; by default that of Newton–Schulz's products."""
        small, large = sorted((m, n))
        return float(count * small * small * (2 * large + small))

    # --- groups and state ------------------------------------------------------------------------------------------------

    def add_param_group(self, param_group: Group) -> None:
        """Adds a group, with its state. If a setting or a parameter is refused, the optimizer stays as it was."""
        if self.sharding is not None:
            raise ValueError("add groups before shard(): the matrices already have owners")
        group = self._with_settings(param_group)
        of_matrices_only = self.defaults.keys() - group.keys()
        # torch's wrapper only hides the method from its compiler, and needs over a second to import the compiler.
        unwrap(Optimizer.add_param_group)(self, group)
        for key in of_matrices_only:  # torch has filled in all defaults, also in a group of AdamW
            del group[key]
        try:
            self._init_state(group)
        except ValueError:
            self.param_groups.pop()
            raise
        if group.get("ns_dtype") == AUTO:
            group["ns_dtype"] = self._auto_dtype.choose_for(len(self.param_groups) - 1, self._device)

    def note_a_part_of(self, group: Group) -> None:
        """Notes that the last group was split off ``group``, so that the workers agree on its ``ns_dtype`` too."""
        numbers = self._auto_dtype.group_numbers
        if any(self.param_groups[number] is group for number in numbers):
            numbers.append(len(self.param_groups) - 1)

    def _with_settings(self, given: Group) -> Group:
        """Returns the ``given`` group with its role, its algorithm and all of that algorithm's settings filled in."""
        role = given.get("role", "matrix")
        algorithm = given.get("algorithm", self.config.name if role in self.config.matrix_roles else ADAMW)
        if algorithm not in (self.config.name, ADAMW):
            raise ValueError(f"algorithm={algorithm!r}: a group of {type(self).__name__} has {self.config.name!r} or {ADAMW!r}")
        own = {key: value for key, value in given.items() if key not in STRUCTURE | SCHEDULER_KEYS}
        return {**given, "role": role, "algorithm": algorithm, **self.config.of_group(algorithm, own)}

    def _matrix_groups(self) -> Iterator[Group]:
        """Yields the groups of matrices, and leaves out those of AdamW."""
        return (group for group in self.param_groups if group["algorithm"] != ADAMW)

    def _groups_by_block(self) -> dict[MatrixBlock, Group]:
        return {block: group for group in self._matrix_groups() for block in blocks(group)}

    @cached_property  # not set in __init__, which a copied or unpickled optimizer does not run
    def _sharded(self) -> ShardedMatrices:
        return ShardedMatrices()

    @cached_property
    def _host_rows(self) -> HostRows:
        return HostRows(self._sharded, self.rowwise_entries)

    def _owns(self, block: MatrixBlock) -> bool:
        return self.sharding is None or self.sharding.owns(block)

    def _init_state(self, group: Group) -> None:
        """Gives a group's parameters zero state."""
        for name, parameter in named(group):
            if not is_averaged(parameter):
                raise ValueError(f"{name} is not of a floating-point dtype")
        if group["algorithm"] == ADAMW:
            self.state.update({parameter: adamw_state(parameter) for parameter in group["params"]})
            return
        self._sharded.add(blocks(group), partial(self.cost, group=group))
        self._has_met_its_hosts = False
        states = {block: self._zero_state(block, group) for block in blocks(group)}
        self.state.update({parameter: {} for parameter in group["params"]})
        for block, state in states.items():
            self.state[block.parameter] |= state

    def _zero_state(self, block: MatrixBlock, group: Group) -> State:
        sharded = self._sharded if block.host_shape is None else self._host_rows
        like: dict[str, Any] = {"dtype": state_dtype(block.parameter), "device": block.parameter.device}
        shapes = self.state_shapes(block.shape, group)
        if sharded.is_owned_elsewhere(block):  # torch's checkpoints expect the same names on all processes
            shapes = dict.fromkeys(shapes, (0,))
        entries = {block.key(entry): torch.zeros(shape, **like) for entry, shape in shapes.items()}
        return {block.key("step"): torch.tensor(0.0, device="cpu"), **entries}

    def _state_hooks(self, state: Mapping[Tensor, State]) -> StateHooks:
        """Returns the hooks for one save or load. They need the full shapes of the states that only an FSDP owner holds."""
        groups = self._groups_by_block() if self._sharded else {}
        shapes = {block: self.state_shapes(block.shape, group) for block, group in groups.items() if block in self._sharded}
        return StateHooks(self.param_groups, state, self._sharded, self._host_rows, shapes)

    def state_dict(self) -> dict[str, Any]:
        """Returns the state, as torch does. With sharded matrices all processes must call it, and each gets a shard."""
        with self.register_state_dict_post_hook(self._state_hooks(self.state).after_saving, prepend=True):
            return super().state_dict()

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        """Restores the result of ``state_dict()`` in float32; torch alone would round it to the parameters' dtypes.

        If a group has another algorithm, or some state is missing or has another shape (as with another ``rank``), it raises a
        ValueError and loads nothing. With sharded matrices all processes must call it, with their shards or the whole state.
        """
        hooks = self._state_hooks(self._without_host_rows())
        # These hooks run inside all others, which may change the state before it is loaded, and read it afterwards.
        with (
            self.register_load_state_dict_pre_hook(hooks.before_loading),
            self.register_load_state_dict_post_hook(hooks.after_loading, prepend=True),
        ):
            super().load_state_dict(state_dict)
        self._auto_dtype.is_loaded = True
        self._is_loaded = True
        self._forget_the_hosts()

    def _parameters(self) -> list[nn.Parameter]:
        return [parameter for group in self.param_groups for parameter in group["params"]]

    def __getstate__(self) -> dict[str, Any]:
        if self.sharding is not None or self._sharded:
            raise ValueError(
                "an optimizer whose matrices are divided among workers cannot be copied or pickled: other workers keep its state"
            )
        return {**super().__getstate__(), "config": self.config}

    # --- settings that depend on the device --------------------------------------------------------------------------------

    @cached_property
    def _auto_dtype(self) -> AutoDtype:
        return AutoDtype()

    def agree(self, world: World) -> None:
        """Makes ``ns_dtype=auto`` the same on all workers of ``world``, which must all call this. A loaded state keeps its own.

        The worker that writes the run folder logs the choice in its next step, by when any checkpoint has been loaded.
        """
        self._auto_dtype.agree(world, self.param_groups, self._device)

    def chosen_keys(self, number: int) -> tuple[str, ...]:
        """Returns the settings of a group that the optimizer has chosen itself. A resumed run keeps their saved values."""
        return ("ns_dtype",) if number in self._auto_dtype.group_numbers else ()

    @property
    def description(self) -> str:
        """The settings that the optimizer has chosen itself, and why; empty if there are none."""
        return self._auto_dtype.describe(type(self).__name__, self.param_groups)

    @property
    def _device(self) -> torch.device:
        return next((parameter.device for parameter in self._parameters()), torch.device("cpu"))

    # --- the step ----------------------------------------------------------------------------------------------------------

    @torch.no_grad()
    def step(self, closure: Callable[[], float] | None = None) -> float | None:  # type: ignore[override]
        """Updates all parameters that have a gradient, but none if a gradient is not finite. That check waits for a GPU once."""
        refuse_a_captured_step(type(self).__name__)
        loss = None
        if closure is not None:
            with torch.enable_grad():
                loss = closure()
        self._log_notes_once()
        gradients = [parameter.grad for parameter in self._parameters() if parameter.grad is not None]
        if self.checks_gradients and not _are_finite(gradients):
            return loss
        for group in self.param_groups:
            if group["algorithm"] == ADAMW:
                step_adamw(group, self.state)
        self._step_matrices(self._groups_by_block())
        return loss

    def _log_notes_once(self) -> None:
        if self._auto_dtype.should_log:
            self._auto_dtype.should_log = False
            logger.info(self.description)
        if self.config.sharding is not None and self.sharding is None and not self._has_warned_of_sharding:
            self._has_warned_of_sharding = True
            logger.warning(f"sharding={self.config.sharding} has no effect in this loop: remove it, or train with "
                           "disttrain.Run or an attached Trainer of transformers")  # fmt: skip

    def _step_matrices(self, groups: Mapping[MatrixBlock, Group]) -> None:
        """Steps the whole matrices, and then those that FSDP has sharded. ``groups`` has the group of each block."""
        own_blocks = groups.keys() if self.sharding is None else self.sharding.own
        stepped = [block for block in own_blocks if block.parameter.grad is not None]
        if self.sharding is None:
            self._step_locally([block for block in stepped if block not in self._sharded], groups)
            self._step_fsdp_shards(groups)
        else:
            self._step_with_the_host(self.sharding, stepped, groups)
        for block in stepped:
            self.state[block.parameter][block.key("step")] += 1

    def _step_locally(self, stepped: Sequence[MatrixBlock], groups: Mapping[MatrixBlock, Group]) -> None:
        gradients = {block: block.gradient for block in stepped}
        for block, direction in self._directions(gradients, groups):
            self._move(groups[block], block, block.part, direction, _decay_factor(groups[block]))
            del direction  # this view would keep its stack alive while the next one is computed

    def _step_fsdp_shards(self, groups: Mapping[MatrixBlock, Group]) -> None:
        """Moves this process's shards. ``_sharded`` brings whole gradients to their owners, and the directions back."""
        directions = partial(self._directions, groups=groups)
        of_wholes = self._sharded.moves(directions, STACK_ENTRIES, without=self._host_rows)
        for move in chain(of_wholes, self._host_rows.moves(directions, STACK_ENTRIES)):
            group = groups[move.block]
            self._move(group, move.block, move.part, move.direction, _decay_factor(group, move.moves))

    def _step_with_the_host(
        self, sharding: HostSharding, own: Sequence[MatrixBlock], groups: Mapping[MatrixBlock, Group]
    ) -> None:
        """Computes the directions of this worker's ``own`` blocks, gathers those of the others, and moves all blocks."""
        gradients = {block: block.gradient for block in own}
        directions = OwnDirections(own, self._directions(gradients, groups))
        for wave in sharding.waves:
            self._move_wave(sharding.gather(wave, directions), groups)

    def _directions(
        self, gradients: Mapping[MatrixBlock, Tensor], groups: Mapping[MatrixBlock, Group]
    ) -> Iterator[tuple[MatrixBlock, Tensor]]:
        """Yields each block that moves, with its direction. A stack is computed only when it is needed, to save memory."""
        max_entries = self._stack_entries(self._device, is_divided=self.sharding is not None or bool(self._sharded))
        if self.sharding is not None and not self.sharding.may_stack:
            max_entries = 0  # each block alone
        for stack in stacks_of(gradients.keys(), groups, self.state, max_entries):
            yield from self._directions_of_stack(stack, gradients)

    def _stack_entries(self, device: torch.device, is_divided: bool) -> int:
        """Returns the limit of a stack. Processes that divide the matrices divide the launches too, and are short of memory."""
        if self.gpu_stack_entries is not None and device.type == "cuda" and not is_divided:
            return self.gpu_stack_entries
        return STACK_ENTRIES

    def largest_stack(self, device: torch.device, is_divided: bool) -> int:
        """Returns the most entries that a step on ``device`` computes at once, alone or with the matrices divided."""
        groups = self._groups_by_block()
        stacks = stacks_of(filter(self._owns, groups), groups, self.state, self._stack_entries(device, is_divided))
        return max((sum(prod(block.shape) for block in stack.blocks) for stack in stacks), default=0)

    def _directions_of_stack(
        self, stack: MatrixStack, gradients: Mapping[MatrixBlock, Tensor]
    ) -> Iterable[tuple[MatrixBlock, Tensor]]:
        """Runs the subclass's rule, which updates the state. Returns the blocks that move, with their directions."""
        entries = list(self.state_shapes(stack.blocks[0].shape, stack.group))
        g = stack.join_gradients(gradients)
        state = {entry: stack.read_state(self.state, entry) for entry in entries}
        with torch.autocast(g.device.type, enabled=False):  # a script's autocast would overrule ns_dtype
            directions = self.direction(g, state, stack.num_steps + 1, stack.group)
        for entry in entries:
            stack.write_state(self.state, entry, state[entry])
        if directions is None:
            return ()
        if self.normalises_steps:
            directions = directions * g.any(dim=(-2, -1), keepdim=True)  # a branch would make the host wait for the GPU
        return stack.by_block(directions)

    def _move_wave(self, wave: Gathered, groups: Mapping[MatrixBlock, Group]) -> None:
        """Moves the blocks of one wave along the directions that their owners have sent."""
        # By group and dtype, a decay factor for each flag of the wave. It is 1 for a block that does not move.
        decays: dict[tuple[int, torch.dtype], Tensor] = {}
        for block, direction, flag_index in wave.directions:
            group = groups[block]
            dtype = state_dtype(block.parameter)
            if (id(group), dtype) not in decays:
                decays[id(group), dtype] = _decay_factor(group, wave.flags.to(dtype))
            # Weights of 16 bits are moved in float32. For that the decay needs an axis, or a GPU would round it to their dtype.
            widened = direction if block.parameter.dtype == dtype else direction.float()
            self._move(group, block, block.part, widened, decays[id(group), dtype][flag_index : flag_index + 1])

    def _move(self, group: Group, block: MatrixBlock, part: Tensor, direction: Tensor, decay: Tensor | float) -> None:
        """Multiplies ``part`` by ``decay``, and moves it against the direction."""
        lr = float(group["lr"])
        if not self.decay_follows:
            part.mul_(decay)
        part.add_(direction.reshape(part.shape), alpha=-lr * self.scale(*block.matrix_shape, group))
        if self.decay_follows:
            part.mul_(decay)

    def trial_steps(self, group: Group, parameter: Tensor, gradient: Callable[[], Tensor]) -> Iterator[tuple[slice, Tensor]]:
        """Yields each block's rows of a parameter, and their guessed next change; nothing if processes divide the work."""
        if group["algorithm"] == ADAMW or self.sharding is not None or self._sharded:
            return
        name = next(name for name, each in named(group) if each is parameter)
        for block in blocks(group | {"params": [parameter], "param_names": [name]}):
            held = self.state[parameter]
            rows = slice(block.start, block.stop)
            state = {entry: as_matrices(held[block.key(entry)]) for entry in self.state_shapes(block.shape, group)}

            def g(block: MatrixBlock = block, rows: slice = rows) -> Tensor:
                return gradient()[rows].reshape(block.matrices).to(state_dtype(parameter))

            next_step = int(held[block.key("step")]) + 1
            direction = self.trial_direction(g, state, next_step, group)
            if direction is not None:
                factor = -float(group["lr"]) * self.scale(*block.matrix_shape, group)
                yield rows, direction.reshape(block.part.shape) * factor

    # --- each host's own rows ----------------------------------------------------------------------------------------------

    @property
    def steps_host_rows(self) -> bool:
        return bool(self._host_rows)

    @torch.no_grad()
    def meet_its_hosts(self, hosts: Hosts) -> bool:
        """Lets each host step its own rows from now on, unless whole matrices are asked for, or have been stepped.

        All processes must call it before each step. Returns whether this call has made the choice.
        """
        if self._has_met_its_hosts:
            return False
        self._has_met_its_hosts = True
        wholes = [block for block in self._sharded.owners if block not in self._host_rows]
        if self.config.whole_matrices or any(self.state[block.parameter][block.key("step")] > 0 for block in wholes):
            return True
        self._host_rows.hosts = hosts
        for group in self._matrix_groups():
            new = (block for block in blocks(group) if block not in self._host_rows)
            for block in self._host_rows.add(new, partial(self.cost, group=group)):
                zeros = self._zero_state(block, group)
                if self._is_loaded:
                    self._host_rows.take_over(block, self.state[block.parameter], zeros)
                self.state[block.parameter] |= zeros
        return True

    def host_state(self) -> State:
        """Returns this process's tensors that :meth:`state_dict` leaves out where hosts step their own rows."""
        numbers = {parameter: number for number, parameter in enumerate(self._parameters())}
        state: State = {}
        for block, group in self._groups_by_block().items():
            if block in self._host_rows:
                own = self._host_rows.own_state(block, self.state[block.parameter], list(self.state_shapes(block.shape, group)))
                state |= {f"parameter {numbers[block.parameter]}: {name}": tensor for name, tensor in own.items()}
        return state

    def _without_host_rows(self) -> dict[Tensor, State]:
        """Returns the state, with the zeros of whole matrices in the place of the hosts' rows."""
        state = {parameter: dict(entries) for parameter, entries in self.state.items()}
        for block, group in self._groups_by_block().items():
            if block in self._host_rows:
                state[block.parameter] |= self._zero_state(block, group)
        return state

    def _forget_the_hosts(self) -> None:
        vars(self).pop("_host_rows", None)
        self._has_met_its_hosts = False

    def restart_sharded_matrices(self) -> None:
        """Gives them the state that they had before the first step, so that a trial can time both ways to step them."""
        self._forget_the_hosts()
        self._is_loaded = False
        for block, group in self._groups_by_block().items():
            if block in self._sharded:
                self.state[block.parameter] |= self._zero_state(block, group)

    # --- dividing the work among workers -----------------------------------------------------------------------------------

    def shard(self, world: World, dtype: WireDtype = "bfloat16", across_hosts: bool = False) -> None:
        """Divides the matrices among the workers of each host of ``world``. All workers must call it, and have equal gradients.

        Each then computes the directions of its own matrices, and keeps only their state, also in :meth:`state_dict`. A host
        gathers its directions in every step, in ``dtype``. With ``across_hosts``, or if ``world`` does not know its hosts, the
        matrices are divided among all workers.
        """
        if self._sharded:
            raise ValueError("the matrices are sharded, so they already have owners: leave out shard()")
        costs = self._costs()
        if not costs:
            raise ValueError("there is no matrix to divide among workers")
        sharding = HostSharding(world, costs, dtype, across_hosts)
        if self.sharding is not None and self.sharding.owners != sharding.owners:
            raise ValueError("the matrices are divided among other workers already: build a new optimizer")
        self.sharding = sharding
        self._owned_state(sharding).drop_unowned()

    def _costs(self) -> dict[MatrixBlock, float]:
        return {block: self.cost(*block.matrices, group) for block, group in self._groups_by_block().items()}

    def _owned_state(self, sharding: HostSharding) -> OwnedState:
        groups = self._groups_by_block()
        keys = {}
        for block, group in groups.items():
            keys[block] = [block.key(entry) for entry in ("step", *self.state_shapes(block.shape, group))]
        return OwnedState(sharding, self.state, keys, zero_state=lambda block: self._zero_state(block, groups[block]))

    def advice_on_sharding(self, world: World) -> str:
        """Returns a note if ``optimizer.sharding`` is unset, and would pay among these replicas; otherwise nothing."""
        is_possible = self.sharding is None and not self._sharded and not world.elastic
        if not (is_possible and self._device.type == "cuda" and would_pay(world, self._costs())):
            return ""
        return (f"note: every GPU computes {type(self).__name__}'s step for all matrices, which are large. "
                "optimizer.sharding=bfloat16 divides that work and its state inside each host")  # fmt: skip

    @contextmanager
    def with_whole_state(self, is_wanted: bool) -> Iterator[None]:
        """Context for saving after :meth:`shard`. Where it ``is_wanted``, :meth:`state_dict` has the state of all matrices.

        All workers of a host must enter it. Nothing is sent between hosts.
        """
        whole = {parameter: dict(state) for parameter, state in self.state.items()}
        if self.sharding is not None:
            self._owned_state(self.sharding).gather_into(whole, is_wanted)
        with replaced(self, "state", whole):
            yield

    @torch.no_grad()
    def make_owners_equal(self, make_equal: Callable[[list[Tensor]], None]) -> None:
        """Gives a block's owners on all hosts the same state, when `worlds/drift.py` makes replicas equal again."""
        if self.sharding is not None and self.sharding.has_peers:
            self._owned_state(self.sharding).make_equal_between_hosts(make_equal)

    @property
    def owners(self) -> dict[Tensor, list[int]]:
        """The owner of each of a parameter's blocks, in the order of their rows; empty if every process steps all matrices.

        An owner is numbered among the processes that divide the matrices with this one.
        """
        owners: dict[Tensor, list[int]] = {}
        for block, owner in (self.sharding or self._sharded).owners.items():
            owners.setdefault(block.parameter, []).append(owner)
        return owners


def _decay_factor(group: Group, moves: Any = 1.0) -> Any:
    """Returns the factor of a step's weight decay. ``moves`` has flags of 1 or 0, and a block that does not move gets 1."""
    return moves * (1 - float(group["lr"]) * group["weight_decay"]) + (1 - moves)


def _are_finite(gradients: Sequence[Tensor]) -> bool:
    """Whether all entries are finite, and their squares, which second moments consist of, do not overflow."""
    if any(gradient.is_sparse for gradient in gradients):
        raise RuntimeError("a sparse gradient cannot be stepped: make the embedding with sparse=False")
    norms = [torch.linalg.vector_norm(shard_of(gradient), dtype=state_dtype(gradient)) for gradient in gradients]
    if not norms:
        return True
    are_finite_here = torch.stack([norm.to(norms[0].device) for norm in norms]).isfinite().all()
    return holds_everywhere(are_finite_here, gradients)
