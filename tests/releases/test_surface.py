"""No name, argument, option or key of a release has gone, and no default has changed.

When a test here fails, add a line to a table in disttrain/legacy/, whose __init__.py says which. What is meant to differ from a
release stands in its file of differences/, with the reason.
"""

import json
import re
from pathlib import Path

import pytest
from pydantic import ValidationError

import disttrain
from disttrain.config import RunConfig
from disttrain.core.component import classes_at
from disttrain.legacy.flags import FLAGS
from disttrain.legacy.settings import translate_section
from tests.releases import surface
from tests.releases.archives import HERE, RELEASES, folder_of

pytestmark = pytest.mark.filterwarnings("ignore::DeprecationWarning")
each_release = pytest.mark.parametrize("release", RELEASES)


def recorded(release, part):
    return json.loads((folder_of(release) / "surface.json").read_text(encoding="utf-8")).get(part)


def assert_known(release, faults):
    file = HERE / "differences" / f"{release}.txt"
    known = file.read_text(encoding="utf-8").splitlines() if file.exists() else []
    new = [fault for fault in dict.fromkeys(faults) if fault not in known]
    assert not new, "\n" + "\n".join(new)


def written(path, value=...):
    """Returns the smallest config that reaches a path such as ``strategy[co2].penalty``, and the path's keys."""
    tree = node = {}
    steps = re.findall(r"(\w+)(?:\[(\w+)\])?", path)
    for key, name in steps if path.endswith("]") else steps[:-1]:
        node = node.setdefault(key, {"name": name} if name else {})
    if value is not ...:
        node[steps[-1][0]] = value
    return tree, [key for key, _ in steps]


def refusal(path, value):
    tree, keys = written(path, value)
    try:
        translate_section(tree, RunConfig, []).model_validate_json(json.dumps(tree))
    except ValidationError as error:
        about_it = (each["type"] for each in error.errors() if keys[-1] in each["loc"])
        return next((kind for kind in about_it if kind in ("extra_forbidden", "unknown_name", "literal_error")), None)
    return None


def todays_default(path, otherwise):
    tree, keys = written(path)
    model = translate_section(tree, RunConfig, [])
    for key in keys[:-1]:
        model, tree = classes_at((key,), tree, model)[0], tree[key]
    if keys[-1] not in model.model_fields:
        return otherwise  # retired; its old default is dropped
    if keys[-1] in tree:
        return tree[keys[-1]]  # the translation of a name has set it
    return "required" if model.model_fields[keys[-1]].is_required() else surface.default_of(model, keys[-1])


def config_faults(path, entry):
    default = entry.get("default")
    is_section = isinstance(default, dict) and "name" in default
    for value in [...] if path.endswith("]") else entry.get("choices") or [{} if is_section else default]:
        if refusal(path, value):
            yield f"{path} is refused" if value in (..., {}, default) else f"{path}={value} is refused"
            return
    if "default" in entry and (now := todays_default(path, default)) != default:
        yield f"{path} has the default {json.dumps(now)}, and had {json.dumps(default)}"


@each_release
def test_every_name_key_and_value_of_a_config_is_accepted_and_keeps_its_default(release):
    entries = recorded(release, "config")
    assert len(entries) > 500
    assert_known(release, [fault for path, entry in entries.items() for fault in config_faults(path, entry)])


@each_release
def test_every_command_and_option_is_accepted(release):
    today, faults = surface.commands(), []
    old = {(flag.command, f"--{flag.option}", flag.value) for flag in FLAGS}
    commands = recorded(release, "commands")
    assert "--workers" in commands["train"]
    assert "--output" in commands["data prepare"]
    for command, options in commands.items():
        faults += [f"the command {command} is gone"] * (command not in today)
        for option, values in options.items():
            choices = today.get(command, {}).get(option)
            for value in values or [None]:
                is_there = choices is not None and (not choices or value in choices)
                if not is_there and old.isdisjoint({(command, option, value), (command, option, None)}):
                    faults.append(f"{command} {option}{f' {value}' if value else ''} is gone")
    assert_known(release, faults)


def by_position(parameters):
    ends = next((place for place, each in enumerate(parameters) if each.startswith("*")), len(parameters))
    return [each.partition("=")[0] for each in parameters[:ends]]


def argument_faults(was, now):
    old, new = ({each.partition("=")[0]: each.partition("=")[2] for each in side if "*" not in each} for side in (was, now))
    takes_any = any(each.startswith("**") for each in now)
    yield from (f"no {name}" for name in old if name not in new and not takes_any)
    yield from ["no **"] * (any(each.startswith("**") for each in was) and not takes_any)
    for place, name in enumerate(by_position(was)):
        yield from [f"{name} has moved"] * (name in new and by_position(now)[place : place + 1] != [name])
    for name, default in new.items():
        if not default and old.get(name) != "":
            yield f"needs {name}"
        elif old.get(name) and old[name] != default and "…" not in (default, old[name]):
            yield f"{name}={default}, was {old[name]}"


def python_faults(name, was, found):
    if name not in found:
        yield f"{name} is gone"
    elif was is not None and found[name] is not None and (faults := ", ".join(argument_faults(was, found[name]))):
        yield f"{name}: {faults}"


@each_release
def test_every_public_name_imports_and_takes_its_arguments(release, look_up):
    names = recorded(release, "python")
    assert "disttrain:Run.prepare" in names
    found = look_up(names)
    assert_known(release, [fault for name, was in names.items() for fault in python_faults(name, was, found)])


@pytest.mark.parametrize("release", [release for release in RELEASES if recorded(release, "modules")])
def test_what_has_moved_is_found_at_its_old_place(release, look_up):
    """A release was recorded with its inner names. One may be deleted; while it exists, programs that import it work."""
    before, now = recorded(release, "modules"), surface.definitions(Path(disttrain.__file__).parent)
    today = {name: module for module, names in now.items() for name in names if name not in before.get(module, ())}
    faults = []
    for module, names in before.items():
        moved = [module] * (module not in now)
        moved += [f"{module}:{name}" for name in names if name in today and name not in now.get(module, ())]
        found = look_up(moved)
        for name in moved:
            home = today.get(name.partition(":")[2])
            faults += [f"{fault}{f', and {home} has that name' if home else ''}" for fault in python_faults(name, None, found)]
    assert_known(release, faults)
