"""The commands of a private run as processes, with scripts that use ``Run``."""

import json
import subprocess
import sys
from pathlib import Path

import pytest
from safetensors.torch import load_file

from disttrain.hub.store.joining import JoinLine
from tests.sockets import listening
from tests.waiting import wait_until

SCRIPT = """
import os, sys, time, torch, disttrain
run = disttrain.Run.from_config("../run.yaml", join=sys.argv[1])
model, optimizer = run.prepare(torch.nn.Linear(4, 1))
for x in run.shard(torch.randn(256, 4)):
    loss = (model(x) - x.sum(1, keepdim=True)).square().mean()
    loss.backward()
    optimizer.step()
    optimizer.zero_grad()
    run.record(loss=loss)
    time.sleep(0 if os.path.exists("../hurry") else 0.3)
run.finish()
open("weights", "w").write(str(next(model.parameters()).tolist()))
"""
CONFIG = """
optimizer: {name: adamw, lr: 5e-2}
strategy: {name: local_sgd, period: 5}
training: {steps: 300, batch_size: 8, own_data: true}
"""


@pytest.mark.timed  # beside other tests, a site needs most of its limit only to exit
@pytest.mark.slow
def test_a_site_joins_late_and_the_coordinator_is_killed_and_started_again(study):
    def command(*arguments):
        return subprocess.check_output([sys.executable, "-m", "disttrain", *arguments], text=True, timeout=60).strip()

    def start(*arguments, folder="."):
        Path(folder).mkdir(exist_ok=True)
        process = study.stack.enter_context(subprocess.Popen([sys.executable, *arguments], cwd=folder))
        study.stack.callback(process.kill)
        return process

    Path("run.yaml").write_text(CONFIG)
    owner = command("new-run", study.hub.address, "--private", "--min-workers=1")
    store = study.open(JoinLine.parse(owner))
    coordinator = start("-m", "disttrain", "coordinate", owner)
    north = start("-c", SCRIPT, command("invite", owner, "north"), folder="north")
    wait_until(lambda: store.get("record/1", 1) or north.poll() is not None)
    south = start("-c", SCRIPT, command("invite", owner, "south"), folder="south")
    run_state = study.register_optimizer(store)
    wait_until(lambda: len(run_state.newest.contributors) == 2 or south.poll() is not None)
    for site in (north, south):
        assert not listening([site.pid])
    coordinator.kill()
    Path("hurry").touch()
    coordinator = start("-m", "disttrain", "coordinate", owner)
    assert [each.wait(90) for each in (north, south, coordinator)] == [0, 0, 0]
    assert Path("north/weights").read_text() == Path("south/weights").read_text()
    assert Path("north/weights").read_text() in [
        str(each.tolist()) for each in load_file("runs/private/model.safetensors").values()
    ]
    view = json.loads(command("status", owner, "--json"))
    assert view["state"] == "finished"
    assert [each["loss"] < 0.01 for each in view["sites"]] == [True, True]
