"""A hub that starts again is examined by everybody who has used it, and its series never give out a number twice."""

import pytest

from disttrain.hub.store.base import Gone, Lost, Unreachable
from disttrain.hub.store.joining import OwnHub, new_line, open_store
from tests.hub.store.backups import back_up, only_its_identity, put_back


class Served:
    def __init__(self, folder):
        self.place, self.folder = folder, folder / "hub"
        self.hub = OwnHub("127.0.0.1", self.folder)
        self.line = new_line(self.hub.address)
        self.stores = []

    def open(self):
        self.stores.append(open_store(self.line))
        return self.stores[-1]

    def back_up(self):
        return back_up(self.hub, self.folder, self.place / "backup")

    def put_back(self, backup):
        self.hub = put_back(self.hub, self.folder, backup)


@pytest.fixture
def served(tmp_path):
    made = Served(tmp_path)
    yield made
    for each in (*made.stores, made.hub):
        each.close()


def again(call, *arguments):
    """The first request after a restart may meet a connection that the old hub has left."""
    try:
        return call(*arguments)
    except Unreachable:
        return call(*arguments)


@pytest.mark.parametrize("name", ["run", "record/2", "notice/0", "again/7/call/3", "round/2/from/0/head"])
def test_whoever_has_seen_what_a_backup_lacks_gets_no_call_through(served, name):
    knows, knows_less = served.open(), served.open()
    knows.create("record/1", b"1")
    knows_less.get("record/1")
    backup = served.back_up()
    knows.create(name, b"lost")
    served.put_back(backup)
    assert again(knows_less.create, name.replace("head", "1"), b"another")
    for _ in range(2):
        with pytest.raises(Lost, match=f"has lost the newest part of this run \\({name}\\)"):
            again(knows.create, "record/3", b"after a gap")
    assert knows_less.get("record/3") is None


def test_a_hub_without_the_run_is_a_loss(served):
    store = served.open()
    store.create("run", b"")
    served.put_back(only_its_identity(served.folder, served.place / "backup"))
    with pytest.raises(Lost, match="without this run"):
        again(store.get, "run")


def test_what_the_run_itself_has_deleted_is_no_loss(served):
    sleeper, other = served.open(), served.open()
    sleeper.create("record/1", b"1")
    sleeper.create("round/2/from/0/head", b"")
    other.create("record/2", b"2")
    other.delete("round/2/")
    other.forget("record/1")
    served.put_back(served.back_up())
    assert again(sleeper.get, "record/2") == b"2"


def test_a_forgotten_record_is_never_waited_for_or_created_again(served):
    store = served.open()
    assert store.last("record/") == -1
    for number in (1, 2, 3):
        store.create(f"record/{number}", b"first")
    store.forget("record/2")
    for _ in range(2):
        assert store.last("record/") == 3
        assert not store.create("record/2", b"second")
        with pytest.raises(Gone):
            store.get("record/2", wait=20)
        assert (store.get("record/1"), store.get("record/4")) == (b"first", None)
        served.put_back(back_up(served.hub, served.folder, served.place / f"backup{_}"))
        store = served.open()
