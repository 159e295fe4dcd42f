"""A resumed run takes from its stored config what the user has not set. So a default that changes never changes a begun run."""

import json
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any
from zipfile import BadZipFile, ZipFile

from safetensors import SafetensorError

from disttrain.config.published import names_code
from disttrain.config.schema import RunConfig
from disttrain.core.component import ComponentConfig, Config
from disttrain.core.errors import UserError
from disttrain.core.following_defaults import FollowingDefaults
from disttrain.core.settings.paths import KeyPath, dotted, leaves
from disttrain.core.settings.validation import DEFAULT, KEPT, STORED, Settings
from disttrain.migrations import format_1
from disttrain.migrations.retired_settings import translate
from disttrain.migrations.steps import config_in_checkpoint
from disttrain.recording.run_folder import RunFolder, step_folder
from disttrain.training.checkpoint.store import SHARED, CheckpointError, CheckpointStore, Manifest

Tree = dict[str, Any]
OF_ONE_START = (
    "run", "launch", "recording", "training.resume", "training.stop_after", "checkpoint.every", "checkpoint.keep",
    "training.initial_weights", "training.compile", "training.gradient_accumulation", "strategy.offload",
    "model.gradient_checkpointing", "model.lora.base_dtype",
)  # fmt: skip
"""The settings that say how one start runs on its host, and not what is trained. They are never taken."""
PINNED = ("model.revision", "model.base_revision")
"""Hosts agree on these after they have met, so that one without a checkpoint gets them too."""
STEPS, EPOCHS, BATCH_SIZE = ("training", "steps"), ("training", "epochs"), ("training", "batch_size")
BEST = ("checkpoint", "best")


def newest_config(directory: Path) -> Settings | None:
    """Returns the config in a run's newest readable checkpoint, with notices. Unlike config.yaml, every host has that."""
    store = CheckpointStore(RunFolder(directory).checkpoints, 0, lambda: [0], token="")
    for step in store.steps():
        with suppress(CheckpointError, UserError, KeyError, BadZipFile):  # the resume reports it
            manifest = Manifest.read(store.directory / step_folder(step))
            shared = manifest.facts if isinstance(manifest, format_1.FirstManifest) else _plain_values(manifest)
            stored = Settings(config_in_checkpoint(shared["config"], manifest.format, manifest.folder))
            translate(stored)
            _add_false_heads(stored.tree, manifest)
            stored.notices += _corrections(stored.tree["data"], manifest.format)
            return stored
    return None


def _plain_values(manifest: Manifest) -> Tree:
    """Reads the shared file lazily. Its hash would take minutes, so only the checksum of the part without tensors is compared."""
    shared = manifest.content(SHARED, lazily=True)
    with ZipFile(manifest.path(SHARED)) as archive:
        archive.read(next(name for name in archive.namelist() if name.endswith("data.pkl")))
    return shared


def _add_false_heads(stored: Tree, manifest: Manifest) -> None:
    """Names as heads the matrices that the first release has taken for a GPT's head."""
    if manifest.format == 1 and stored["model"]["name"] == "gpt":
        with suppress(SafetensorError, OSError):  # the resume reports it
            heads = [name for file in (SHARED, manifest.own_file(0)) for name in format_1.false_heads(manifest.path(file))]
            stored["optimizer"]["roles"] = dict.fromkeys(heads, "head") | stored["optimizer"].get("roles", {})


def _corrections(data: Tree, version: int) -> Iterator[str]:
    """Yields a note for each wrong reading of the ``data`` that was corrected since a checkpoint's ``version``."""
    if version < 6 and data["name"] in ("answers", "preferences") and data.get("tokenizer") != "bytes":
        yield "examples get the special tokens of their tokenizer from now on, so the loss may jump a little"
    if version < 17 and data["name"] in ("answers", "preferences") and data.get("tokenizer") != "bytes":
        yield "where a token has spanned a prompt's end and its answer, they are encoded apart from now on"
    if version < 12 and data["name"] == "answers" and data.get("answer") == "completion":
        yield ("if rows are messages with a role and a text, as OpenAssistant's are, this run has learned them as whole texts. "
               "They are conversations from now on, so start such a run anew")  # fmt: skip


def take_the_frame(settings: Settings, stored: Settings) -> None:
    """Takes the unset settings against which those that are set must be validated: components' names, the length and the batch.

    Code is never taken, here or later: a folder must not choose what a command imports.
    """
    left_out = _left_out(settings, stored)
    usual = RunConfig().model_dump(mode="json")
    path: KeyPath
    for path in (STEPS, BATCH_SIZE):
        was = stored.get(path)
        if was not in (None, _at(usual, path)) and not _is_set(settings, path) and dotted(path) not in left_out:
            _tell(settings, path, was)
            _write(settings, usual, path, was)
    for path in sorted(settings.components):
        was, written = stored.get(path), settings.get(path)
        if stored.get((*path, "name")) == settings.get((*path, "name")):
            _leave_the_swap_as_it_was(settings, stored, path)
        if not isinstance(was, dict) or not isinstance(written, dict) or _is_set(settings, (*path, "name")):
            continue
        if was.get("name") != written.get("name") and dotted(path) not in left_out and not names_code(dotted(path), was):
            _tell(settings, path, was)
            _write(settings, usual, path, was | {key: each for key, each in written.items() if _is_set(settings, (*path, key))})


def _leave_the_swap_as_it_was(settings: Settings, stored: Settings, section: KeyPath) -> None:
    """Lets an optimizer that an override has chosen go on: it needs no rate, and gets no argument that its run has not had."""
    if not _is_set(settings, (*section, "lr")):
        settings.problems = [each for each in settings.problems if each.path != (*section, "lr")]
    decay = (*section, "arguments", "weight_decay")
    if settings.origins.get(decay) == KEPT:
        del settings.get(decay[:-1])["weight_decay"], settings.origins[decay]
        if stored.get(decay) is not None:
            _write(settings, {}, decay, stored.get(decay))


def take_unset(settings: Settings, config: RunConfig, stored: Settings) -> bool:
    """Writes into ``settings`` the unset ones that ``stored`` has otherwise than ``config``. Returns whether there are any."""
    settings.notices += [notice for notice in stored.notices if notice not in settings.notices]
    _refuse_moving_tensors(config, stored.tree)
    unset = dict(_unset(settings, config, stored.tree, (), _left_out(settings, stored)))
    unset |= _reading_of_rows(settings, config, stored)
    now = config.model_dump(mode="json")
    differing = {path: value for path, value in unset.items() if value != _at(now, path)}
    for path, value in differing.items():
        _tell(settings, path, value)
    # Defaults follow each other inside a section, so all of its settings are written if one differs.
    sections = {path[0] for path in differing}
    for path, value in unset.items():
        if path[0] in sections:
            _write(settings, now, path, value)
    return bool(differing)


def _reading_of_rows(settings: Settings, config: RunConfig, stored: Settings) -> dict[KeyPath, Any]:
    """Returns the unset settings of ``data`` that hosts with their own data take too, because they name no file or column."""
    was = stored.get(("data",)) or {}
    kept = [key for key in was if key in ("sequence_length", "mixes_splits") or (key, was[key]) == ("label", "as_kto")]
    is_alike = was.get("name") == config.data.name
    return {("data", key): was[key] for key in kept if is_alike and not _is_set(settings, ("data", key))}


def _left_out(settings: Settings, stored: Settings) -> list[str]:
    """Returns the dotted keys that must not be taken. A stored config may be that of another host, with another GPU."""
    keys = [*OF_ONE_START, *PINNED]
    if stored.get(("training", "precision")) != "fp32":
        keys.append("training.precision")
    if any(each.get(("training", "own_data")) for each in (settings, stored)):
        keys.append("data")
    if _is_set(settings, STEPS) or _is_set(settings, EPOCHS):
        keys += [dotted(STEPS), dotted(EPOCHS)]
    if _is_set(settings, BEST) and settings.get(BEST) != stored.get(BEST):
        keys.append("checkpoint.best_is")
    return keys


def _tell(settings: Settings, path: KeyPath, value: Any) -> None:
    shown = value.get("name", value) if isinstance(value, dict) else value
    shown = shown if isinstance(shown, str) and shown else json.dumps(shown)
    settings.notices.append(f"{dotted(path)} stays {shown}, as in the run's stored config")


def _unset(settings: Settings, config: Any, stored: Tree, path: KeyPath, left_out: list[str]) -> Iterator[tuple[KeyPath, Any]]:
    """Yields the path and stored value of each setting that may be taken, below the section ``config`` at ``path``."""
    following = _following_a_change(settings, config, stored, path)
    for key, was in stored.items():
        inner = (*path, key)
        value = getattr(config, key, None)
        if dotted(inner) in left_out or key in following:
            continue
        is_a_section = isinstance(value, Config) and isinstance(was, dict)
        is_another_component = is_a_section and isinstance(value, ComponentConfig) and was.get("name") != value.name
        if is_a_section and not is_another_component:
            yield from _unset(settings, value, was, inner, left_out)
        elif not _is_set(settings, inner) and not names_code(dotted(inner), was):
            yield inner, was


def _following_a_change(settings: Settings, config: Config, stored: Tree, path: KeyPath) -> set[str]:
    """Returns the keys whose defaults follow a setting that the user has changed, as quantized's compressor follows its bits."""
    if not isinstance(config, FollowingDefaults):
        return set()
    given = {key: value for key, value in (settings.get(path) or {}).items() if _is_set(settings, (*path, key))}
    now = config.defaults_for(given)
    before = config.defaults_for({key: stored.get(key, value) for key, value in given.items()})
    return {key for key in now.keys() | before.keys() if now.get(key) != before.get(key)}


def _is_set(settings: Settings, path: KeyPath) -> bool:
    """Whether the user has written the setting at ``path``, or one inside it. A section's own origin does not count for it."""
    return any(origin not in (DEFAULT, KEPT) for written, origin in settings.origins.items() if written[: len(path)] == path)


def _at(tree: Tree, path: KeyPath) -> Any:
    return Settings(tree).get(path)


def _write(settings: Settings, now: Tree, path: KeyPath, value: Any) -> None:
    """Sets a value. A component around it that the user has not written keeps the name that it has ``now``."""
    section: Any = settings.tree
    for depth, key in enumerate(path[:-1], start=1):
        name = _at(now, (*path[:depth], "name"))
        section = section.setdefault(key, {} if name is None else {"name": name})
    section[path[-1]] = value
    for inner, _ in leaves({str(path[-1]): value}, path[:-1]):
        if not _is_set(settings, inner):
            settings.origins[inner] = STORED


def _refuse_moving_tensors(config: RunConfig, stored: Tree) -> None:
    """A run with ``federated.moving=null`` merges only running statistics, and its vectors have no place for more."""
    if config.federated is not None and config.federated.moving and (stored.get("federated") or {}).get("moving", ()) is None:
        raise UserError("federated.moving: the run that is to go on has no place for these tensors: remove the setting, or "
                        "begin another run with a new run.directory")  # fmt: skip
