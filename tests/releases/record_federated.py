"""Records a federated run of a release that was killed in the middle: its hub's folder, its owner's and its sites'.

Only commands are used, so it serves any release. The secrets are made for this record, and open nothing else.
"""

import json
import os
import shutil
import signal
import subprocess
import sys
import time
from contextlib import ExitStack

LISTEN = "127.0.0.1:24243"
SITES = ("east", "north", "south")
STUDY = """\
model: {name: gpt, width: 4, layers: 1, heads: 1}
data: {name: answers, paths: [../east/ours.jsonl, ../north/ours.jsonl, ../south/ours.jsonl], sequence_length: 16}
federated: {clients: 3, cohort: 2, min_sites: 2, rounds: 24, local_steps: 2, batch_size: 4, algorithm: {name: scaffold}}
training: {validate_every: 4}
recording: {report: false}
"""
JOIN = ("data.paths=[ours.jsonl]", "recording.report=false")
MAIN = "import socket; socket.gethostname = lambda: 'localhost'; from disttrain.cli import main; main()"


def wait_for(condition):
    deadline = time.monotonic() + 300
    while not condition():
        assert time.monotonic() < deadline
        time.sleep(0.01)


def record_federated(folder):
    """One site was revoked before the first round, and `west` is invited but has not come."""
    variables = os.environ | {"OMP_NUM_THREADS": "1", "CUDA_VISIBLE_DEVICES": ""}

    def command(*arguments):
        return subprocess.check_output([sys.executable, "-c", MAIN, *arguments], cwd=folder / "owner", env=variables, text=True)

    def start(place, *arguments):
        how = {"cwd": folder / place, "env": variables, "stdout": subprocess.PIPE, "text": True}
        process = stack.enter_context(subprocess.Popen([sys.executable, "-c", MAIN, *arguments], **how))
        stack.callback(process.send_signal, signal.SIGKILL)
        return process

    for factor, name in enumerate(("owner", *SITES)):
        (folder / name).mkdir(parents=True)
        rows = (json.dumps({"prompt": f"{n}*{factor}=", "completion": str(n * factor)}) + "\n" for n in range(24))
        (folder / name / ("ours.jsonl" if factor else "study.yaml")).write_text("".join(rows) if factor else STUDY)
    with ExitStack() as stack:
        address = start(".", "hub", "--listen", LISTEN, "--folder", "hub").stdout.readline().strip()
        owner = start("owner", "federated", "study.yaml", "--hub", address).stdout.readline().strip().removeprefix("OWNER=")
        lines = {name: command("invite", owner, name).strip() for name in ("gone", *SITES, "west")}
        command("revoke", owner, "gone")
        for name in SITES:
            start(name, "join", lines[name], *JOIN)
        wait_for(lambda: len(list(folder.glob("hub/runs/*/record/*"))) >= 6)
    command("federated", "study.yaml", "run.directory=whole")
    (folder / "owner/whole/model.safetensors").rename(folder / "expected.safetensors")
    for needless in (folder / "owner/whole", *folder.glob("*/runs/*/logs"), *folder.glob("hub/reserve")):
        shutil.rmtree(needless)
    (folder / "lines.json").write_text(json.dumps({"address": address, "owner": owner, "sites": lines}, indent=1) + "\n")
