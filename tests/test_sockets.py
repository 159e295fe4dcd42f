"""The kernel's count of sent bytes, against which other tests check ours."""

import socket

from tests.sockets import bytes_sent


def counted_while_a_connection_closes():
    with socket.create_server(("127.0.0.1", 0)) as server:
        earlier, later = (socket.create_connection(server.getsockname()) for _ in range(2))
        earlier.sendall(bytes(5000))
        before = bytes_sent()
        earlier.close()
        with later:
            later.sendall(bytes(300))
            return bytes_sent() - before


def test_a_connection_that_closes_during_a_measurement_takes_nothing_away(launched):
    assert launched(1, counted_while_a_connection_closes) == [300]
