"""Backward compatibility: import hooks that forward the names and calls of earlier releases to ``disttrain.legacy``.

``import disttrain`` installs one import finder, which patches each module of disttrain as it is loaded. So the current code need
not import ``legacy``. Each hook does nothing until something is missing or refused:

- a module that does not exist, and a name that a module lacks, are looked up in ``legacy/names.py``;
- a call in ``OLD_CALLS`` that fails is retried by ``legacy/calls.py``, which knows the old arguments;
- a method or property in ``OLD_MEMBERS``, or an attribute to assign in ``OLD_CALLBACKS``, is defined in ``legacy/members.py``;
- a user's subclass of a class in ``OLD_PLUGINS`` that defines ``build`` is completed by ``legacy/calls.py``;
- a user's strategy that defines members of a role (an optional base class) is given that role by ``legacy/roles.py``;
- a user's config of local updates that does not say what its settings do is completed by ``legacy/by_name.py``.

The tables name classes without their module, so that classes can move.
"""

import sys
from collections.abc import Callable, Sequence
from functools import partial, wraps
from importlib import import_module
from importlib.machinery import ModuleSpec, PathFinder, SourceFileLoader
from types import ModuleType
from typing import Any

OLD_CALLS = {
    "Config": ("__init__",),
    "MatrixOptimizer": ("__init__",),
    "Run": ("prepare", "shard"),
    "EpochOrder": ("__init__",),
    "Plm": ("__init__",),
    "Topology": ("__init__",),
    "Federation": ("__init__",),
    "BatchedEngine": ("__init__",),
}
"""For each class, the methods that took other arguments in an earlier release."""
IN_THE_CONTEXT = (
    "total_steps", "weights_have_16_bits", "parameters_abroad", "may_average_gradients", "may_be_late", "gradient_weights",
    "loss_scale", "tell", "find_unused_parameters", "soundness", "step_timer",
)  # fmt: skip
"""Former attributes of ``Strategy``, which are in its ``context`` now."""
OF_ROUNDS = (
    "group_size", "sharded", "optional_state", "cadence", "lag", "steps_to_landing", "steps_in_rounds", "allow_for_skips",
    "agrees_late", "agree_later", "gradient_lanes", "merge_lane", "ends_merged", "idle_state", "equal_workers",
)  # fmt: skip
"""All members of ``Rounds``, which was once a part of ``Strategy``. A user's strategy counts as one, and needs every default."""
OF_THE_WEIGHTS = ("data_part", "live", "merge_average", "merge_copies", "norm", "pieces", "reshard", "saving", "undo_drift")
"""Former members of the driver, which its ``weights`` have now."""
OLD_MEMBERS = {
    "Strategy": (*OF_ROUNDS, "forward_only", "probe", "share_of_ddp", "buffer_policy", "counted_steps"),
    "Run": ("resume", "let_newcomers_in", "is_behind", "pass_step"),
    "Attachment": ("pace", *OF_THE_WEIGHTS),
    "Training": ("site",),
    "World": ("guard", "exchange_facts", "site"),
    "ElasticWorld": ("connect", "membership", "start", "begin_order", "meet_newcomers", "take_over", "wait_for_the_summary"),
    "HuggingFaceConfig": ("in_transformers",),
    "LoadedConfig": ("sets",),
    "EpochOrder": ("batch_indices",),
    "Topology": ("matrix", "degree", "links", "is_connected", "spectral_gap", "exact_after", "is_finite_time"),
    "TopologyConfig": ("check_world",),
    "StrategyConfig": ("check_survival",),
    "Plan": ("batch_size", "momentum", "weight_decay", "clip_norm", "rounds"),
    "AlgorithmConfig": ("build",),
    "Compressor": ("build",),
    "Sparsifier": ("places", "places_bytes"),
    "Feedback": ("build",),
    "Objective": ("build",),
}
"""For each class, the methods and properties that it has lost."""
RENAMED_IN_THE_CONTEXT = {"tell": "notify", "soundness": "validity", "parameters_abroad": "parameters_outside_vector"}
OLD_CALLBACKS = {
    "ElasticWorld": ("step", "anchor", "is_leaving", "take_progress", "on_record"),
    "Strategy": IN_THE_CONTEXT,
    "RunContext": tuple(RENAMED_IN_THE_CONTEXT),
}
"""For each class, the attributes that it has lost, and that old programs assign to."""
OLD_PLUGINS = ("AlgorithmConfig", "Compressor", "Feedback", "Objective")
"""The classes whose subclasses had a method ``build`` in an earlier release."""


def install() -> None:
    if not any(isinstance(finder, _Finder) for finder in sys.meta_path):
        sys.meta_path.insert(0, _Finder())


def legacy(module: str) -> Any:
    return import_module(f"disttrain.legacy.{module}")


class _Finder:
    """Gives each module of disttrain a :class:`_Loader`, and asks ``legacy`` for modules that no longer exist."""

    def find_spec(self, name: str, path: Sequence[str] | None = None, target: ModuleType | None = None) -> ModuleSpec | None:
        if not name.startswith("disttrain.") or name.startswith("disttrain.legacy"):
            return None
        package = name.rpartition(".")[0]
        is_an_alias = getattr(sys.modules.get(package), "__name__", package) != package
        if is_an_alias:  # the package has moved, and its files must not be loaded under two names
            return legacy("finding").module_spec(name)
        spec = PathFinder.find_spec(name, path)
        if spec is None or spec.origin is None:  # a folder without __init__.py is what an old installation has left
            return legacy("finding").module_spec(name) or spec
        if type(spec.loader) is SourceFileLoader:
            spec.loader = _Loader(name, spec.origin)
        return spec


class _Loader(SourceFileLoader):
    """Executes a module, and then adds the hooks to it and to its classes."""

    def exec_module(self, module: ModuleType) -> None:
        super().exec_module(module)
        _forward_missing_names(module)
        for name in vars(module).keys() & {*OLD_CALLS, *OLD_MEMBERS, *OLD_CALLBACKS, "LocalUpdatesConfig"}:
            cls = vars(module)[name]
            if getattr(cls, "__module__", None) == module.__name__:  # defined here, and not just imported
                _add_old_interface(cls)


def _forward_missing_names(module: ModuleType) -> None:
    """Gives a module a ``__getattr__`` that tries the module's own one, if there is any, and then the old names."""
    own = vars(module).get("__getattr__")

    def __getattr__(name: str) -> Any:  # noqa: N807
        if own is not None:
            try:
                return own(name)
            except AttributeError:
                pass
        return old_name(module, name)

    vars(module)["__getattr__"] = __getattr__


def old_name(module: ModuleType, name: str) -> Any:
    """Returns the object that ``name`` meant in ``module`` in an earlier release. Raises an AttributeError if there was none."""
    if name.startswith("_"):
        raise AttributeError(f"module {module.__name__!r} has no attribute {name!r}")
    folders = vars(module).get("__path__")
    if folders and PathFinder.find_spec(f"{module.__name__}.{name}", folders):
        return import_module(f"{module.__name__}.{name}")  # earlier releases had imported most submodules by now
    return legacy("finding").attribute(module, name)


def _add_old_interface(cls: type) -> None:
    for name in OLD_CALLS.get(cls.__name__, ()):
        setattr(cls, name, _with_legacy_retry(getattr(cls, name), f"{cls.__name__}.{name}"))
    for name in OLD_MEMBERS.get(cls.__name__, ()):
        if name not in vars(cls):
            setattr(cls, name, _OldMember(cls.__name__, name))
    for name in OLD_CALLBACKS.get(cls.__name__, ()):
        setattr(cls, name, _OldCallback(cls.__name__, name))
    if cls.__name__ in OLD_PLUGINS:
        cls.__pydantic_init_subclass__ = classmethod(_complete_plugin)  # type: ignore[attr-defined]
    if cls.__name__ == "Strategy":
        cls.__init_subclass__ = classmethod(partial(_give_roles, cls))  # type: ignore[assignment,method-assign]
    if cls.__name__ == "LocalUpdatesConfig":
        cls.__pydantic_init_subclass__ = classmethod(_complete_local_updates)  # type: ignore[attr-defined]


def _with_legacy_retry(function: Callable[..., Any], name: str) -> Callable[..., Any]:
    """Wraps a method, so that a failed call is retried if ``legacy`` recognizes its arguments as an earlier release's."""

    @wraps(function)
    def call(*arguments: Any, **named: Any) -> Any:
        try:
            return function(*arguments, **named)
        except (TypeError, ValueError, AttributeError):
            again = legacy("calls").second_try(name, function, arguments, named)
            if again is None:
                raise
        return again()

    return call


class _OldMember:
    """A descriptor for a removed method or property, which ``legacy/members.py`` implements."""

    def __init__(self, owner: str, name: str) -> None:
        self._owner = owner
        self._name = name

    def __get__(self, instance: Any, cls: type | None = None) -> Any:
        return legacy("members").member(self._owner, self._name).__get__(instance, cls)


class _OldCallback(_OldMember):
    """A descriptor for a removed attribute, which can be assigned to as well."""

    def __set__(self, instance: Any, value: Any) -> None:
        legacy("members").member(self._owner, self._name).__set__(instance, value)


def _complete_plugin(cls: type, /, **_: Any) -> None:
    if "build" in vars(cls):
        legacy("calls").delegate(cls)


def _give_roles(base: Any, cls: Any, /, **named: Any) -> None:
    super(base, cls).__init_subclass__(**named)
    if not cls.__module__.startswith("disttrain.strategies."):
        legacy("roles").give(cls)


def _complete_local_updates(cls: type, /, **_: Any) -> None:
    if not cls.__module__.startswith("disttrain.strategies."):
        legacy("by_name").complete(cls)
