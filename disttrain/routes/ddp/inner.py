"""All private and undocumented names of torch's DDP that disttrain uses, and the differences between torch's versions in them.

Every entry point calls :func:`check_ddp` before it uses a DDP. The files of this folder reach the names through
:class:`InnerDDP`, and all others through the functions that `__init__.py` offers.
"""

from collections.abc import Callable, Collection, Sequence
from contextlib import AbstractContextManager, ExitStack
from functools import cache, wraps
from inspect import signature
from types import SimpleNamespace
from typing import Any

import torch.distributed as dist
from torch import Tensor, nn
from torch.compiler import disable as uncompiled
from torch.nn.parallel import DistributedDataParallel, distributed

from disttrain.core.errors import UserError
from disttrain.core.inner_names import InnerName, View, refuse_a_missing_name
from disttrain.core.wrapping import replaced

LIBRARY = "DDP"
KEPT_ARGUMENTS = ("module", "process_group", "broadcast_buffers", "find_unused_parameters", "static_graph")
"""Documented arguments that DDP keeps as attributes. Other files use these directly."""
IGNORED = "_ddp_params_and_buffers_to_ignore"
"""The attribute of a module that names the tensors which DDP and Lightning do not broadcast."""
GLOBALS = (
    (distributed, "_get_default_group"),
    (DistributedDataParallel, "_distributed_broadcast_coalesced"),
    (DistributedDataParallel, "_get_ddp_logging_data"),
    (DistributedDataParallel, "_pre_forward"),
    (DistributedDataParallel, "_set_params_and_buffers_to_ignore_for_model"),
    (DistributedDataParallel, "_sync_buffers"),
    (DistributedDataParallel, "_sync_module_buffers"),
    (dist.Reducer, "_rebuild_buckets"),  # type: ignore[attr-defined]
    (dist.Reducer, "_remove_autograd_hooks"),  # type: ignore[attr-defined]
)
"""The names that we use in torch's modules and classes."""


@cache
def _takes(argument: str) -> bool:
    """Returns whether this torch's DDP has an argument."""
    return argument in signature(DistributedDataParallel).parameters


def _has_a_reducer(view: "InnerDDP") -> bool:
    """DDP builds none if it delays all parameters. We refuse that option elsewhere."""
    return not view.delayed_parameters


class InnerDDP(View):
    """A view of a ``DistributedDataParallel``."""

    library = LIBRARY
    ignored = InnerName[Collection[str]]("parameters_to_ignore")
    """The names of the parameters and buffers that DDP leaves alone."""
    delayed_parameters = InnerName[Sequence[Tensor]]("_delay_all_reduce_params")
    syncs_gradients = InnerName[bool]("require_backward_grad_sync")
    """Whether the next backward pass reduces gradients. ``no_sync()`` clears it, and so may a loop."""
    syncs_buffers = InnerName[bool]("require_forward_param_sync")
    """Whether the next forward pass broadcasts buffers. DDP sets it in a pass whose gradients it reduces."""
    is_in_join = InnerName[bool]("_join_config.enable")
    join_throws = InnerName[bool]("_join_config.throw_on_early_termination")
    join_divides_by_all = InnerName[bool]("_divide_by_initial_world_size", when=lambda _: False)  # join() creates it
    _disabled_join_config = InnerName[Callable[[], Any]]("_join_config.construct_disabled_join_config")
    _join_config = InnerName[Any]("_join_config")
    _broadcast_bytes = InnerName[int]("broadcast_bucket_size")
    _hooks = InnerName[list[tuple[Any, Any]]]("_comm_hooks")
    _skips_unused = InnerName[bool]("skip_all_reduce_unused_params", when=lambda _: _takes("skip_all_reduce_unused_params"))
    reduces_in_python = InnerName[bool]("_use_python_reducer")
    """Whether hooks of the parameters reduce their gradients, for torch.compile to trace. DDP then has no buckets."""
    _reducer = InnerName[Any]("reducer", when=_has_a_reducer)
    _has_rebuilt_buckets = InnerName[bool]("_has_rebuilt_buckets", when=_has_a_reducer)
    _has_begun_the_static_graph = InnerName[bool](
        "_static_graph_delay_allreduce_enqueued", when=lambda view: view.inner.static_graph and _has_a_reducer(view)
    )

    def check(self) -> None:
        for name in KEPT_ARGUMENTS:
            self.look_up(name)
        super().check()

    @property
    def skips_unused_buckets(self) -> bool:
        skips = _takes("skip_all_reduce_unused_params") and self._skips_unused
        return skips and bool(self.inner.find_unused_parameters or self.inner.static_graph)

    @property
    def is_finalized_by_the_loop(self) -> bool:
        """Whether the loop calls ``finalize_backward()``, which only newer versions have."""
        return bool(getattr(self.inner, "require_manual_backward_finalization", False))

    def disable_join(self) -> None:
        self._join_config = self._disabled_join_config()

    def broadcast(self, tensors: list[Tensor], source: int) -> None:
        self.inner._distributed_broadcast_coalesced(tensors, self._broadcast_bytes, source)

    def replace_the_broadcast(self, broadcast: Callable[[int], None]) -> None:
        """Makes DDP call ``broadcast(source)`` in place of its own broadcast of buffers, also in ``join()``."""
        vars(self.inner)["_sync_module_buffers"] = broadcast

    def silence(self) -> None:
        """Leaves a DDP that can still be called, and sends nothing."""
        vars(self.inner).pop("_sync_module_buffers", None)
        self.inner.broadcast_buffers = False
        self.syncs_gradients = False
        # torch's reducer aborts the process if it outlives the process group.
        self._reducer = SimpleNamespace(_rebuild_buckets=lambda: False)


def is_in_join(ddp: DistributedDataParallel) -> bool:
    """Returns whether torch's ``Join`` has been set up for a DDP, so that some workers may have stopped stepping."""
    return InnerDDP(ddp).is_in_join


def check_ddp(model: nn.Module) -> None:
    """Raises a UserError if torch lacks any name of this file. A model that is no DDP needs none."""
    if isinstance(model, DistributedDataParallel):
        _check_globals()
        InnerDDP(model).check()


def refuse_the_python_reducer(ddp: DistributedDataParallel) -> None:
    if InnerDDP(ddp).reduces_in_python:
        raise UserError("torch.compile's python reducer has no buckets, which disttrain needs: set "
                        "torch._dynamo.config.optimize_ddp to True before the model goes into DDP")  # fmt: skip


def _check_globals() -> None:
    for owner, name in GLOBALS:
        if not hasattr(owner, name):
            refuse_a_missing_name(LIBRARY, f"{owner.__name__}.{name}")
    module = nn.Module()
    DistributedDataParallel._set_params_and_buffers_to_ignore_for_model(module, [])  # type: ignore[no-untyped-call]
    if not hasattr(module, IGNORED):
        refuse_a_missing_name(LIBRARY, IGNORED)


def ignored_by(model: nn.Module | None) -> Collection[str]:
    """Returns the names of the tensors that a model's DDP leaves alone; none if it is no DDP."""
    return InnerDDP(model).ignored if isinstance(model, DistributedDataParallel) else ()


def own_hook_of(ddp: DistributedDataParallel) -> str:
    """Returns the name of the communication hook that the script has given its DDP; empty if there is none."""
    return str(ddp._get_ddp_logging_data().get("comm_hook") or "")  # type: ignore[no-untyped-call]


def build_buckets_anew(ddp: DistributedDataParallel) -> None:
    """Gives DDP a new reducer, as unpickling does. With ``find_unused_parameters``, the old one never rebuilds them."""
    inner = InnerDDP(ddp)
    group = ddp.process_group
    inner._reducer._remove_autograd_hooks()
    with replaced(distributed, "_get_default_group", lambda: group):  # __setstate__ always takes the default group
        ddp.__setstate__({})  # type: ignore[no-untyped-call]
    inner._has_rebuilt_buckets = False
    inner._has_begun_the_static_graph = False


def state_without(ddp: DistributedDataParallel, is_dropped: Callable[[Any], bool]) -> dict[str, Any]:
    """Returns the entries that take some communication hooks out of the result of ``__getstate__``."""
    return {"_comm_hooks": [(hook, state) for hook, state in InnerDDP(ddp)._hooks if not is_dropped(hook)]}


def without_syncing_buffers() -> dict[str, bool]:
    """Returns the option that turns DDP's broadcast of buffers off. It was renamed in torch 2.13."""
    is_renamed = "forward_sync_buffers" in signature(DistributedDataParallel).parameters
    return {"forward_sync_buffers" if is_renamed else "broadcast_buffers": False}


def without_the_first_broadcast() -> dict[str, bool]:
    """Returns the option with which DDP sends nothing when it is built."""
    if not _takes("init_sync"):
        _add_init_sync()
    return {"init_sync": False}


@cache
def _add_init_sync() -> None:
    """Gives DDP's class in torch 2.6 the argument of later versions, because a Trainer builds its DDP itself."""
    initialize = DistributedDataParallel.__init__

    @wraps(initialize)
    def initialize_as_told(ddp: Any, /, *args: Any, init_sync: bool = True, **kwargs: Any) -> None:
        with ExitStack() as undo:
            for name in () if init_sync else ("_verify_param_shape_across_processes", "_sync_module_states"):
                undo.enter_context(replaced(distributed, name, lambda *_, **__: None))
            initialize(ddp, *args, **kwargs)

    DistributedDataParallel.__init__ = initialize_as_told  # type: ignore[method-assign,assignment]


def call_before_every_forward(call: Callable[[DistributedDataParallel], None]) -> None:
    """Changes DDP's class for good. A module's hook would miss a program that calls ``model.forward``."""
    _check_globals()
    original: Callable[..., Any] = DistributedDataParallel._pre_forward

    @wraps(original)
    def pre_forward(ddp: DistributedDataParallel, /, *args: Any, **kwargs: Any) -> Any:
        call(ddp)
        return original(ddp, *args, **kwargs)

    DistributedDataParallel._pre_forward = uncompiled(pre_forward)  # type: ignore[method-assign]


def broadcasting_buffers_inside(context: Callable[[], AbstractContextManager[None]]) -> AbstractContextManager[None]:
    """Context in which every DDP broadcasts its buffers inside ``context()``. It changes the class, so no copy keeps that."""
    original: Callable[..., None] = DistributedDataParallel._sync_buffers

    def sync_buffers(ddp: DistributedDataParallel) -> None:
        with context():
            original(ddp)

    return replaced(DistributedDataParallel, "_sync_buffers", sync_buffers)
