"""An invitation's name, in any alphabet and spelling, is the one under which its site enters and is revoked."""

from contextlib import closing

import pytest

from disttrain.cli.commands import running
from disttrain.core.errors import UserError
from disttrain.hub.private.owner import invite
from disttrain.hub.protocol import entering
from disttrain.hub.protocol.connection import Timeouts
from disttrain.hub.store.joining import JoinLine

IN_LETTERS, IN_SYLLABLES = "\u1109\u1165\u110b\u116e\u11af", "서울"


def name_in_the_run(study, line, given):
    run_state, worker = entering.enter(study.open(line), Timeouts(), given)
    with closing(run_state):
        return study.register_optimizer(study.owner).site_slots[worker].name


@pytest.mark.parametrize(("typed", "name"), [("दिल्ली", "दिल्ली"), ("lab²", "lab²"), ("Zu\u0308rich", "Z\u00fcrich")])
def test_a_site_is_invited_enters_and_is_revoked(study, capsys, typed, name):
    running.invite(study.line.text(), typed)
    assert name_in_the_run(study, JoinLine.parse(capsys.readouterr().out.strip()), typed) == name
    with pytest.raises(UserError, match="is invited already"):
        running.invite(study.line.text(), name)
    running.revoke(study.line.text(), typed)
    assert 0 in study.register_optimizer(study.owner).ended


@pytest.mark.parametrize("given", [None, IN_SYLLABLES])
def test_a_name_that_an_earlier_release_has_stored_as_it_was_typed_stays(study, monkeypatch, given):
    with monkeypatch.context() as earlier_release:
        earlier_release.setattr("disttrain.hub.private.owner.normal_name", lambda name: name)
        line = invite(study.line, IN_LETTERS)
    assert name_in_the_run(study, line, given) == IN_LETTERS
    running.revoke(study.line.text(), IN_LETTERS)
    assert 0 in study.register_optimizer(study.owner).ended
