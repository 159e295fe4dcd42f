"""The hub of a launcher that has died is opened once more, to say so."""

import threading
import time
from contextlib import closing

import pytest

from disttrain.launch.executor import execute, own_hub
from disttrain.mailbox.joining import OwnHub, new_line, open_medium
from disttrain.protocol.board import Board, new_charter
from disttrain.protocol.connection import Patience
from disttrain.protocol.log import Log


@pytest.fixture
def dead_hub(tmp_path):
    """Yields what an executor is started with, and the board of a host that had joined."""
    with OwnHub("127.0.0.1", tmp_path / ".hub") as hub:
        line = new_line(hub.address)
        board = Board.open(open_medium(line), Patience(silence=0.8), new_charter(1, serves_hub=True))
        board.enrol("elsewhere")
    with closing(board):
        yield (f"127.0.0.1:{hub.port}", tmp_path / ".hub", line), board


def in_a_thread(arguments):
    thread = threading.Thread(target=execute, args=arguments, daemon=True)
    thread.start()
    return thread


def test_only_the_executors_word_ends_the_run_and_it_leaves_nothing_behind(dead_hub):
    arguments, board = dead_hub
    while board.connection.failures < 5:
        time.sleep(0.01)
    assert not board.is_abandoned
    executor = in_a_thread(arguments)
    assert board.connection.wait_for(lambda: board.is_abandoned, 60)
    with closing(Board.open(open_medium(arguments[2]))) as workers:
        assert "first host is lost" in Log(workers, 1).connection.given_up
    assert executor.is_alive()
    board.post_briefly("gone", 1)
    executor.join(60)
    assert not arguments[1].exists()


def test_a_new_start_in_the_same_folder_gets_the_port_and_keeps_its_objects(dead_hub, tmp_path):
    arguments, board = dead_hub
    executor = in_a_thread(arguments)
    assert board.connection.wait_for(lambda: board.is_abandoned, 60)
    with own_hub(arguments[0], tmp_path) as line, open_medium(line) as medium:
        executor.join(60)
        assert medium.create("run", b"")
    assert not executor.is_alive()


def test_a_hub_that_still_runs_is_never_called_dead(tmp_path):
    with own_hub("127.0.0.1", tmp_path) as line, closing(Board.open(open_medium(line), None, new_charter(1))) as board:
        board.enrol("elsewhere")
        execute("127.0.0.1:0", tmp_path / ".hub", line)
        board.enrol("elsewhere")
        assert [notice.kind for notice in board.notices] == ["hello", "hello"]
