"""Importing disttrain takes secrets off the command line, and all who need one still get it."""

import json
import subprocess
import sys

import pytest

from disttrain.core.errors import UserError
from disttrain.hub.store.join_lines import JoinLine
from disttrain.hub.store.secret import Secret, look_up

PROGRAM = """
import json, os, sys, disttrain
listed = open("/proc/self/cmdline").read().split("\\0")
print(json.dumps([sys.argv[1:], sys.orig_argv, listed, {name: os.environ[name] for name in os.environ if "SECRET_" in name}]))
"""


def test_secrets_leave_the_arguments_and_the_list_of_processes_and_nothing_else_does(monkeypatch):
    secrets = [Secret.new().text() for _ in range(4)]
    lines = [f"run-{secrets[0]}@/a földer", f"hub-{secrets[1]}@https://h", f"site-{secrets[2]}.abc@https://h"]
    others = ["--name", "site-north@gpu1", "", "@file"]
    given = [*lines, f"--join=owner-{secrets[3]}@https://h", *others]
    output = subprocess.check_output([sys.executable, "-c", PROGRAM, *given])
    arguments, original, listed, variables = json.loads(output)
    assert not [secret for secret in secrets if secret in str([arguments, original, listed])]
    assert arguments[4:] == original[-4:] == listed[-5:-1] == others
    assert listed[3] == f"run-{'*' * 32}@/a földer"
    with pytest.raises(UserError, match="pass the variable DISTTRAIN_SECRET_"):
        JoinLine.parse(arguments[0])
    for name, value in (variables | {"LINE": arguments[0]}).items():  # as in a child
        monkeypatch.setenv(name, value)
    assert [look_up(each) for each in (*arguments[:4], "env:LINE")] == [*given[:4], lines[0]]
