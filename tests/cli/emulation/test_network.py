"""The emulated links themselves, without a run."""

import subprocess
import sys

import pytest

from disttrain.cli.emulation.network import ISOLATED
from tests.cli.emulation.emulated import needs_root

SLOWED_WHILE_FULL = """
import socket, subprocess, sys
from disttrain.cli.emulation.network import BRIDGE, Network, parse_link

network = Network([parse_link("100mbit")])
server = socket.create_server((BRIDGE, 5000))
send = f"import socket; socket.create_connection(({BRIDGE!r}, 5000)).sendall(bytes(6_000_000))"
subprocess.Popen(network.inside(0, [sys.executable, "-c", send]))
connection = server.accept()[0]
connection.settimeout(10)
stream = connection.makefile("rb")
before = stream.read(2_000_000)
network.shape(0, parse_link("20mbit"))
print(len(before + stream.read()))
"""


@needs_root
@pytest.mark.slow
def test_a_link_that_is_slowed_while_large_segments_wait_still_carries_everything():
    done = subprocess.run([*ISOLATED, sys.executable, "-c", SLOWED_WHILE_FULL], capture_output=True, text=True)
    assert done.stdout == "6000000\n", done.stderr
