"""A site that oversteps is stopped twice: by the hub, and by every reader if the hub lets it pass."""

from concurrent.futures import ThreadPoolExecutor

import pytest

from disttrain.cli import main
from disttrain.core.errors import UserError
from disttrain.hub.private import keys
from disttrain.hub.private.invitations import key_file
from disttrain.hub.private.owner import invite, revoke
from disttrain.hub.protocol import rules
from disttrain.hub.protocol.messages import Contribution, Notice, RunSpec, RunTerms
from disttrain.hub.protocol.run_state import new_spec
from disttrain.hub.store.access import ObjectHeader
from disttrain.hub.store.base import Damaged, Refused
from disttrain.hub.store.hub_client import HubStore
from disttrain.hub.store.joining import JoinLine, new_line, open_store
from disttrain.hub.store.secret import Secret
from disttrain.hub.store.signing import Signer
from tests.waiting import wait_until

PIECE, STORED = "round/1/from/0/1", "round/1/from/0-1/1"


def test_only_the_owner_reads_a_sites_payload(study, monkeypatch):
    north, south = study.begin("north", "south")
    north.create(PIECE, b"north's delta")
    assert study.owner.get(PIECE) == b"north's delta"
    assert study.owner.list("round/") == [PIECE]
    with pytest.raises(Refused, match="may not read"):
        south.get(PIECE)
    leaked, keyring = study.file(STORED).read_bytes(), south.keyring()
    assert b"delta" not in leaked
    monkeypatch.setattr(south.hub, "get", lambda *_: leaked)
    for key in (*keyring.pair_keys.values(), *keyring.run_keys):
        keyring.pair_keys[1] = key
        with pytest.raises(Damaged, match="cannot be unsealed"):
            south.get(PIECE)


def test_a_site_writes_only_under_its_own_names_also_after_a_restart_of_the_hub(study):
    study.begin("north", "south")
    study.restart_the_hub()
    south, owner = study.open(study.lines["south"]), study.open(study.line)
    others = ["round/1/alive/0-1/0", "record/1", "round/1/mean/0/0", "round/1/to/1-2/a", "attempt/0"]
    for name in [*others, STORED, "members/5", "claim/2", "notice/9", "notice/2/a", "again/0/run", "record/1/from/1-2/a"]:
        with pytest.raises(Refused, match="may not write"):
            south.hub.create(name, b"")
    for name in others:
        study.file(name).write_bytes(south.wrap(name, b""))
        with pytest.raises(Damaged, match="rightful author"):
            owner.get(name)
    for call in (south.delete, south.list):
        with pytest.raises(Refused, match="only the owner"):
            call("round/")
    south.create("round/1/from/1/head", Contribution(worker=0, step=1, size=0).head())
    with pytest.raises(Damaged, match="not a contribution of site south"):
        owner.get("round/1/from/1/head")


def test_an_old_payload_cannot_be_replayed(study):
    (north,) = study.begin("north")
    north.create(PIECE, b"delta")
    old = study.file(STORED).read_bytes()
    with pytest.raises(Refused, match="signature"):
        north.hub.create("round/2/from/0-1/1", old)
    study.file("round/2/from/0-1/1").write_bytes(old)
    with pytest.raises(Damaged):
        study.owner.get("round/2/from/0/1")


def test_a_site_can_neither_stop_the_run_nor_speak_for_another(study):
    north, south = study.begin("north", "south")
    said = [{"kind": kind} for kind in ("stop", "halt", "done", "abandoned", "coordinates", "resigns", "heir")]
    said += [{"kind": "halt", "worker": 1}, {"kind": "gone", "worker": 0}, {"kind": "hello", "name": "south"}]
    said += [{"kind": "hello", "name": name, "replaces": 0} for name in ("north", "south")]
    for number, data in enumerate([b"{", *(Notice(nonce="", **each).encode() for each in said)], 2):
        with pytest.raises(Refused, match="only for itself"):
            south.create(name := f"notice/{number}", data)
        assert south.hub.create(name, south.wrap(name, data))
    study.register_optimizer(south).post("done", 1)
    for run_state in (study.register_optimizer(north), study.register_optimizer(study.owner)):
        assert {number: each.kind for number, each in run_state.notices.since(2).items()} == {2: "void", 14: "void", 15: "done"}
        assert not run_state.is_over


def test_a_site_does_not_say_why_it_has_failed(study):
    study.register_optimizer(*study.begin("north")).post("gone", 0, "ValueError: row 7 has 'Ann Smith'")
    assert [each.text for each in study.register_optimizer(study.owner).notices] == ["north", rules.FAILED]


@pytest.mark.parametrize("study", [3], indirect=True)
def test_the_first_site_cannot_set_the_terms(study):
    study.admit("north").create("run", new_spec(5, config="imports: [x]", stops=True, names=("south",)).encode())
    spec = RunSpec.decode(study.owner.get("run"))
    assert (spec.founders, spec.names, spec.config, spec.stops, spec.least) == (1, ("north",), "", False, 3)


def test_an_invitation_works_only_where_it_was_redeemed(study, monkeypatch, tmp_path_factory):
    study.admit("north")
    line = study.lines["north"]
    assert key_file(line).stat().st_mode & 0o077 == 0
    with monkeypatch.context() as patch:
        patch.chdir(tmp_path_factory.mktemp("elsewhere"))
        with pytest.raises(UserError, match=r"used already, and its key is not in .*elsewhere"):
            open_store(line)
    assert study.open(line).site_name == "north"


def test_the_hub_deletes_old_heartbeats_for_a_site_that_may_not(study, monkeypatch):
    monkeypatch.setattr("disttrain.hub.store.numbering.RECENT_HEARTBEATS", 4)
    north, south = study.begin("north", "south")
    south.create("round/1/alive/1/1", b"")
    for number in range(40):
        north.create(f"round/1/alive/0/{number}", b"")
    assert len(study.owner.list("round/1/alive/0/")) < 15
    assert study.owner.list("round/1/alive/1/") == ["round/1/alive/1/1"]
    assert study.register_optimizer(south).count_heartbeats(1, 0) == 40


def test_a_revoked_site_has_neither_token_nor_key(study, monkeypatch):
    north, south = study.begin("north", "south")
    study.owner.create("round/1/mean/0/0", b"before")
    north.create(PIECE, b"left for later")
    left = study.file(north.name_at_the_hub(PIECE)).read_bytes()
    with ThreadPoolExecutor() as pool:
        waiting = pool.submit(north.get, "round/2/mean/0/0", 10)
        revoke(study.line, "north")
        study.owner.create("round/2/mean/0/0", b"after")
        assert "revoked site north" in str(waiting.exception())
    assert south.create("round/2/alive/1/0", b"")  # it has not heard of the new key yet
    assert ObjectHeader.of(study.file("round/2/alive/1-2/0").read_bytes()).epoch == 1
    with pytest.raises(Refused, match="revoked"):
        north.create("round/2/from/0/1", b"")
    assert study.owner.get(PIECE) is None
    study.file(north.name_at_the_hub(PIECE)).write_bytes(left)  # a hub of an earlier release keeps it
    with pytest.raises(Damaged, match="revoked"):
        study.owner.get(PIECE)
    assert south.keyring().run_keys[1] not in north.keyring().run_keys
    assert not south.keyring().members.sites[1].keys
    monkeypatch.setattr(north.hub, "get", study.owner.hub.get)
    with pytest.raises(Refused, match="not on the run's list"):
        north.get("round/2/mean/0/0")
    study.restart_the_hub()
    with pytest.raises(UserError, match="revoked"):
        open_store(study.lines["north"])
    again = study.admit("north")
    assert (again.get("round/1/mean/0/0"), again.get("round/2/mean/0/0")) == (b"before", b"after")
    assert Notice.decode(again.get("notice/2")).text == rules.REVOKED


def test_a_list_that_the_owner_has_not_signed_is_not_believed(study):
    north = study.admit("north")
    forged = Signer(Secret.new(), study.line.run).signed("members/3", north.keyring().members.encode())
    study.file("members/3").write_bytes(forged)
    with pytest.raises(Damaged, match="owner has signed"):
        north.roster.refresh()


def test_bad_claims_admit_nobody_and_keep_nobody_out(study, monkeypatch):
    warnings, run = [], study.line.run
    monkeypatch.setattr("disttrain.core.log.logger.warning", warnings.append)
    for number, change in enumerate([{"sealing_key": "00" * 32}, {"token_hash": run}, {"signing_key": "x"}, {}], 1):
        line, name = invite(study.line, f"bad{number}"), f"claim/{number}"
        identity = keys.identity_of(Secret.new(), run).model_copy(update=change).model_dump_json().encode()
        with HubStore(line.place, line.secret, run) as hub:
            hub.create(name, Signer(line.secret if change else Secret.new(), run).signed(name, identity))
            with pytest.raises(Refused, match="may not read"):
                hub.get("terms")
    wait_until(lambda: sum("not valid" in each for each in warnings) == 4)
    assert [site.name for site in study.admit("north").keyring().members.sites.values() if site.identity] == ["north"]


def test_invitations_at_the_same_time_all_count(study):
    with ThreadPoolExecutor() as pool:
        assert [store.site_name for store in pool.map(study.admit, "abcde")] == list("abcde")


def test_an_ordinary_run_may_use_the_same_names(study):
    store = study.open(new_line(study.hub.address))
    for name in ("members/0", "private", "record/1"):
        assert store.create(name, b"x")
        assert store.get(name) == b"x"


def test_the_commands_name_their_mistakes(study, capsys):
    def run(*arguments, code=2):
        with pytest.raises(SystemExit) as exit:
            main(arguments)
        assert exit.value.code == code
        return capsys.readouterr()[bool(code)].strip()

    owner = run("new-run", study.hub.address, "--private", code=0)
    assert RunTerms.decode(study.open(JoinLine.parse(owner)).get("terms")).least == 3
    line = run("invite", owner, "north", code=0)
    for place in ("./folder", "s3://bucket/runs"):
        assert "needs a hub" in run("new-run", place, "--private")
    assert "invited already" in run("invite", owner, "north")
    assert "a site's name has" in run("invite", owner, "a b")
    assert "--private" in run("invite", new_line(study.hub.address).text(), "north")
    assert "it has north" in run("revoke", owner, "south")
    for command in (["stop", line], ["coordinate", line], ["invite", line, "x"], ["revoke", line, "north"]):
        assert "only the owner" in run(*command)
    assert "in which the site has joined" in run("status", line)
    assert "is revoked" in run("revoke", owner, "north", code=0)
    assert "is removed" in run("remove-run", study.hub.address, owner, "--force", code=0)
