"""Today's code finishes a federated run that a release has begun, with that run's keys and states."""

import json
import re
import shutil
from functools import partial

import pytest
from safetensors.torch import load_file

from disttrain.hub.protocol.messages import PROTOCOL
from disttrain.hub.store.joining import JoinLine, OwnHub, open_store
from tests.hosts import ENVIRONMENT
from tests.launch.programs import Program
from tests.releases.archives import folder_of, having, slow_between_the_ends
from tests.releases.record_federated import JOIN, LISTEN, SITES
from tests.training.federated.consortium.study import command, ended, summary_in
from tests.waiting import wait_until


@pytest.mark.parametrize("release", slow_between_the_ends(having("federated")))
@pytest.mark.parametrize("has_its_hub", [True, False])
def test_it_ends_with_the_weights_that_the_release_would_have_reached(release, has_its_hub, server, tmp_path, request):
    folder = shutil.copytree(folder_of(release) / "federated", tmp_path / "run")
    if not has_its_hub:
        shutil.rmtree(folder / "hub")
    hub = OwnHub("127.0.0.1", folder / "hub")
    request.addfinalizer(hub.close)
    stored = json.loads((folder / "lines.json").read_text().replace(LISTEN, f"127.0.0.1:{hub.port}"))

    def start(place, *arguments):
        program = Program(server, partial(command, folder / place, arguments), ENVIRONMENT)
        request.addfinalizer(program.kill)
        return program

    lines = stored["sites"]
    owner = start("owner", "federated", "study.yaml", "--hub", hub.address)
    wait_until(lambda: "Invite" in owner.errors_so_far() or owner.poll() is not None)
    if has_its_hub:
        assert "has revoked site gone" in ended(start("east", "join", lines["gone"], *JOIN), 2)
    elif (folder_of(release) / "federated/owner/.disttrain/members").exists():
        (ending,) = re.findall(r"ends it with (@\S+)", owner.errors_so_far())
        lines = {name: line.partition("@")[0] + ending for name, line in lines.items()}
    else:  # the release has kept the members only on the hub
        assert "every site needs a new invitation" in owner.errors_so_far()
        (file,) = folder.glob("owner/.disttrain/owner/*")
        lines = {name: ended(start("owner", "invite", f"@{file}", name)).strip() for name in SITES}
    said, *_ = [ended(each) for each in (owner, *[start(name, "join", lines[name], *JOIN) for name in SITES])]
    assert int(re.search(r"continuing after round (\d+)", said)[1]) >= 6
    assert len({summary_in(folder / place)["weights_sha256"] for place in ("owner", *SITES)}) == 1
    result, expected = load_file(folder / "owner/runs/study/model.safetensors"), load_file(folder / "expected.safetensors")
    if has_its_hub and json.loads((folder_of(release) / "versions.json").read_text())["formats"]["protocol"] == PROTOCOL:
        # The stored log goes on, so a site that is back first may take another's place in a cohort.
        ended(start("owner", "federated", "study.yaml", "--repeat", "runs/study", "run.directory=repeated"))
        expected = load_file(folder / "owner/repeated/model.safetensors")
    assert max(float((result[name] - each).abs().max()) for name, each in expected.items()) < 1e-4


@pytest.mark.parametrize("release", having("federated"))
def test_owner_and_sites_open_its_objects_with_their_keys(release, tmp_path, monkeypatch):
    folder = shutil.copytree(folder_of(release) / "federated", tmp_path / "run")
    monkeypatch.chdir(folder / "east")
    with OwnHub("127.0.0.1", folder / "hub") as hub:
        stored = json.loads((folder / "lines.json").read_text().replace(LISTEN, f"127.0.0.1:{hub.port}"))
        with open_store(JoinLine.parse(stored["owner"])) as owner, open_store(JoinLine.parse(stored["sites"]["east"])) as east:
            own = east.keyring()
            assert own.pair_keys.items() <= owner.keyring().pair_keys.items()
            assert own.run_keys == owner.keyring().run_keys
            assert len(own.run_keys) == 2
            assert east.get("record/6") == owner.get("record/6") is not None
