"""The names, keys and values that only a stored config may have, and what each becomes.

A key at its old default is dropped, and so is one that never changed a result. Any other value decides the run's samples or the
shapes of its state, and gets a variant of today's class. `retired_strategies.py` has the section ``strategy``.
"""

import copy
from collections.abc import Mapping
from typing import Any, NamedTuple

from disttrain.config.load import with_defaults
from disttrain.config.schema import RunConfig
from disttrain.core.component import ComponentConfig, Config, classes_at
from disttrain.core.settings.validation import Settings
from disttrain.migrations.retired_strategies import nearest
from disttrain.migrations.variants import Extension, data, federated, gossip, optimizers, variant

Section = dict[str, Any]


class RetiredKey(NamedTuple):
    """A retired key of the classes called ``owners``, and of their subclasses.

    Attributes:
        dropped: the values that mean what today's class does anyway.
        extension: reads all other values. None: they changed no result, and are dropped too.
    """

    owners: str
    key: str
    dropped: tuple[Any, ...] = ()
    extension: Extension | None = None


class RetiredValue(NamedTuple):
    """A retired value of a key that still exists. It is replaced by the settings in ``become``, or extends the class."""

    owners: str
    key: str
    value: Any
    become: Section | Extension


KEYS = [
    RetiredKey("AdamWConfig SGDConfig optimizer:import", "decay", ("matrices",), optimizers.with_decay),
    RetiredKey("MatrixOptimizerConfig", "compile"),
    RetiredKey("MatrixOptimizerConfig", "adamw_eps", (1e-8,), optimizers.with_matrix_settings),
    RetiredKey("MatrixOptimizerConfig", "adamw_decay", ("matrices",), optimizers.with_matrix_settings),
    RetiredKey("MuonConfig COSMOSConfig", "coefficients", ("jordan",), optimizers.with_matrix_settings),
    RetiredKey("COSMOSConfig", "gamma_scaling", ("fixed",), optimizers.with_matrix_settings),
    RetiredKey("COSMOSConfig", "project", ("in",), optimizers.with_matrix_settings),
    RetiredKey("COSMOSConfig", "parity", ("corrected",), optimizers.with_matrix_settings),
    RetiredKey("HuggingFaceConfig", "pretrained", (True,), data.with_new_weights),
    RetiredKey("TextConfig", "suffixes", ([".md", ".rst", ".txt"],), data.with_text_settings),
    RetiredKey("TextConfig", "separator", (None,), data.with_text_settings),
    RetiredKey("TextConfig", "validation_paths", ([],), data.with_text_settings),
    RetiredKey("OwnershipConfig", "retries", (10,), data.with_retries),
    RetiredKey("TorusConfig", "rows", (None,), gossip.with_rows),
    RetiredKey("BudgetConfig", "spend", ("even",), gossip.with_spend),
    RetiredKey("CompressedConfig", "checksum_every"),
    RetiredKey("EF21", "smoothness"),  # format_1.py takes it out of the estimates
    RetiredKey("FederatedConfig", "large_batch", (None,), federated.with_large_batch),
    RetiredKey("FederatedConfig", "on_empty"),
    RetiredKey("FedAvg", "weighting", ("samples",), federated.with_uniform_weighting),
    RetiredKey("EasyFirstConfig", "score", ("global", "expert"), federated.with_score),
    RetiredKey("PacingConfig", "shape", ("linear",), federated.with_shape),
    *(RetiredKey("RayConfig", key) for key in ("actors", "compute", "block_timeout", "start_timeout", "retries")),
]
VALUES = [
    RetiredValue("OwnershipConfig", "on_small", "allow", {"on_small": "error", "min_samples": 0}),
    RetiredValue("OwnershipConfig", "on_small", "retry", data.with_retries),
    RetiredValue("WSDConfig", "decay_shape", "exponential", optimizers.with_exponential_decay),
]
RENAMED = {("topology", "one_peer_hypercube"): "base_graph"}
"""Today's name of a component, by the kind of its registry and its retired name."""
REMOVED = {("data", "random_tokens"): data.RandomTokensConfig}
"""The classes of components that no registry has any more."""


def translate(settings: Settings) -> type[RunConfig]:
    """Rewrites the ``settings`` of a stored run in today's words. Returns the class to validate them as."""
    strategy = settings.tree.get("strategy")
    if isinstance(strategy, dict):
        settings.tree["strategy"], notes = nearest(strategy)
        settings.notices += [note for note in notes if note not in settings.notices]
        name = settings.origins.get(("strategy", "name"))
        if notes and name is not None:  # a retired strategy's settings were chosen with it, so none of them is unset
            settings.origins = {("strategy", key): name for key in settings.tree["strategy"]} | settings.origins
    return _translate_section(settings.tree, RunConfig)


def translated(tree: Mapping[str, Any]) -> Section:
    """Returns a stored config as today's code would have stored it."""
    settings = Settings(copy.deepcopy(dict(tree)))
    model = translate(settings)
    return with_defaults(settings.tree, model)


def _translate_section(section: Section, model: Any) -> Any:
    """Rewrites a section of the class ``model``, and those inside it. Returns ``model``, or the variant that it needs."""
    extensions = [*_values(section, model), *_keys(section, model)]
    inner = {}
    for key, info in model.model_fields.items():
        if not isinstance(section.get(key), dict):
            continue
        removed = _translate_name(section[key], info.annotation)
        classes = [removed] if removed else classes_at((key,), section, model)
        if len(classes) == 1:
            kind = _translate_section(section[key], classes[0])
            if removed or kind is not classes[0]:
                inner[key] = kind
    if _is(model, "FederatedConfig") and "score" in getattr(inner.get("ordering"), "model_fields", ()):
        extensions.append(federated.with_local_scores)
    return variant(model, tuple(dict.fromkeys(extensions)), tuple(inner.items()))


def _translate_name(section: Section, base: Any) -> Any:
    """Gives a component today's name. Returns the class of a removed component, and otherwise None."""
    registry = getattr(base, "registry", None)
    if registry is None or section.get("name") in registry.names():
        return None
    section |= registry.without_alias(section)
    name = (registry.kind, str(section.get("name")))
    if name in RENAMED:
        section["name"] = RENAMED[name]
    return REMOVED.get(name)


def _values(section: Section, model: Any) -> list[Extension]:
    extensions = []
    for each in VALUES:
        if section.get(each.key) == each.value and _is(model, each.owners):
            if callable(each.become):
                extensions.append(each.become)
            else:
                section.update(each.become)
    return extensions


def _keys(section: Section, model: Any) -> list[Extension]:
    extensions = []
    for each in KEYS:
        if each.key not in section or each.key in model.model_fields or not _is(model, each.owners):
            continue
        changes_nothing = section[each.key] in each.dropped or (each.key == "pretrained" and section.get("path") is None)
        if each.extension is None or changes_nothing:
            del section[each.key]
        else:
            extensions.append(each.extension)
    return extensions


def _is(model: type[Config], owners: str) -> bool:
    """Whether ``model`` derives from one of our classes named in ``owners``, or is the component ``kind:name``."""
    names = {each.__name__ for each in model.__mro__ if each.__module__.startswith("disttrain.")}
    if issubclass(model, ComponentConfig) and hasattr(model, "registry"):
        names.add(f"{model.registry.kind}:{model.model_fields['name'].default}")
    return not names.isdisjoint(owners.split())
