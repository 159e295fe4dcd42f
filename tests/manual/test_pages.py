"""A reader follows each page from top to bottom, in an empty folder."""

import pytest

from tests.conftest import SLOW_TEST_SECONDS
from tests.manual.accounts import way_to_run
from tests.manual.belongings import EARLIER_COMMANDS, lay_out
from tests.manual.blocks import BLOCKS
from tests.manual.terminal import Terminal

pytestmark = [pytest.mark.multiprocess, pytest.mark.timeout(SLOW_TEST_SECONDS)]  # a page has many commands
PAGES = sorted({block.page for block in BLOCKS if way_to_run(block)})


@pytest.mark.parametrize(
    "page", ["README.md", *(pytest.param(page, marks=pytest.mark.slow) for page in PAGES if page != "README.md")]
)
def test_a_reader_can_follow(page, server, tmp_path, monkeypatch):
    blocks = [block for block in BLOCKS if block.page == page and way_to_run(block)]
    assert blocks
    (tmp_path / "empty").mkdir()
    monkeypatch.chdir(tmp_path / "empty")
    lay_out(page, "".join(block.text for block in blocks))
    terminal = Terminal(server, tmp_path)
    for line in EARLIER_COMMANDS.get(page, ()):
        terminal.type(line)
    for block in blocks:
        way_to_run(block)(terminal, block)
