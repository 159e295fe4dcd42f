"""All private and undocumented names of FSDP2 that disttrain uses, and the differences between torch's versions in them.

An *FSDP group* is one of its ``FSDPParamGroup`` objects: the parameters that it gathers and reduces together. Other files get
views of these from :func:`fsdp_groups_of`, which first checks every name.
"""

import copy
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from importlib import import_module
from types import SimpleNamespace
from typing import Any

import torch
from torch import Tensor, nn

from disttrain.core.dtensors import fsdp_modules_of
from disttrain.core.errors import ending_with_the_message
from disttrain.core.inner_names import InnerName, View, refuse_a_missing_name
from disttrain.core.library_versions import refuse_an_older
from disttrain.core.wrapping import replaced, wrapped

LIBRARY = "FSDP2"
COLLECTIVES = "torch.distributed.fsdp._fully_shard._fsdp_collectives"
GROUPS = "torch.distributed.fsdp._fully_shard._fsdp_param_group"
STATES = "torch.distributed._composable_state"
GLOBALS = {
    COLLECTIVES: ("DefaultAllGather", "DefaultReduceScatter", "dist"),
    GROUPS: ("foreach_reduce",),
    STATES: ("_module_state_mapping",),
}
"""The names that we use in torch's private modules."""
FSDP2 = f"FSDP2 in torch {torch.__version__}"
TORCHS_OWN = "torch.distributed.fsdp."


def _has_setter(name: str) -> bool:
    """Returns whether this torch's ``FSDPModule`` has a public method."""
    from torch.distributed.fsdp import FSDPModule  # takes a second to import

    return hasattr(FSDPModule, name)


class ShardedParameter(View):
    """A view of an ``FSDPParam``."""

    library = LIBRARY
    sharded = InnerName[Any]("sharded_param")
    """The DTensor that the optimizer has."""
    padded_size = InnerName[torch.Size]("padded_sharded_param_size")
    """The shape of every process's shard in FSDP's buffers."""
    _flat_shard = InnerName[Tensor]("_sharded_param_data")
    _size = InnerName[torch.Size]("sharded_size")
    _stride = InnerName[tuple[int, ...]]("contiguous_sharded_stride")
    _placement = InnerName[Any]("fsdp_placement")
    _as_dtensor = InnerName[Callable[[Tensor], Tensor]]("to_sharded_dtensor")
    _local_tensor = InnerName[Tensor]("_sharded_local_tensor")
    _full_name = InnerName[str | None]("_param_fqn")
    _own_name = InnerName[str]("_module_info.param_name")
    _policy = InnerName[Any]("mp_policy")
    # Newer versions accumulate in the gathered parameter's gradient, which has a dtype of its own. Older ones do so beside it.
    _accumulated = InnerName[Tensor | None]("unsharded_accumulated_grad", when=lambda view: not view._has_gradient_dtypes)

    def check(self) -> None:
        super().check()
        if not hasattr(type(self.inner), "unsharded_param"):  # the property raises until the first all-gather
            refuse_a_missing_name(LIBRARY, "FSDPParam.unsharded_param")

    @property
    def _has_gradient_dtypes(self) -> bool:
        return hasattr(type(self.inner), "unsharded_grad_dtype")

    @property
    def name(self) -> str:
        return self._full_name or self._own_name

    @property
    def is_plain(self) -> bool:
        """False if a tensor subclass decides what is gathered, as torchao's do for 8 and 4 bits."""
        return not hasattr(self._local_tensor, "fsdp_pre_all_gather")

    @property
    def flat_shard(self) -> Tensor:
        """The entries that FSDP gathers. Newer versions store a shard along a later axis without its padding."""
        shard = self._flat_shard
        if len(shard) == self.padded_size.numel():
            return shard
        padded = shard.new_zeros(self.padded_size)
        axis = self._placement.dim
        padded.narrow(axis, 0, self._size[axis]).copy_(shard.view(self._size))
        return padded.view(-1)

    @property
    def gathered_dtype(self) -> torch.dtype:
        dtype: torch.dtype = self.sharded.dtype
        return (self._policy.param_dtype or dtype) if dtype.is_floating_point else dtype

    @property
    def reduced_dtype(self) -> torch.dtype:
        """The dtype that the gradient needs in a reduction. FSDP takes the widest of a group. Ask only after a forward pass."""
        asked_for = self.inner.unsharded_grad_dtype if self._has_gradient_dtypes else self._policy.reduce_dtype
        return asked_for or self.gathered_dtype

    @property
    def has_a_gradient(self) -> bool:
        """Whether a pass has left a gradient that FSDP has not reduced yet."""
        gathered = getattr(self.inner, "unsharded_param", None)
        if gathered is None:
            return False
        return gathered.grad is not None or (not self._has_gradient_dtypes and self._accumulated is not None)

    def give_a_zero_gradient(self) -> None:
        gathered = self.inner.unsharded_param
        gathered.grad = torch.zeros_like(gathered, dtype=getattr(gathered, "grad_dtype", None))  # torch 2.9 has no grad_dtype

    def stand_in(self, entries: int) -> "ShardedParameter":
        """Returns a copy whose shard is one row of ``entries``, and whose reduced gradient is a plain tensor."""
        from torch.distributed.tensor import Shard

        stand_in = ShardedParameter(copy.copy(self.inner))
        stand_in._placement = Shard(0)
        stand_in._size = torch.Size([1, entries])
        stand_in.padded_size = stand_in._size
        stand_in._stride = (entries, 1)
        stand_in.inner.needs_nonzero_dim_padding = False  # only newer versions read it
        stand_in.sharded = SimpleNamespace(grad=None)
        stand_in._as_dtensor = lambda gradient: gradient
        return stand_in


class FSDPGroup(View):
    """A view of an ``FSDPParamGroup``."""

    library = LIBRARY
    device = InnerName[torch.device]("device")
    mesh = InnerName[Any]("mesh_info.mesh")
    name = InnerName[str | None]("_module_fqn")
    all_gather = InnerName[Any]("_all_gather_comm")
    reduce_scatter = InnerName[Any]("_reduce_scatter_comm")
    all_reduce_hook = InnerName[Callable[[Tensor], None] | None]("_all_reduce_hook")
    divide_factor = InnerName[float | None]("gradient_divide_factor")
    reduces = InnerName[bool]("reduce_grads")
    """False after ``set_requires_gradient_sync(False)``."""
    all_reduces = InnerName[bool]("all_reduce_grads")
    """False after that, and after ``set_requires_all_reduce(False)``."""
    synchronize = InnerName[Callable[[], None]]("device_handle.synchronize")
    replicas = InnerName[Any]("mesh_info.replicate_process_group", when=lambda view: view.is_hybrid)
    """The process group of the all-reduce. Groups on one mesh may share this attribute."""
    _num_replicas = InnerName[int]("mesh_info.replicate_mesh_size", when=lambda view: view.is_hybrid)
    _replicating_axis = InnerName[int | None]("mesh_info.replicate_mesh_dim")
    _sharding_axis = InnerName[int | None]("mesh_info.shard_mesh_dim")
    _shard_holders = InnerName[Any]("mesh_info.shard_process_group", when=lambda view: view._sharding_axis is not None)
    _all_reduce = InnerName[Any]("_all_reduce_comm", when=lambda _: _has_setter("set_custom_all_reduce"))
    _parameters = InnerName[list[Any]]("fsdp_params")
    _modules = InnerName[tuple[nn.Module, ...]]("modules")
    _gathering = InnerName[Any]("_all_gather_result")
    _partial_sums = InnerName[Tensor | None]("_partial_reduce_output")
    _unshard = InnerName[Callable[..., None]]("unshard")
    _post_backward = InnerName[Callable[..., None]]("post_backward")

    def check(self) -> None:
        super().check()
        for parameter in self.parameters:
            parameter.check()

    @property
    def parameters(self) -> list[ShardedParameter]:
        """The parameters, in the order in which FSDP gathers them. It may reduce them in another."""
        return [ShardedParameter(each) for each in self._parameters]

    @property
    def is_hybrid(self) -> bool:
        """Whether the mesh has an axis for replicas, even if there is only one."""
        return self._replicating_axis is not None

    @property
    def num_replicas(self) -> int:
        return self._num_replicas if self.is_hybrid else 1

    @property
    def process_group(self) -> Any:
        """The process group over which the parameters are sharded; None if they are only replicated."""
        return None if self._sharding_axis is None else self._shard_holders

    @property
    def num_shards(self) -> int:
        return 1 if self.process_group is None else self.process_group.size()

    @property
    def has_own_all_reduce(self) -> bool:
        """Whether the program has called ``set_custom_all_reduce``."""
        return _has_setter("set_custom_all_reduce") and type(self._all_reduce).__module__ != COLLECTIVES

    @property
    def is_gathering(self) -> bool:
        return self._gathering is not None

    @property
    def keeps_partial_sums(self) -> bool:
        """Whether reduce-scattered gradients wait for the all-reduce of a later pass."""
        return self._partial_sums is not None

    @property
    def is_in_a_last_pass(self) -> bool:
        """False if the loop has told FSDP that more backward passes follow in this step."""
        return self.all_reduces and _is_the_last_backward(self._modules[0])

    def around_gathering(self, wrapper: Callable[..., None]) -> AbstractContextManager[None]:
        """Context in which ``wrapper(original, ...)`` runs whenever FSDP may start the group's all-gather."""
        return wrapped(self.inner, "unshard", wrapper)

    def around_reducing(self, wrapper: Callable[..., None]) -> AbstractContextManager[None]:
        """Context in which ``wrapper(original, ...)`` runs whenever FSDP may reduce, also after a pass that has not used it."""
        return wrapped(self.inner, "post_backward", wrapper)


class _ShardedModule(View):
    """A view of an ``FSDPModule``."""

    library = LIBRARY
    state = InnerName[Callable[[], Any]]("_get_fsdp_state")


class _ModuleState(View):
    """A view of an ``FSDPState``. Older versions have at most one group in it."""

    library = LIBRARY
    is_last_backward = InnerName[bool]("_state_ctx.is_last_backward")
    _is_manual = InnerName[bool](
        "_state_ctx.manual_backward_finalization", when=lambda _: _has_setter("set_manual_backward_finalization")
    )
    _only_group = InnerName[Any]("_fsdp_param_group", when=lambda view: not hasattr(view.inner, "_fsdp_param_groups"))

    @property
    def groups(self) -> list[FSDPGroup]:
        inner = self.inner._fsdp_param_groups if hasattr(self.inner, "_fsdp_param_groups") else [self._only_group]
        return [FSDPGroup(each) for each in inner if each is not None]

    @property
    def is_finalized_by_the_loop(self) -> bool:
        return _has_setter("set_manual_backward_finalization") and self._is_manual


def _state_of(fsdp_module: nn.Module) -> _ModuleState:
    return _ModuleState(_ShardedModule(fsdp_module).state())


def _global(module: str, name: str) -> Any:
    try:
        return getattr(import_module(module), name)
    except (ImportError, AttributeError):
        refuse_a_missing_name(LIBRARY, f"{module}.{name}")


def check_fsdp(module: nn.Module) -> None:
    """Raises a UserError if torch lacks any name of this file. A module that FSDP2 has not sharded needs none."""
    fsdp_modules = fsdp_modules_of(module)
    if not fsdp_modules:
        return
    with ending_with_the_message():
        refuse_an_older("torch")
    for path, names in GLOBALS.items():
        for name in names:
            _global(path, name)
    for state in map(_state_of, fsdp_modules):
        state.check()
        for group in state.groups:
            group.check()


def fsdp_groups_of(module: nn.Module) -> list[FSDPGroup]:
    """Returns the FSDP groups of a module and of all its parts. It checks them, so do not call it in every step."""
    check_fsdp(module)
    groups = (group for fsdp_module in fsdp_modules_of(module) for group in _state_of(fsdp_module).groups)
    return list(dict.fromkeys(groups))  # modules that were sharded as a list share theirs


def sharded_modules() -> list[Any]:
    """Returns all modules of this process that were given to ``fully_shard``, the oldest first."""
    from torch.distributed.fsdp import FSDPModule

    return [module for module in list(_global(STATES, "_module_state_mapping")) if isinstance(module, FSDPModule)]


def _is_the_last_backward(fsdp_module: nn.Module) -> bool:
    """Returns False after ``set_is_last_backward(False)``, unless ``set_manual_backward_finalization`` overrules that."""
    state = _state_of(fsdp_module)
    return state.is_last_backward or state.is_finalized_by_the_loop


def default_all_gather() -> Any:
    """Returns FSDP's usual all-gather. Its others need memory of their own."""
    return _global(COLLECTIVES, "DefaultAllGather")()


def default_reduce_scatter() -> Any:
    return _global(COLLECTIVES, "DefaultReduceScatter")()


def is_a_default(collective: Any) -> bool:
    return type(collective) in (_global(COLLECTIVES, "DefaultAllGather"), _global(COLLECTIVES, "DefaultReduceScatter"))


def calling_collectives_through(stand_in_for: Callable[[Any], Any]) -> AbstractContextManager[None]:
    """Context in which FSDP takes its collectives from ``stand_in_for(torch.distributed)``."""
    return replaced(import_module(COLLECTIVES), "dist", stand_in_for(_global(COLLECTIVES, "dist")))


class Reduction:
    """A call of FSDP's function that packs, reduces and divides a group's gradients, and adds them to the shards'.

    Attributes:
        parameters: those that have a place in FSDP's buffer, in its order. That order depends on their gradients' dtypes.
        arguments: the positional ones after the parameters and their gradients. They differ between versions.
    """

    def __init__(
        self, function: Callable[..., Any], parameters: list[Any], arguments: list[Any], options: dict[str, Any]
    ) -> None:
        self._function = function
        self.parameters = [ShardedParameter(each) for each in parameters]
        self.arguments = arguments
        self.options = options

    def with_arguments(self, change: Callable[[Any], Any]) -> "Reduction":
        """Returns the call with ``change(argument)`` in place of each argument and option."""
        options = {name: change(value) for name, value in self.options.items()}
        return Reduction(self._function, [each.inner for each in self.parameters], list(map(change, self.arguments)), options)

    def repeat(self, parameter: ShardedParameter, gradient: Tensor) -> Any:
        """Reduces another gradient. Keep the result until FSDP's streams have ended, because it holds their buffers."""
        return self._function([parameter.inner], [gradient], *self.arguments, **self.options)


@contextmanager
def watching_reductions(note: Callable[[Reduction, list[Tensor]], None]) -> Iterator[None]:
    """Context in which ``note`` is called before each reduction, with the whole gradients. It must not keep those."""
    function = _global(GROUPS, "foreach_reduce")

    def watched(parameters: list[Any], gradients: list[Tensor], /, *arguments: Any, **options: Any) -> Any:
        note(Reduction(function, parameters, list(arguments), options), gradients)
        return function(parameters, gradients, *arguments, **options)

    with replaced(import_module(GROUPS), "foreach_reduce", watched):
        yield


def has_replicas(module: nn.Module) -> bool:
    """Returns whether FSDP all-reduces any of a module's gradients between replicas, as on a hybrid mesh with several rows."""
    return any(fsdp_group.num_replicas > 1 for fsdp_group in fsdp_groups_of(module))


def is_replaceable(collective: Any) -> bool:
    """Returns whether the object for one of FSDP's collectives is torch's or ours, and not the program's own."""
    return type(collective).__module__.startswith((TORCHS_OWN, "disttrain."))
