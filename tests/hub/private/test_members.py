"""Whatever list a hub shows, no key repeats. With the owner's copy, no site is forgotten, and no revoked one comes back."""

import json
import shutil
from contextlib import closing

import pytest
from hypothesis import given, strategies as st

from disttrain.core.errors import UserError
from disttrain.hub.private import keys
from disttrain.hub.private.continuing import continue_scripts
from disttrain.hub.private.owner import admitting, declare_over, invite, revoke
from disttrain.hub.private.owners_copy import OwnersCopy, joined
from disttrain.hub.protocol import run_state
from disttrain.hub.protocol.connection import Timeouts
from disttrain.hub.protocol.run_state import RunState
from disttrain.hub.store.join_lines import parse_private_hub
from disttrain.hub.store.joining import new_private_line, open_store
from disttrain.hub.store.members import MemberList, SiteIdentity, SiteMember
from disttrain.hub.store.secret import Secret
from tests.hub.protocol.written_runs import pause_often
from tests.hub.store.backups import back_up, only_its_identity, put_back
from tests.waiting import wait_until

ACTS = st.lists(st.tuples(st.sampled_from(["invite", "admit", "admit", "revoke", "restore"]), st.integers(0, 99)), max_size=30)


def acted(members, act, choice, fresh):
    """Returns the list after an act of the owner. ``fresh`` is a number that no other act has."""
    current, key = list(members.current), f"{fresh:064x}"
    if act == "invite" and (name := "abc"[choice % 3]) not in {each.name for each in members.current.values()}:
        return members.with_site(len(members.sites) + 1, SiteMember(name=name, invitation_key=key, invitation_hash=key[32:]))
    if act == "revoke" and current:
        return members.model_copy(update={"revoked": (*members.revoked, current[choice % len(current)])})
    if act == "admit" and (waiting := [each for each in current if members.sites[each].identity is None]):
        identity = SiteIdentity(signing_key=key, sealing_key=key, token_hash=key[32:])
        number = waiting[choice % len(waiting)]
        return members.with_site(number, members.sites[number].model_copy(update={"identity": identity}))
    return members


def invitations(members, numbers):
    return {members.sites[each].invitation_key for each in numbers}


@given(ACTS, st.lists(st.booleans(), min_size=30, max_size=30))
def test_no_key_repeats_whatever_list_is_shown_and_whether_or_not_the_owner_has_its_copy(acts, has_copy):
    secret, history, kept = Secret(bytes(16)), [MemberList()], MemberList()
    holders, given_to, in_use = {}, {}, []
    for fresh, (act, choice) in enumerate(acts):
        shown = history[choice % len(history)] if act == "restore" else history[-1]
        members = joined(shown, kept) if has_copy[fresh] else shown
        assert members.revoked[: shown.epoch] == shown.revoked
        assert all(members.sites[number].identity == each.identity for number, each in shown.sites.items() if each.identity)
        members = acted(members, act, choice, fresh)
        if has_copy[fresh]:
            assert invitations(kept, kept.sites) <= invitations(members, members.sites)
            assert invitations(kept, kept.revoked) <= invitations(members, members.revoked)
            assert joined(members, kept) == members, "the owner would publish lists for ever"
            kept = members
        assert len({each.name for each in members.current.values()}) == len(members.current)
        history.append(members)
        keyring = keys.owners_keyring(secret, members)
        in_use.append((keyring.run_keys[-1], invitations(members, members.revoked)))
        for number, site in members.current.items():
            if site.identity is not None:
                assert holders.setdefault(keyring.pair_keys[number], site.identity) == site.identity
                given_to.setdefault(site.invitation_key, set()).update(keyring.run_keys)
    assert not [key for key, revoked in in_use for site in revoked if key in given_to.get(site, ())]


def test_sites_of_version_0_2_keep_their_keys_and_one_that_was_only_invited_gets_todays():
    site = {"name": "a", "invitation_key": "1" * 64, "invitation_hash": "1" * 32}
    identity = {"signing_key": "2" * 64, "sealing_key": "3" * 64, "token_hash": "2" * 32}
    stored = {"sites": {1: site | {"identity": identity}, 2: site, 3: site}, "revoked": [2], "format": 1}
    members, secret = MemberList.decode(json.dumps(stored).encode()), Secret.new()
    keyring = keys.owners_keyring(secret, acted(members, "admit", 0, 7))
    assert keyring.pair_keys[1] == secret.derive("pair 1")
    assert keyring.run_keys == [secret.derive("run without []"), secret.derive("run without [2]")]
    assert keyring.pair_keys[3] != secret.derive("pair 3")


def restore(study, backup):
    study.hub = put_back(study.hub, study.folder, backup)
    return parse_private_hub(study.hub.address)


def test_a_backup_neither_forgets_a_site_nor_lets_a_revoked_one_in(study, tmp_path):
    study.admit("north")
    backup = back_up(study.hub, study.folder, tmp_path / "backup")
    south = study.admit("south").keyring()
    revoke(study.line, "north")
    restore(study, backup)
    with admitting(study.open(study.line)):
        assert study.open(study.lines["south"]).keyring().pair_keys == south.pair_keys
        with pytest.raises(UserError, match="has revoked site north"):
            open_store(study.lines["north"])


def test_without_the_owners_copy_a_number_repeats_and_its_key_does_not(study, tmp_path):
    backup = back_up(study.hub, study.folder, tmp_path / "backup")
    north = study.admit("north").keyring()
    restore(study, backup)
    shutil.rmtree(".disttrain/members")
    with admitting(study.open(study.line)):
        south = study.admit("south").keyring()
    assert north.number == south.number
    assert north.pair_keys != south.pair_keys
    with pytest.raises(UserError, match=r"does not know this site.*new invitation"):
        open_store(study.lines["north"])


@pytest.mark.parametrize("study", [3], indirect=True)
@pytest.mark.parametrize("keeps_its_address", [True, False])
def test_a_run_of_scripts_goes_on_in_a_new_log_with_its_members_and_terms(study, tmp_path, keeps_its_address):
    study.begin("north")
    address = restore(study, only_its_identity(study.folder, tmp_path / "backup") if keeps_its_address else None)
    line = continue_scripts(study.line, address)
    assert (line == study.line) == keeps_its_address
    north = study.open(type(line).parse(study.lines["north"].text().partition("@")[0] + "@" + line.place.text()))
    with closing(RunState.open(north, proposal=run_state.new_spec(1))) as state:
        assert (state.spec.least, state.spec.names, len(state.notices)) == (3, ("north",), 0)
        assert state.connection.folder.startswith("again/"), "an object of the lost log would be valid in this one"


def test_a_run_in_which_a_site_still_trains_is_not_continued(study):
    (north,) = study.begin("north")
    study.register_optimizer(north).answers_for = {0}
    with pytest.raises(UserError, match="a site still trains"):
        continue_scripts(study.line, parse_private_hub(study.hub.address))
    assert study.owner.last("attempt/") == -1


def test_a_hub_of_an_earlier_release_is_not_given_a_log_that_nobody_would_find(study, monkeypatch):
    monkeypatch.setattr("disttrain.hub.server.handlers.START_HEADER", "Unknown")  # so it sends none
    with pytest.raises(UserError, match=r"has a release before 0\.3\.0: upgrade disttrain there"):
        continue_scripts(study.line, parse_private_hub(study.hub.address))


def test_a_run_whose_members_nobody_has_is_not_continued(study):
    address = restore(study, None)
    shutil.rmtree(".disttrain/members")
    with pytest.raises(UserError, match="invite its sites again"):
        continue_scripts(study.line, address)


@pytest.mark.parametrize("content", ["", "[]", "{}", '{"least": 1, "members": {"revoked": [4], "format": 2}}'])
def test_a_damaged_copy_is_named(study, content):
    line = new_private_line(study.hub.address, 1)
    OwnersCopy(line.run).path.write_text(content)
    with pytest.raises(UserError, match=r"members/.*json is damaged"):
        invite(line, "north")


def test_an_invited_site_hears_of_the_end_and_never_waits_for_ever(study, monkeypatch):
    line = new_private_line(study.hub.address, 1)  # nobody admits its sites
    north, south = invite(line, "north"), invite(line, "south")
    monkeypatch.setattr("disttrain.hub.private.invitations.Timeouts", lambda: Timeouts(0.1, 0.1, 0.1))
    with pytest.raises(UserError, match="nobody has admitted this site"):
        open_store(north)
    declare_over(line)
    for each in (north, south):
        with pytest.raises(UserError, match="has ended before this site could join"):
            open_store(each)
    with pytest.raises(UserError, match="the run is over"):
        invite(line, "west")


def test_the_owner_sums_up_the_notices_for_sites_that_enter_or_have_slept(study, monkeypatch):
    monkeypatch.setattr(run_state, "NOTICES_IN_A_SUMMARY", 4)
    monkeypatch.setattr(run_state, "SUMMARIES_KEPT", 1)
    north, sleeper = study.begin("north", "south")
    owner, pausing = study.register_optimizer(study.owner), study.register_optimizer(north)
    west = study.register_optimizer(study.admit("west"))
    assert west.enrol("", name="west") == 2
    pause_often(pausing, 10)
    wait_until(lambda: len(owner.notices) == 23 and "notice/2" not in study.owner.list("notice/"))
    sleeper.create("round/1/alive/1/0", b"")
    assert sleeper.name_at_the_hub("round/1/alive/2/0") == "round/1/alive/2-3/0"
    again = study.register_optimizer(study.open(study.lines["north"]))
    assert [site_slot.name for site_slot in again.site_slots] == ["north", "south", "west"]
    assert again.enrol("", name="north", replaces=0) == 3
