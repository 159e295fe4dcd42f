"""Bodies arrive as they were sent, whatever size was announced."""

import asyncio
import os
from unittest.mock import AsyncMock

import pytest

from disttrain.hub.store.bodies import SLICE_BYTES, IncomingBody, OutgoingBody


@pytest.mark.parametrize("size", [0, 1, SLICE_BYTES, 2 * SLICE_BYTES + 1])
def test_a_body_can_be_sent_again_and_arrives_whole_whatever_was_expected(size):
    data = os.urandom(size)
    outgoing = OutgoingBody(data)
    for expected_bytes in (0, size // 2, size, size + 7):
        incoming = IncomingBody(expected_bytes)
        asyncio.run(outgoing.write(AsyncMock(write=AsyncMock(side_effect=incoming.add))))
        assert len(incoming) == outgoing.size == size
        assert incoming.whole() == data
