from contextlib import ExitStack, closing

import pytest

from disttrain.hub.private.owner import admitting, invite
from disttrain.hub.protocol.run_state import RunState, new_spec
from disttrain.hub.store.joining import OwnHub, new_private_line, open_store


class Study:
    """A private run on a hub of the test's own, whose owner admits sites."""

    def __init__(self, folder, stack, least=1):
        self.folder, self.stack = folder, stack
        self.hub = OwnHub("127.0.0.1", folder)
        stack.callback(lambda: self.hub.close())
        self.line = new_private_line(self.hub.address, least)
        self.owner = self.open(self.line)
        stack.enter_context(admitting(self.owner))
        self.lines = {}

    def open(self, line):
        return self.stack.enter_context(open_store(line))

    def admit(self, name):
        self.lines[name] = invite(self.line, name)
        return self.open(self.lines[name])

    def register_optimizer(self, store):
        return self.stack.enter_context(closing(RunState.open(store)))

    def begin(self, *names):
        """Returns the stores of sites that have entered as the workers from 0 on."""
        self.owner.create("run", new_spec(0).encode())
        stores = [self.admit(name) for name in names]
        for store in stores:
            run_state = RunState.open(store)
            run_state.enrol("", name=store.site_name)
            run_state.stop_following()
        return stores

    def restart_the_hub(self):
        self.hub.close()
        self.hub = OwnHub("127.0.0.1", self.folder)

    def file(self, name):
        """Returns an object's file, through which a test plays a dishonest hub."""
        path = self.folder / "runs" / self.line.run / name
        path.parent.mkdir(parents=True, exist_ok=True)
        return path


@pytest.fixture
def study(tmp_path, monkeypatch, request):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("os.fsync", lambda _: None)  # no test here cuts the power
    with ExitStack() as stack:
        yield Study(tmp_path / "hub", stack, getattr(request, "param", 1))
