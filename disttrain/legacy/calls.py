"""Old arguments of classes and methods that still exist. A call comes here only after it has failed in today's code.

An adapter takes today's function and the call's arguments. It returns what completes the call, or None if nothing in it is old.
"""

from collections.abc import Callable
from functools import partial
from typing import Any

import torch

from disttrain.compression import Compressor
from disttrain.core.forwarding import OLD_PLUGINS, legacy
from disttrain.legacy import deprecated
from disttrain.legacy.settings import translate_section, warn_of

Again = Callable[[], Any] | None

POSITIONS = {
    "BlockTopK": "k block values",
    "Cast": "dtype",
    "EControl": "eta",
    "EF21SGDM": "eta",
    "FedDyn": "alpha",
    "FedPAGE": "probability server_lr",
    "Identity": "dtype",
    "Int8": "block",
    "MIFA": "server_lr",
    "PowerSGD": "rank",
    "QSGD": "bits block",
    "RandK": "ratio unbiased values",
    "ScaledSign": "block",
    "TopK": "ratio values",
    "Muon": "lr weight_decay momentum nesterov adjust coefficients ns_dtype",
    "COSMOS": "lr lr_ratio betas eps rank gamma weight_decay nesterov refresh_every gamma_scaling "
    "project parity coefficients ns_dtype",
    "SOAP": "lr betas eps weight_decay frequency max_size",
}
"""The arguments that a class took by position, and takes by name now."""


def second_try(name: str, function: Any, arguments: tuple[Any, ...], named: dict[str, Any]) -> Again:
    return ADAPTERS[name](function, arguments[0], arguments[1:], dict(named))


def _by_name(instance: Any, arguments: tuple[Any, ...], named: dict[str, Any]) -> dict[str, Any] | None:
    """Returns all arguments by name; None if the old class would have refused them too."""
    keys = next((POSITIONS[each.__name__] for each in type(instance).__mro__ if each.__name__ in POSITIONS), "").split()
    given = dict(zip(keys, arguments, strict=False))
    return None if len(arguments) > len(keys) or given.keys() & named.keys() else given | named


def _become(instance: Any, other: Any) -> None:
    object.__setattr__(instance, "__class__", type(other))
    instance.__setstate__(other.__getstate__())


def _config(function: Any, self: Any, arguments: tuple[Any, ...], named: dict[str, Any]) -> Again:
    cls = type(self)
    settings = _by_name(self, arguments, named)
    if settings is None or "__recipe__" in vars(cls):
        return None
    if _is_nameless_component(cls) and not settings:
        deprecated(f"{cls.__name__} without a name", 'give the class `name: Literal["its_name"] = "its_name"`, and register it')
        return lambda: _become(self, cls.model_construct(name=cls.__name__))
    is_old = bool(arguments)
    if cls.__name__ == "BlockTopK" and "k" in settings:
        settings["ratio"] = settings.pop("k") / settings.setdefault("block", 256)
        is_old = True
    if cls.__name__ == "Identity" and settings.get("dtype") == "fp32":
        del settings["dtype"]
        is_old = True
    if isinstance(quantizer := settings.get("values"), Compressor):
        del settings["values"]
        deprecated(f"{cls.__name__}(values={quantizer})", 'name the format, as in values="int8"')
        return lambda: _become(self, legacy("api_components").Compose(cls(**settings), quantizer))
    notices: list[Any] = []
    kind = translate_section(settings, cls, notices)
    if is_old:
        deprecated(f"this call of {cls.__name__}", f"write {cls.__name__}({_shown(settings)})")
    _tell(cls, notices)
    return (lambda: _become(self, kind(**settings))) if is_old or notices else None


def _is_nameless_component(cls: Any) -> bool:
    is_component = any(each.__name__ in OLD_PLUGINS for each in cls.__mro__)
    return is_component and not cls.__module__.startswith("disttrain.") and cls.model_fields["name"].is_required()


def _shown(settings: dict[str, Any]) -> str:
    return ", ".join(f"{key}={value!r}" for key, value in settings.items())


def _tell(cls: type, notices: list[Any]) -> None:
    for path, text in notices:
        warn_of(".".join([cls.__name__, *path]), text)


def _matrix_optimizer(function: Any, self: Any, arguments: tuple[Any, ...], named: dict[str, Any]) -> Again:
    params = arguments[0] if arguments else named.pop("params", None)
    settings = _by_name(self, arguments[1:], named)
    if settings is None or params is None or hasattr(self, "param_groups"):
        return None
    is_old = len(arguments) > 1
    if isinstance(settings.get("ns_dtype"), torch.dtype):
        settings["ns_dtype"] = str(settings["ns_dtype"]).removeprefix("torch.")
        is_old = True
    notices: list[Any] = []
    kind = translate_section(settings, self.config_class, notices)
    if not (is_old or notices):
        return None
    if kind.model_fields["name"].default == "muon":  # only a program for the first release makes such a call
        settings = {"lr": 0.001, "adjust": "original"} | settings
    if is_old:
        deprecated(f"this call of {type(self).__name__}", f"write {type(self).__name__}(params, {_shown(settings)})")
    _tell(type(self), notices)
    if kind is not self.config_class:
        self.__class__ = kind.optimizer
    return partial(function, self, params, **settings)


def _renamed(old: str, new: str, function: Any, self: Any, arguments: tuple[Any, ...], named: dict[str, Any]) -> Again:
    if old not in named:
        return None
    deprecated(f"{function.__qualname__}({old}=…)", f"write {new}=…")
    named[new] = named.pop(old)
    return partial(function, self, *arguments, **named)


def _epoch_order(function: Any, self: Any, arguments: tuple[Any, ...], named: dict[str, Any]) -> Again:
    if "shuffle" not in named and len(arguments) != 3:
        return None
    deprecated("EpochOrder(shuffle=…)", "leave it out; without shuffling, use torch.arange(start, end) % num_sequences")
    if not named.pop("shuffle", arguments[-1] if arguments else True):
        self.line = lambda start, end: torch.arange(start, end) % self.num_sequences
    return partial(function, self, *arguments[:2], **named)


def _plm(function: Any, self: Any, arguments: tuple[Any, ...], named: dict[str, Any]) -> Again:
    given = dict(zip(("sizes", "vocabulary_size"), arguments, strict=False)) | named
    if given.keys() != {"sizes", "vocabulary_size"}:
        return None
    deprecated("Plm(sizes, vocabulary_size)", "call PlmConfig(…).build(task)")
    return partial(function, self, given["sizes"]._replace(vocabulary_size=given["vocabulary_size"]))


def _topology(function: Any, self: Any, arguments: tuple[Any, ...], named: dict[str, Any]) -> Again:
    if arguments or named:
        return None
    deprecated("Topology()", "pass name and size to Topology.__init__")
    return lambda: None  # the subclass sets both itself


def _federation(function: Any, self: Any, arguments: tuple[Any, ...], named: dict[str, Any]) -> Again:
    api = legacy("api_federated")
    if not any(isinstance(each, api.Availability) for each in (*arguments, *named.values())):
        return None
    deprecated("Federation(algorithm, x, engine, plan, availability, sizes)", "give it a FederatedConfig")
    return partial(api.begin_federation, self, *arguments, **named)


ADAPTERS: dict[str, Any] = {
    "Config.__init__": _config,
    "MatrixOptimizer.__init__": _matrix_optimizer,
    "Run.prepare": partial(_renamed, "model", "module"),
    "Run.shard": partial(_renamed, "dataset", "data"),
    "EpochOrder.__init__": _epoch_order,
    "Plm.__init__": _plm,
    "Topology.__init__": _topology,
    "Federation.__init__": _federation,
    "BatchedEngine.__init__": partial(_renamed, "algorithm", "clients"),
}
"""One for each entry of ``OLD_CALLS`` in ``core/forwarding.py``."""


def delegate(cls: Any) -> None:
    """Completes a config that builds its component, as all did in the first release. Today the config is the component."""
    base = next(each for each in reversed(cls.__mro__) if each.__name__ in OLD_PLUGINS)
    deprecated(f"{cls.__name__}.build", "define the component's methods on the config class itself")
    for name in vars(base).keys() - vars(cls).keys() - {"registry"}:
        if name == "__call__" or not name.startswith(("_", "model_")):
            setattr(cls, name, property(partial(_of_built, base, name)))


def _of_built(base: type, name: str, config: Any) -> Any:
    built = config.build()
    return getattr(built, name) if hasattr(built, name) else getattr(base, name)
