"""An operator types the commands of the page on backups, while runs go on."""

import re
import shutil
import subprocess
from contextlib import closing

import pytest

from disttrain.hub.private.owner import admitting, invite
from disttrain.hub.protocol.run_state import RunState, new_spec
from disttrain.hub.store.joining import JoinLine, open_store
from tests.manual.blocks import block_with
from tests.training.federated.consortium.study import NAMES, ended, study as study
from tests.waiting import wait_until

pytestmark = pytest.mark.slow


def type_in(study, place, words, **filled):
    """Types the block that has these words. Returns the program of its last command, if that is one of disttrain's."""
    block = block_with("hub.md", words)
    (study.folder / place).mkdir(exist_ok=True)
    program = None
    for name, *arguments in block.commands:
        if program is not None:
            filled["NEW_OWNER"] = ended(program).splitlines()[0]
        if name == "disttrain":
            program = study.start(place, *(filled.get(each, each) for each in arguments))
        else:
            subprocess.run([name, *arguments], cwd=study.folder / place, check=True)
    return program


def address_of(hub, folder):
    wait_until(lambda: "keep it secret" in hub.errors_so_far() and (folder / "runs/hub/address").exists())
    return (folder / "runs/hub/address").read_text().strip()


def test_a_federated_run_outlives_the_hubs_disk_and_moves_with_its_folder(study):
    listen = {"0.0.0.0:4242": f"127.0.0.1:{study.hub.port}"}
    study.hub.close()
    (old := study.folder / "old").mkdir()
    hub = study.start("old", "hub", "--listen", *listen.values())
    study.hub.address = address_of(hub, old)
    type_in(study, "old", "-czf hub-address")
    owner = study.own("federated.rounds=8", "federated.min_completion=1")
    sites = [study.join(name, faults=[study.hold(3), study.hold(6, "later")]) for name in NAMES]
    wait_until(lambda: len(study.rounds) == 2, 120)
    hub.kill()
    hub.communicate(10)
    shutil.rmtree(old / "runs")
    hub = type_in(study, "old", "-xzf hub-address", **listen)
    assert address_of(hub, old) == study.hub.address
    study.release()
    wait_until(lambda: len(study.rounds) == 5, 120)

    hub.terminate()
    ended(hub)
    type_in(study, "old", "-czf hub.tar")
    (study.folder / "new").mkdir()
    shutil.move(old / "hub.tar.gz", study.folder / "new")
    type_in(study, "new", "-xzf hub.tar", **listen)
    study.release("later")
    said, *_ = [ended(each) for each in (owner, *sites)]
    assert len(re.findall("so it goes on from", said)) == 1
    study.simulate()
    study.assert_one_model(*NAMES)


def test_a_private_run_of_scripts_gets_a_new_log_on_another_hub(study, monkeypatch):
    monkeypatch.chdir(study.folder / "owner")
    owner = ended(study.start("owner", "new-run", study.hub.address, "--private")).split()[0]
    line = invite(JoinLine.parse(owner), "north")
    with open_store(JoinLine.parse(owner)) as store, admitting(store):
        open_store(line).close()
    study.put_back(None)
    coordinator = type_in(study, "owner", "continue-run", OWNER=owner, ADDRESS=study.hub.address)
    moved = JoinLine.parse(f"{line.text().partition('@')[0]}@{study.hub.address.partition('@')[2]}")
    with closing(RunState.open(open_store(moved), proposal=new_spec(1))) as run_state:
        wait_until(lambda: run_state.coordinator is not None or coordinator.poll() is not None, 60)
        assert run_state.coordinator is not None
