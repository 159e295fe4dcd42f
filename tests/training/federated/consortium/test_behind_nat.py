"""A hub, an owner and three sites, each on a host of its own. Only the hub can be reached."""

import hashlib
import json
import os
import shutil
import subprocess
import sys
import time
from functools import partial

import pytest
from safetensors.torch import load_file

from disttrain.config import load_config
from disttrain.hub.store.joining import JoinLine, open_store
from disttrain.tasks import huggingface_files
from tests.launch.launchers import ROOT
from tests.training.federated.consortium.study import (
    COMPRESSED,
    NAMES,
    TINY,
    answering,
    command,
    ended,
    owners_line,
    rounds_in,
    rows_of,
    slowly,
    summary_in,
)
from tests.waiting import wait_until

pytestmark = pytest.mark.slow
HUB = ("hub", "--listen", "198.18.1.2:4242")
OUTAGE_SECONDS = 360


class Consortium:
    """``start`` gives a command of disttrain on a host. The ``lab`` has the study and all files, and takes no part."""

    def __init__(self, internet, start):
        self.start, self.hub = start, internet.host("hub", "198.18.1.2")
        behind_nat = enumerate(["lab", "owner", *NAMES], 2)
        self.lab, self.owner, *self.sites = (internet.host(name, f"192.168.{net}.2", nat=True) for net, name in behind_nat)
        self.serving = start(self.hub, *HUB)
        wait_until((self.hub.folder / "runs/hub/address").exists)

    def own(self, *settings):
        shutil.copy(self.lab.folder / "study.yaml", self.owner.folder)
        address = (self.hub.folder / "runs/hub/address").read_text().strip()
        owning = self.start(self.owner, "federated", "study.yaml", *settings, "--hub", address)
        wait_until(lambda: "Invite" in owning.errors_so_far() or owning.poll() is not None)
        assert owning.poll() is None, owning.communicate()
        self.line = owners_line(self.owner.folder)
        return owning

    def join(self, site):
        shutil.copy(self.lab.folder / f"{site.name}.jsonl", site.folder / "ours.jsonl")
        line, _ = self.start(self.owner, "invite", self.line, site.name).communicate(60)
        return self.start(site, "join", line.strip(), "data.paths=[ours.jsonl]")


def test_one_run_through_an_outage_of_six_minutes_and_restarts_of_owner_and_hub(internet):
    def start(host, *words):
        return host.start(partial(command, host.folder, words, [partial(answering, slowly, 5.0)]))

    def await_rounds(more):
        made = len(rounds_in(them.owner.folder))
        wait_until(lambda: len(rounds_in(them.owner.folder)) >= made + more, 120, pause=0.5)

    them = Consortium(internet, start)
    for number, name in enumerate(NAMES):
        (them.lab.folder / f"{name}.jsonl").write_text(rows_of(number))
    (them.lab.folder / "study.yaml").write_text(TINY)
    settings = ("federated.algorithm.name=fedamd", "federated.rounds=80", "federated.min_sites=2", "federated.lr=0.01")
    owning, joined = them.own(*settings, *COMPRESSED), [them.join(site) for site in them.sites]
    await_rounds(2)
    them.sites[1].cut()
    back_at = time.monotonic() + OUTAGE_SECONDS
    await_rounds(3)
    owning.kill()
    time.sleep(20)
    owning = them.own(*settings, *COMPRESSED)
    await_rounds(3)
    them.serving.kill()
    time.sleep(20)
    start(them.hub, *HUB)
    time.sleep(back_at - time.monotonic())
    internet.router.nft("delete table inet cut")
    for each in (owning, *joined):
        print(ended(each, seconds=400))
    rounds = [sorted(each) for each in rounds_in(them.owner.folder)]
    assert (len(rounds), rounds[-1]) == (80, [0, 1, 2])
    assert rounds.count([0, 2]) == 80 - rounds.count([0, 1, 2]) > 30
    ended(start(them.lab, "federated", "study.yaml", *settings, *COMPRESSED, "--repeat", them.owner.folder / "runs/study"))
    assert len({summary_in(host.folder)["weights_sha256"] for host in (them.lab, them.owner, *them.sites)}) == 1


@pytest.mark.usefixtures("downloads")
@pytest.mark.timed  # its large model needs both cores
def test_three_sites_tune_one_adapter_from_a_wheel_and_their_rows_stay_with_them(internet, tmp_path):
    """The wheel has the committed code. Downloads SmolLM2, which the hosts then find in this machine's cache."""
    pip, installed = [sys.executable, "-m", "pip", "--quiet"], tmp_path / "installed"
    subprocess.run([*pip, "wheel", "--no-deps", "--wheel-dir", tmp_path, f"git+file://{ROOT}"], check=True)
    subprocess.run([*pip, "install", "--no-deps", "--target", installed, *tmp_path.glob("*.whl")], check=True)
    huggingface_files.model_files("HuggingFaceTB/SmolLM2-135M-Instruct", None)

    def start(host, *words):
        program = partial(os.execv, sys.executable, [sys.executable, "-m", "disttrain", *words])
        caches = {"HF_HOME": os.environ["HF_HOME"], "XDG_CACHE_HOME": str(host.folder / "cache")}
        return host.start(program, PYTHONPATH=str(installed), HF_HUB_OFFLINE="1", **caches)

    them = Consortium(internet, start)
    ended(start(them.lab, "init", "federated"))
    owning = them.own("federated.rounds=2", "federated.local_steps=1", "federated.batch_size=1", "training.validate_every=1")
    joined = [them.join(site) for site in them.sites]
    wait_until(lambda: rounds_in(them.owner.folder) or any(each.poll() for each in (owning, *joined)), 300, pause=0.2)
    for site in them.sites:
        assert not subprocess.check_output(site.inside(["ss", "--listening", "--tcp", "--udp", "--no-header"]))
    for each in (*joined, owning):
        print(ended(each, seconds=300))
    files = [next(host.folder.glob("runs/*/model.safetensors")) for host in (them.owner, *them.sites)]
    assert len({file.read_bytes() for file in files}) == 1
    assert all("lora_" in name and matrix.any() for name, matrix in load_file(files[0]).items())
    first, second = map(json.loads, (files[0].parent / "metrics.jsonl").read_text().splitlines())
    assert second["validation_loss"] < first["validation_loss"]
    ended(start(them.sites[1], "export", "runs/study-north", "--adapter"), seconds=300)

    ended(them.owner.start(partial(open_all_objects, them.line)))
    seen = b"".join(path.read_bytes() for host in (them.hub, them.owner) for path in host.folder.rglob("*") if path.is_file())
    assert b'"kind":"hello"' in seen, "the objects were opened"
    assert not [trace for site in them.sites for trace in traces_of(site.folder) if trace in seen]


def open_all_objects(line):
    """Writes down all that the owner's keys can read of the log."""
    with open_store(JoinLine.parse(line)) as store, open("opened", "wb") as file:
        names = [name for folder in ("notice/", "record/", "call/", "figures/") for name in store.list(folder)]
        file.writelines(store.get(name) for name in ["run", "model", *names])


def traces_of(folder):
    """Returns a site's file name, questions, and the hashes of its file, its rows and its corpus."""
    text = (folder / "ours.jsonl").read_bytes()
    config = load_config(next(folder.glob("runs/*/config.yaml")), [f"data.paths=[{folder / 'ours.jsonl'}]"]).config
    hashes = [config.build_corpus().fingerprint, *(hashlib.sha256(each).hexdigest() for each in [text, *text.splitlines()])]
    questions = [json.loads(row)["messages"][1]["content"] for row in text.splitlines()]
    return [
        *(each.encode() for each in ["ours.jsonl", *questions]),
        *(each[:16].encode() for each in hashes),
        *map(bytes.fromhex, hashes),
    ]
