"""Nothing that the newest release's user docs show has gone: no name, argument, option or key. No default has changed.

A change that is meant to break one of them needs its upgrade step in the changelog, and its line in ``UPGRADE_STEPS``.
"""

import json
import subprocess
import sys

from pydantic import ValidationError

from disttrain.config import RunConfig
from disttrain.core.component import classes_at
from tests.releases import surface
from tests.releases.archives import folder_of, newest

UPGRADE_STEPS = ()
"""The faults, as these tests word them, that users gain by. Recording the next release empties it."""


def recorded(part):
    return json.loads((folder_of(newest()) / "surface.json").read_text(encoding="utf-8"))[part]


def assert_known(faults):
    new = [fault for fault in dict.fromkeys(faults) if fault not in UPGRADE_STEPS]
    assert not new, "\n" + "\n".join(new)


def refusal(path, value):
    tree, keys = surface.written(path, value)
    try:
        RunConfig.model_validate_json(json.dumps(tree))
    except ValidationError as error:
        about_it = (each["type"] for each in error.errors() if keys[-1] in each["loc"])
        return next((kind for kind in about_it if kind in ("extra_forbidden", "unknown_name", "literal_error")), None)
    return None


def todays_default(path):
    tree, keys = surface.written(path)
    model = RunConfig
    for key in keys[:-1]:
        model, tree = classes_at((key,), tree, model)[0], tree[key]
    return "required" if model.model_fields[keys[-1]].is_required() else surface.default_of(model, keys[-1])


def config_faults(path, entry):
    default = entry.get("default")
    is_section = isinstance(default, dict) and "name" in default
    for value in [...] if path.endswith("]") else entry.get("choices") or [{} if is_section else default]:
        if refusal(path, value):
            yield f"{path} is refused" if value in (..., {}, default) else f"{path}={value} is refused"
            return
    if "default" in entry and (now := todays_default(path)) != default:
        yield f"{path} has the default {json.dumps(now)}, and had {json.dumps(default)}"


def test_every_name_key_and_value_of_a_config_is_accepted_and_keeps_its_default():
    entries = recorded("config")
    assert len(entries) > 500
    assert_known([fault for path, entry in entries.items() for fault in config_faults(path, entry)])


def test_every_command_and_option_is_accepted():
    today, faults = surface.commands(), []
    commands = recorded("commands")
    assert "--workers" in commands["train"]
    assert "--output" in commands["data prepare"]
    for command, options in commands.items():
        faults += [f"the command {command} is gone"] * (command not in today)
        for option, values in options.items():
            choices = today.get(command, {}).get(option)
            for value in values or [None]:
                if choices is None or (choices and value not in choices):
                    faults.append(f"{command} {option}{f' {value}' if value else ''} is gone")
    assert_known(faults)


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


def test_every_public_name_imports_and_takes_its_arguments(look_up):
    names = recorded("python")
    assert "disttrain:Run.prepare" in names
    found = look_up(names)
    assert_known([fault for name, was in names.items() for fault in python_faults(name, was, found)])


def test_a_key_a_choice_a_default_and_an_argument_that_differ_are_noticed():
    assert list(config_faults("strategy[co2].gone", {"default": 1})) == ["strategy[co2].gone is refused"]
    assert list(config_faults("strategy[co2].penalty", {"choices": ["gap", "gone"]})) == ["strategy[co2].penalty=gone is refused"]
    assert list(config_faults("strategy[co2].period", {"default": 7})) == ["strategy[co2].period has the default 1, and had 7"]
    assert list(python_faults("f", ["a", "b=1"], {"f": ["a"]})) == ["f: no b"]


def test_importing_the_package_installs_no_import_hook_and_patches_no_class():
    program = """
import sys
before = list(sys.meta_path), list(sys.path_hooks)
import disttrain
assert (sys.meta_path, sys.path_hooks) == before
from disttrain.strategies import Strategy
assert type(sys.modules[Strategy.__module__].__loader__).__module__ == "_frozen_importlib_external"
assert not hasattr(Strategy, "total_steps") and "__init_subclass__" not in vars(Strategy)
assert not [name for name in sys.modules if name.startswith("disttrain.migrations")]
assert disttrain.optim.Muon and not hasattr(disttrain, "no_such_name")
"""
    subprocess.run([sys.executable, "-c", program], check=True)
