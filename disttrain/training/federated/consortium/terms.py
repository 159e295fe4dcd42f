"""Splits a federated config into the settings that the owner decides for all, and those that only a site decides.

The owner publishes its part, the run's *terms*, in the store. A site takes nothing from that config but :data:`SHARED`. So the
owner cannot choose where a site writes, or what it logs to.
"""

from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import disttrain
from disttrain.config import ConfigError, LoadedConfig, RunConfig
from disttrain.config.load import OWN_SECTIONS, STAMP, STAMP_PATTERN
from disttrain.config.published import load_published
from disttrain.core.errors import UserError
from disttrain.core.log import logger
from disttrain.core.settings.paths import Origin, dotted, leaves
from disttrain.core.settings.yaml import read_yaml, write_yaml
from disttrain.core.versions import CONFIG, migration
from disttrain.federated.algorithms.fedamd import FedAMD
from disttrain.hub.protocol.rules import FEWEST_IN_A_MEAN
from disttrain.tasks.huggingface_files import is_name
from disttrain.training.federated.simulated.run import UNUSED

SHARED = (
    "imports", "model", "data", "objective", "schedule", "federated", "launch.timeout", "recording.log_every", "run.name",
    "training.seed", "training.trainable", "training.validate_every", "training.initial_weights",
)  # fmt: skip
"""The sections and settings that the owner publishes, apart from ``OWNERS_OWN``."""
OWNERS_OWN = ("data.paths", "data.folders", "data.validation", "federated.waiting", "federated.min_completion")
"""The settings that are not published, so that the owner may change them at a restart."""
FIXED = ("federated", "objective", "schedule", "training.seed", "training.trainable", "model.lora.rank", "model.lora.alpha")
"""The settings that a site cannot override."""
SITES_OWN = ("federated.micro_batch_size",)
"""The exceptions from ``FIXED``."""
OWNER_DECIDES = "is the same at all sites, and the run's owner decides it"
FILES: Mapping[str, tuple[str, ...]] = {
    "data.paths": (), "data.folders": (), "data.validation": (), "data.tokenizer": ("bytes",),
    "data.chat_template": ("own", "plain"), "model.path": (), "training.initial_weights": (),
    "federated.participation.path": (), "federated.ordering.expert": (),
}  # fmt: skip
"""The settings that name files. Each maps to its keywords, the values that are no paths."""
MAY_NAME_A_REPOSITORY = ("model.path", "data.tokenizer")
"""The settings of ``FILES`` that may name a repository on Hugging Face instead."""
NOT_BETWEEN_SITES = {
    **dict.fromkeys(
        ("federated.dropout", "federated.latency", "federated.noise"), "it imitates faults, and sites have real ones"
    ),
    "federated.decentralized": "members would need open ports, and would see each other's models",
    "federated.ray": "every site computes by itself",
    "federated.ordering.expert": "sites do not have that model",
    "partition": "every site has its own data",
    "checkpoint": "the state is saved in every round",
    "training.stop_after": "press Ctrl-C, or use `disttrain stop`",
    **dict.fromkeys(("launch.emulated_step_time", "launch.emulated_sample_time"), "compute is real"),
}
"""The settings that only a simulation uses, each with the reason. ``UNUSED`` has the settings that no federated run uses."""
CHOICES = {
    "federated.participation.name": (
        ("uniform", "cyclic"),
        "cohorts are drawn from the sites that are there, whatever their data",
    ),
    "federated.waiting.name": (("all", "deadline"), "a round closes by its quorum and its deadline"),
    "federated.engine": (("auto", "serial"), "every site computes by itself"),
}
"""The settings of which real sites support only some values: those values, and the reason."""


def check(loaded: LoadedConfig) -> None:
    """Raises a ConfigError for settings that a run between real sites would ignore."""
    if loaded.config.federated is None:
        raise ConfigError([f"{loaded.path}: no section federated; `disttrain init federated` writes an example"])
    settings, usual = _settings(loaded.config), _settings(RunConfig.model_validate_json('{"federated": {}}'))
    changed = [key for key, value in settings.items() if value != usual.get(key)]
    ignored = {part: why for part, why in (UNUSED | NOT_BETWEEN_SITES).items() if any(_is_in(key, [part]) for key in changed)}
    problems = [f"{part}: is not for a federated run between real sites: {why}" for part, why in ignored.items()]
    for key, (allowed, why) in CHOICES.items():
        if settings[key] not in allowed:
            problems.append(f"{key}={settings[key]}: is only simulated, because {why}: use {' or '.join(allowed)}")
    if problems:
        raise ConfigError(problems)


def check_means(config: RunConfig) -> None:
    """Raises a UserError if rounds would wait in vain for ``min_sites``."""
    section = config.federated
    assert section is not None
    if (cohort := section.cohort_size) < section.min_sites:
        seen = "all sites see that one's update" if cohort == 1 else "each site of a pair can work out the other's update"
        raise UserError(f"a round of this study has {cohort} of the sites, and no mean of fewer than federated.min_sites="
                        f"{section.min_sites} is given out: raise federated.clients and cohort, or set federated.min_sites="
                        f"{cohort}" + f", with which {seen}" * (cohort < FEWEST_IN_A_MEAN))  # fmt: skip
    if section.hides_sites and isinstance(section.algorithm, FedAMD) and section.algorithm.is_the_papers:
        raise UserError("fedamd with variant=paper divides a round's sites between two means, so that either may be one site's "
                        "update: use variant=corrected or fedamd_sequential, or allow that by federated.min_sites=1")  # fmt: skip


def for_sites(config: RunConfig) -> str:
    """Returns the YAML that the owner publishes."""
    return _yaml(_shared(config.model_dump(mode="json")))


def differences(config: RunConfig, published: str) -> list[str]:
    """Returns the settings in which a config is not the one that its run has published."""
    here, there = _flat(_tree(for_sites(config))), _flat(_as_of_today(_tree(published)))
    return [f"{key}: {there[key]} there, {here.get(key)} here" for key in there if there[key] != here.get(key)]


def _as_of_today(tree: dict[str, Any]) -> dict[str, Any]:
    """Migrates the published config of a run that began before 0.6.0. It has no stamp, but lacks ``min_sites``."""
    section = tree.get("federated")
    is_earlier = isinstance(section, dict) and "min_sites" not in section
    return dict(migration("steps").config_of_0_5(tree)) if is_earlier else tree


def sections_with_code(config: RunConfig | str) -> list[str]:
    """Returns the sections of ``OWN_SECTIONS`` that differ from their defaults, in a config or in its published text."""
    tree = _tree(config if isinstance(config, str) else for_sites(config))
    usual = _tree(for_sites(RunConfig()))
    return [section for section in OWN_SECTIONS if section in tree and tree[section] != usual.get(section)]


def for_own_code(config: RunConfig) -> RunConfig:
    """Returns the config of a site or a simulation under ``disttrain.federate``."""
    assert config.federated is not None
    if sections := sections_with_code(config):
        raise UserError(f"federate() trains your own model on your own data, so the section {sections[0]} would be ignored: "
                        "remove it from the study and from the overrides")  # fmt: skip
    return config.model_copy(update={"federated": config.federated.for_own_code()})


def at_a_site(published: str, overrides: Sequence[str]) -> RunConfig:
    """Returns a site's config, and refuses any local path in it that the site's ``overrides`` have not given.

    It imports the modules that the owner's config names, so the user must have approved them.
    """
    named, tree = [each.partition("=")[0] for each in overrides], _shared(_tree(published))
    if isinstance(section := tree.get("federated"), dict) and "moving" not in section:  # a run that 0.3.0 has begun
        tree = migration("steps").with_only_statistics(tree)
    tree = _as_of_today(tree)
    fixed = [key for key in named if key not in SITES_OWN and (_is_in(key, FIXED) or key == "training")]
    if fixed:  # the section training has fixed keys too
        raise UserError(f"{fixed[0]} {OWNER_DECIDES}: leave it out")
    _refuse_files(_flat(tree), named)
    with TemporaryDirectory() as place:
        try:
            loaded = load_published(_yaml(tree), Path(place, "run.yaml"), overrides)
        except UserError as error:
            if "data.paths" not in named and "data.paths" in str(error):
                raise UserError('name this site\'s data after the line, such as "data.paths=[ours.jsonl]"') from None
            _refuse_a_later_release(published, error)
            raise
    settings = _settings(loaded.config)
    for key, value in _flat(tree).items():  # an override of a whole section replaces the fixed keys in it too
        if key in FIXED and _is_in(key, named) and settings.get(key) != value:
            raise UserError(f"{key} {OWNER_DECIDES}: override single keys of its section, and not the whole section")
    _refuse_files(settings, named)  # loading may translate retired keys
    for source in getattr(loaded.config.model, "sources", []):  # an adapter on Hugging Face names its base model
        _refuse_files({"model.path": source.name}, named)
    check(loaded)
    for notice in loaded.notices:
        logger.info(f"note: {notice}")
    return loaded.config


def _refuse_a_later_release(published: str, error: UserError) -> None:
    """Names the owner's release if that is the likely cause of an ``error``. Terms that this release understands are used."""
    stamp = STAMP_PATTERN.match(published)
    if stamp and int(stamp["format"]) > CONFIG.version and str(error).startswith("the run's config"):
        release = stamp["release"][:40].encode("unicode_escape").decode()
        raise UserError(f"the run's owner has disttrain {release}, and this site has {disttrain.__version__}: install the "
                        f"owner's release. This one cannot read {error}") from None  # fmt: skip


def _refuse_files(settings: Mapping[str, Any], named: Sequence[str]) -> None:
    for key in _keys_naming_files(settings):
        if not _is_in(key, named):
            raise UserError(f"the run's config has {key!a:.80} = {settings[key]!a:.200}, and a site uses no files that it has "
                            "not named itself: give that setting after the line, with your own value")  # fmt: skip


def _keys_naming_files(settings: Mapping[str, Any]) -> Iterator[str]:
    """Yields the keys that name local files, or remote code: kernels that transformers would fetch."""
    for key, value in settings.items():
        is_repository = key in MAY_NAME_A_REPOSITORY and isinstance(value, str) and is_name(value)
        is_kernel = key.startswith("model.config.") and "implementation" in key and "/" in str(value)
        is_path_traversal = key.endswith("revision") and (".." in str(value) or str(value).startswith("/"))
        if is_kernel or is_path_traversal or (key in FILES and value not in (None, *FILES[key]) and not is_repository):
            yield key


def _shared(tree: Mapping[str, Any], prefix: str = "") -> dict[str, Any]:
    kept = {}
    for name, value in tree.items():
        key = f"{prefix}{name}"
        if not prefix and isinstance(value, dict):
            if (inner := _shared(value, f"{key}.")) or key in SHARED:
                kept[name] = inner
        elif _is_in(key, SHARED) and key not in OWNERS_OWN:
            kept[name] = value
    return kept


def _is_in(key: str, parts: Sequence[str]) -> bool:
    return any(f"{key}.".startswith(f"{part}.") for part in parts)


def _tree(text: str) -> dict[str, Any]:
    tree = read_yaml(text, (), lambda _: Origin("the run's config")).value
    return tree if isinstance(tree, dict) else {}


def _yaml(tree: Mapping[str, Any]) -> str:
    return STAMP.format_map(CONFIG.stamp) + write_yaml(tree)


def _flat(tree: Mapping[str, Any]) -> dict[str, Any]:
    return {dotted(path): value for path, value in leaves(tree)}


def _settings(config: RunConfig) -> dict[str, Any]:
    return _flat(config.model_dump(mode="json"))
