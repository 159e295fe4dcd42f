"""Adds a release to the guard: its config keys, its commands, the names in docs/api.md, and small things that it has stored.

    python -m tests.releases.record

records the last commit, in an archive with that commit's name. By this name, tests find the release's code in the history.
"""

import argparse
import json
import multiprocessing
import os
import re
import shutil
import socket
import sys
import tempfile
from pathlib import Path

import disttrain
from tests.history import git
from tests.releases import instances, runs, surface
from tests.releases.archives import HERE, archive_of, packed
from tests.releases.processes import python, succeed
from tests.releases.record_federated import record_federated
from tests.releases.record_hub import record_hub
from tests.releases.stable import stable_names
from tests.releases.version_numbers import numbers

PROGRAMS = {"attach": "attach_loop.py", "trainer": "trainer_run.py", "lightning_trainer": "lightning_run.py"}
CHANGED_AT = 10**18
"""The time of the last change of all text files, in nanoseconds. An unfinished folder of tokens remembers it."""
ROWS = '{"text": "a second document"}\n'


def set_times(folder):
    for file in [*(folder / "text").iterdir(), folder / "rows.jsonl"]:
        os.utime(file, ns=(CHANGED_AT, CHANGED_AT))


def hide_the_host():
    socket.gethostname = lambda: "localhost"


def record_run(server, folder, name, config):
    """Stores a run that has stopped, and the weights with which it ends without a stop. Returns how to resume it."""
    config = config | {"recording": {"report": False}}
    (folder / "configs" / f"{name}.yaml").write_text("".join(f"{key}: {json.dumps(value)}\n" for key, value in config.items()))
    program, workers = ["-m", "disttrain.launch.worker"], 2
    if name == "own_script":
        program = ["programs/own_script.py"]
    if "federated" in config:
        program, workers = ["-m", "disttrain.cli", "federated"], 0
    run = {"command": [*program, f"configs/{name}.yaml"], "workers": workers}
    if name in runs.ON_TWO_HOSTS:
        run |= {"workers": 4, "hosts": 2}
    made_by = elastic(run) if name == "elastic" else run
    for place, *more in (("whole",), ("stopped", f"training.stop_after={runs.STOP}")):
        command = [*made_by["command"], f"run.directory={place}/{name}", *more]
        succeed(server, folder, command, made_by["workers"], hide_the_host, run.get("hosts", 1))
    shutil.copyfile(folder / "whole" / name / "model.safetensors", folder / "expected" / f"{name}.safetensors")
    shutil.rmtree(folder / "whole")
    shutil.rmtree(folder / "stopped" / name / "logs", ignore_errors=True)
    return run


def elastic(run):
    return {"command": ["-m", "disttrain.cli", "train", "--elastic", "--workers", "2", run["command"][-1]], "workers": 0}


def record_tokens(server, folder):
    """Stores a finished folder of tokens, and one whose preparation ended at a broken line of its last file."""
    prepare = ["-m", "disttrain.cli", "data", "prepare", "text", "rows.jsonl", "--output"]
    for output, rows, expected in (("unfinished", ROWS.replace("{", "?"), 2), ("finished", ROWS, 0)):
        (folder / "rows.jsonl").write_text(rows)
        set_times(folder)
        code, said = python(server, folder, [*prepare, f"tokens/{output}"])
        assert code == expected, said


def record_stored(server, folder):
    for name in ("text", "configs", "expected"):
        (folder / name).mkdir(parents=True)
    for number in range(3):
        (folder / "text" / f"{number}.txt").write_text(
            " ".join(f"{n} times {number + 2} is {n * (number + 2)}." for n in range(20))
        )
    shutil.copytree(HERE / "programs", folder / "programs", ignore=shutil.ignore_patterns("__pycache__"))
    record_hub(server, folder / "hub", hide_the_host)
    record_federated(folder / "federated")
    stored = {name: record_run(server, folder, name, config) for name, config in runs.RUNS.items()}
    for name, program in PROGRAMS.items():
        succeed(server, folder, [f"programs/{program}", name, str(runs.STOP)], 2, hide_the_host)
        (folder / name / "model.safetensors").rename(folder / "expected" / f"{name}.safetensors")
        shutil.rmtree(folder / name / "disttrain_logs", ignore_errors=True)
    record_tokens(server, folder)
    shutil.rmtree(folder / "programs")
    shutil.rmtree(folder / ".disttrain", ignore_errors=True)
    (folder / "runs.json").write_text(json.dumps({"step": runs.STOP, "runs": stored}, indent=1) + "\n")


def python_names(server):
    """Returns the parameters of each stable name; None where the page shows none, as for a constructor that is not offered."""
    stable = stable_names()
    found = instances.look_up(server, stable)
    return {name: found[name] if is_shown else None for name, is_shown in sorted(stable.items())}


def refuse_traces_of_this_machine(folder):
    paths = [folder.parent, Path(disttrain.__file__).parent, sys.prefix]
    host = re.compile(rb"(?<![\w-])" + re.escape(socket.gethostname().encode()) + rb"(?![\w-])")
    for file in filter(Path.is_file, folder.rglob("*")):
        content = file.read_bytes()
        is_text = file.suffix in (".json", ".jsonl", ".yaml")  # a short name would be found in tensors by chance
        if any(os.fsencode(path) in content for path in paths) or (is_text and host.search(content)):
            sys.exit(f"{file.relative_to(folder)} holds a path or the name of this machine")


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.parse_args()
    if git("status", "--porcelain", "disttrain"):
        parser.error("the package has uncommitted changes, and a release is a commit: commit them first")
    target = archive_of(git("rev-parse", "--short=7", "HEAD").decode().strip())
    if target.exists():
        sys.exit(f"{target} exists: a release is recorded once")
    server = multiprocessing.get_context("forkserver")
    server.set_forkserver_preload(
        ["torch._dynamo", "sklearn.datasets", "disttrain.training.script.run", "tests.releases.processes"]
    )
    with tempfile.TemporaryDirectory() as scratch:
        folder = Path(scratch, "release")
        offered = {"config": surface.config(), "commands": surface.commands(), "python": python_names(server)}
        record_stored(server, folder)
        (folder / "surface.json").write_text(surface.dumped(offered), encoding="utf-8")
        (folder / "versions.json").write_text(json.dumps(numbers(), indent=1) + "\n")
        refuse_traces_of_this_machine(folder)
        files = [file for file in folder.rglob("*") if file.is_file()]
        target.write_bytes(packed(folder))
        print(f"{target}: {len(files)} files in {target.stat().st_size / 1e6:.2f} MB")


if __name__ == "__main__":
    main()
