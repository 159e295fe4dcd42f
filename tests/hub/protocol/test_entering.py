"""A site is a name: it comes back with its number, and nobody else gets that while it lives."""

import re
import shutil
import sys
from contextlib import ExitStack, chdir
from pathlib import Path

import pytest

from disttrain.core.errors import UserError
from disttrain.hub import site_names
from disttrain.hub.protocol import entering
from disttrain.hub.protocol.connection import Timeouts
from disttrain.hub.protocol.log import Log
from disttrain.hub.protocol.messages import Notice, RunTerms
from disttrain.recording.status.text import status
from tests.hub.store.memory import MemoryObjects, MemoryStore
from tests.waiting import wait_until

PATIENCE = Timeouts(silence=1.0)
UNSEEN = ["a\x1b[2J", "a\u202eb", "a\u200fb", "a\u2066b", "a\u200bb", "\u200d", "\u0308a", "a\udcff"]


class Hosts:
    def __init__(self, folder, stack):
        self.folder, self.shared, self._stack = folder, MemoryObjects(), stack

    def enter(self, folder="lab", name=None):
        (self.folder / folder).mkdir(exist_ok=True)
        with chdir(self.folder / folder):
            log = Log(*entering.enter(MemoryStore(self.shared), PATIENCE, name))
        self._stack.callback(log.run_state.close)
        return log


@pytest.fixture
def hosts(tmp_path, monkeypatch):
    monkeypatch.setattr("socket.gethostname", lambda: "box.example.org")
    with ExitStack() as stack:
        yield Hosts(tmp_path, stack)


def site_slot(log):
    return log.run_state.site_slots[log.worker][:2]


def kill(log):
    """Says nothing to the run."""
    log.run_state.close()


def test_living_sites_in_one_folder_differ_and_a_restart_takes_the_name_that_is_free(hosts):
    first, second, third = (hosts.enter() for _ in range(3))
    assert [site_slot(each) for each in (first, second, third)] == [(0, "lab@box"), (1, "lab@box-2"), (2, "lab@box-3")]
    kill(second)
    again = hosts.enter()
    assert (site_slot(again), again.worker) == ((1, "lab@box-2"), 3)
    assert site_slot(hosts.enter("other folder!")) == (3, "other-folder@box")
    rows = status(MemoryStore(hosts.shared), PATIENCE).splitlines()[4:]
    assert [row.split()[:2] for row in rows] == [
        ["0", "lab@box"],
        ["1", "lab@box-2"],
        ["2", "lab@box-3"],
        ["3", "other-folder@box"],
    ]


def test_the_first_site_comes_back_as_a_newcomer_with_the_number_0_also_on_another_host(hosts, monkeypatch):
    first, _ = hosts.enter(), hosts.enter()
    kill(first)
    monkeypatch.setattr("socket.gethostname", lambda: "node7")
    again = hosts.enter()
    assert (site_slot(again), again.is_founder) == ((0, "lab@box"), False)


def test_a_copy_of_a_folder_does_not_take_the_place_of_a_living_site(hosts):
    first = hosts.enter()
    shutil.copytree(hosts.folder / "lab", hosts.folder / "copy")
    assert site_slot(hosts.enter("copy")) == (1, "copy@box")
    assert not first.connection.given_up


def test_a_given_name_is_refused_while_its_site_lives_and_taken_over_once_that_is_silent(hosts):
    _, north = hosts.enter(name="south"), hosts.enter(name="north")  # which has not even loaded a snapshot yet
    with pytest.raises(UserError, match="another process in this folder is site north"):
        hosts.enter(name="north")
    with pytest.raises(UserError, match="the run has a living site north already"):
        hosts.enter("elsewhere", "north")
    north.run_state.answers_for = set()  # as if it were frozen
    assert site_slot(hosts.enter("elsewhere", "north")) == (1, "north")
    assert wait_until(lambda: north.connection.given_up) == "another process has taken this site's place"


@pytest.mark.parametrize("name", ["", "a b", "../up", ".hidden", "a/b", "a\n", "n" * 49, 7, *UNSEEN])
def test_a_name_is_one_short_word(name):
    with pytest.raises(UserError, match="a site's name has 1 to 48 letters"):
        site_names.check_name(name)


@pytest.mark.parametrize("name", ["दिल्ली", "กรุงเทพ", "القاهرة", "東京", "lab²", "\U00020bb7" * 48, "\u0958" * 48])
def test_a_name_in_any_alphabet_is_held_by_a_lock_and_reaches_the_others(hosts, name):
    first, second = hosts.enter(), hosts.enter(name=name)
    assert site_slot(second) == (1, name)
    assert wait_until(lambda: first.run_state.site_slots[1:])[0].name == name
    with pytest.raises(UserError, match="another process in this folder"):
        hosts.enter(name=name)


@pytest.mark.parametrize(("typed", "normal"), [("Zu\u0308rich", "Z\u00fcrich"), ("علوم\u200cپزشکی", "علومپزشکی")])
def test_spellings_that_look_alike_are_one_site(hosts, typed, normal):
    _, first = hosts.enter(), hosts.enter(name=typed)
    kill(first)
    assert site_slot(first) == site_slot(hosts.enter(name=normal)) == (1, normal)


@pytest.mark.parametrize(
    ("folder", "name"),
    [("दिल्ली", "दिल्ली"), ("Zu\u0308rich 2.0", "Z\u00fcrich-2-0"), ("lab²", "lab²"), ("-\u0308a\u202eb", "a-b"), ("…", "root")],
)
def test_an_automatic_name_keeps_the_letters_of_its_folder_and_host(hosts, monkeypatch, folder, name):
    monkeypatch.setattr("socket.gethostname", lambda: "मुंबई.example.org")
    assert site_slot(hosts.enter(folder)) == (0, f"{name}@मुंबई")


def test_every_character_that_earlier_releases_took_for_a_name_still_makes_one():
    letters = "".join(re.findall(r"\w", "".join(map(chr, range(sys.maxunicode + 1)))))
    for start in range(0, len(letters), site_names.LONGEST_NAME):
        site_names.check_name(name := letters[start : start + site_names.LONGEST_NAME])
        assert Notice(kind="hello", nonce="", name=name).name == name


def test_a_folder_that_cannot_be_written_gives_a_name_all_the_same(hosts):
    (hosts.folder / "lab").mkdir()
    Path(hosts.folder, "lab", site_names.FOLDER).touch()
    assert [site_slot(hosts.enter()) for _ in range(2)] == [(0, "lab@box"), (1, "lab@box-2")]


@pytest.mark.parametrize(("step", "begins_again"), [(0, True), (8, True), (400, False)])
def test_only_an_early_failure_leaves_the_line_for_another_attempt(hosts, step, begins_again):
    MemoryStore(hosts.shared).create("terms", RunTerms(least=1 if step else 3).encode())
    for _ in range(2):
        first = hosts.enter()
        assert first.is_founder
        assert first.run_state.spec.least == (1 if step else 3)
        if step:
            first.exchange(step, b"delta")
        kill(first)
        if not begins_again:
            break
    again = hosts.enter()
    assert (again.is_founder, site_slot(again)) == (begins_again, (0, "lab@box"))
    assert site_slot(hosts.enter("friend")) == (1, "friend@box")


def test_two_sites_that_come_back_at_once_after_an_early_failure_begin_again_together(hosts, monkeypatch):
    for each in (hosts.enter("a"), hosts.enter("b")):
        kill(each)
    enrol, others = entering.enrol, []

    def enrol_after_the_other(*arguments):
        monkeypatch.setattr(entering, "enrol", enrol)
        others.append(hosts.enter("b"))
        return enrol(*arguments)

    monkeypatch.setattr(entering, "enrol", enrol_after_the_other)
    slower = hosts.enter("a")
    assert (others[0].is_founder, slower.is_founder) == (True, False)
    assert slower.run_state.spec == others[0].run_state.spec
