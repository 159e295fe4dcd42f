"""Resumes a run that a release has stored, by the command that began it."""

import json

from tests.releases.archives import RELEASES, folder_of
from tests.releases.processes import python

STORED = {release: json.loads((folder_of(release) / "runs.json").read_text()) for release in RELEASES}
TODAYS_MODULES = dict.fromkeys(("disttrain.worker", "disttrain.cli.launch.worker"), "disttrain.launch.worker")
"""The archives' commands start a worker by its inner module, which has moved."""


def resume(server, folder, run, name, *more, before=None):
    settings = [f"run.directory=stopped/{name}", "training.resume=auto", "recording.report=false", *more]
    command = [TODAYS_MODULES.get(word, word) for word in run["command"]]
    return python(server, folder, [*command, *settings], run["workers"], before, run.get("hosts", 1))
