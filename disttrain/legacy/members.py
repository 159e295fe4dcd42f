"""Methods and properties that public classes have lost. ``OLD_MEMBERS`` in ``core/forwarding.py`` lists them."""

from collections.abc import Callable
from functools import reduce, wraps
from typing import Any

import numpy as np

from disttrain.core.forwarding import IN_THE_CONTEXT, OF_ROUNDS, OF_THE_WEIGHTS, RENAMED_IN_THE_CONTEXT
from disttrain.core.log import logger
from disttrain.legacy import api_elastic, deprecated
from disttrain.recording.weights import stored_weights
from disttrain.strategies import base, roles
from disttrain.strategies.topology.base import together, unreachable

_MEMBERS: dict[tuple[str, str], Any] = {}


def member(owner: str, name: str) -> Any:
    return api_elastic.MEMBERS[name] if owner == "ElasticWorld" else _MEMBERS[owner, name]


def _of(owners: str, instead: str, name: str = "", is_property: bool = False) -> Callable[[Any], Any]:
    def register(function: Any) -> Any:
        called = name or function.__name__

        @wraps(function)
        def warning(self: Any, *arguments: Any, **named: Any) -> Any:
            deprecated(f"{type(self).__name__}.{called}", instead)
            return function(self, *arguments, **named)

        _MEMBERS.update({(owner, called): property(warning) if is_property else warning for owner in owners.split()})
        return function

    return register


@_of("Training", "use the handle's own members", is_property=True)
def site(self: Any) -> Any:
    return getattr(self.membership, "site", None)


@_of("World", "read world.shard_group", "site", is_property=True)
def shard_group(self: Any) -> Any:
    return self.shard_group


@_of("Sparsifier", "call indices()")
def places(self: Any, part: Any, d: int) -> Any:
    return self.indices(part, d)


@_of("Sparsifier", "call index_bytes()")
def places_bytes(self: Any, d: int) -> int:
    return self.index_bytes(d)


@_of("Run", "read run.step")
def resume(self: Any) -> int:
    return self.step


@_of("Run", "leave it out, since record() does all that an elastic run needs")
def let_newcomers_in(self: Any) -> None:
    return None


@_of("Run", "leave it out, since record() catches up with the other workers", is_property=True)
def is_behind(self: Any) -> bool:
    return False


@_of("Run", "call skip_step()")
def pass_step(self: Any) -> None:
    self.skip_step()


@_of("Attachment", "call trains() and summary() of what attach() has returned", is_property=True)
def pace(self: Any) -> Any:
    return self.balancer


def _of_the_weights(name: str) -> None:
    todays = "parameter_states" if name == "pieces" else name
    _of("Attachment", f"read weights.{todays}", name, is_property=True)(lambda self: getattr(self.weights, todays))


for _name in OF_THE_WEIGHTS:
    _of_the_weights(_name)


@_of("World", "give exchange_update() a message with the update in its header, for this call guards nothing any more")
def guard(self: Any, update: Any) -> None:
    return None


@_of("World", "call exchange_metadata()")
def exchange_facts(self: Any, facts: dict[str, Any]) -> Any:
    return self.exchange_metadata(facts)


def _of_the_context(name: str) -> None:
    def write(self: Any, value: Any) -> None:
        setattr(self.context, name, logger.info if name == "tell" and value is None else value)

    _MEMBERS["Strategy", name] = property(lambda self: getattr(self.context, name), write)


def _renamed(new: str) -> property:
    return property(lambda self: getattr(self, new), lambda self, value: setattr(self, new, value))


def _of_rounds(name: str) -> None:
    default = vars(roles.Rounds)[name]
    _MEMBERS["Strategy", name] = default if hasattr(default, "__get__") else staticmethod(default)


for _name in IN_THE_CONTEXT:
    _of_the_context(_name)
for _name, _new in RENAMED_IN_THE_CONTEXT.items():
    _MEMBERS["RunContext", _name] = _renamed(_new)
for _name in OF_ROUNDS:
    _of_rounds(_name)
_MEMBERS["Strategy", "forward_only"] = property(lambda self: isinstance(self, roles.ForwardOnly))
_MEMBERS["Strategy", "probe"] = vars(roles.ForwardOnly)["probe"]
_MEMBERS["Strategy", "share_of_ddp"] = lambda self, sent, shards=1: base.share_of_ddp(self, sent, shards)
_MEMBERS["Strategy", "buffer_policy"] = property(base.buffer_policy)
_MEMBERS["Strategy", "counted_steps"] = property(roles.counted_steps)


@_of("HuggingFaceConfig", "call export()")
def in_transformers(self: Any, weights: Any) -> Any:
    module = self._plain(*self._trained(weights, ""))
    own = {"architectures": [type(module).__name__], "dtype": "float32"}
    return module.config.to_dict() | own, stored_weights(module, whole=True)


@_of("LoadedConfig", "call origin(section), which leaves out values that are their defaults")
def sets(self: Any, section: str) -> bool:
    return any(f"{key}.".startswith(f"{section}.") for key, origin in self.origins.items() if origin != "default")


@_of("EpochOrder", "call line(step * batch_size, (step + 1) * batch_size)")
def batch_indices(self: Any, step: int, batch_size: int) -> Any:
    return self.line(step * batch_size, (step + 1) * batch_size)


@_of("AlgorithmConfig Compressor Feedback Objective", "leave it out, since the config is the component itself")
def build(self: Any) -> Any:
    return self


@_of("StrategyConfig", "call check_elastic()")
def check_survival(self: Any, world_size: int) -> None:
    self.check_elastic()


@_of("TopologyConfig", "call build(size), which raises the same errors")
def check_world(self: Any, size: int) -> None:
    self.build(size)


def _setting_of_plan(key: str) -> None:
    _of("Plan", f"read plan.config.{key}", key, is_property=True)(lambda self: getattr(self.config, key))


for _key in ("batch_size", "momentum", "weight_decay", "clip_norm", "rounds"):
    _setting_of_plan(_key)


_BY_ROUNDS = "compute it from round(t), for t in range(period)"


def rounds_of(topology: Any) -> list[Any]:
    """The rounds of a period; the first one if they are drawn."""
    return [topology.round(t) for t in range(topology.period or 1)]


@_of("Topology", "call round(t).matrix()")
def matrix(self: Any, t: int = 0) -> Any:
    return self.round(t).matrix()


@_of("Topology", "read round(t).degree", is_property=True)
def degree(self: Any) -> int:
    return max(mixing.degree for mixing in rounds_of(self))


@_of("Topology", "read round(t).links", is_property=True)
def links(self: Any) -> Any:
    return together(mixing.links for mixing in rounds_of(self))


@_of("Topology", _BY_ROUNDS)
def is_connected(self: Any) -> bool:
    receivers, senders, _ = links(self)
    return not unreachable(self.size, np.stack([receivers, senders], 1))


@_of("Topology", _BY_ROUNDS)
def spectral_gap(self: Any) -> float:
    product = reduce(lambda before, mixing: mixing.matrix() @ before, rounds_of(self), np.eye(self.size))
    return float(np.clip(1 - np.linalg.norm(product - 1 / self.size, ord=2), 0, 1))


@_of("Topology", _BY_ROUNDS, is_property=True)
def exact_after(self: Any) -> int | None:
    products = [np.eye(self.size)]
    for mixing in rounds_of(self):
        products.append(mixing.matrix() @ products[-1])
    return next((done for done, product in enumerate(products) if np.abs(product - 1 / self.size).max() <= 1e-10), None)


@_of("Topology", _BY_ROUNDS)
def is_finite_time(self: Any) -> bool:
    return exact_after(self) is not None
