"""The bodies of HTTP requests and of their answers, moved with few copies."""

import io

from aiohttp import Payload
from aiohttp.abc import AbstractStreamWriter

SLICE_BYTES = 2**17
"""TLS copies what it is given several times. A slice of this size stays in the processor's cache meanwhile."""


class OutgoingBody(Payload):
    """Sends views of ``data``. It can be sent again, as aiohttp does when it finds an idle connection closed."""

    _autoclose = True

    def __init__(self, data: bytes) -> None:
        super().__init__(data)
        self._size = len(data)

    async def write(self, writer: AbstractStreamWriter) -> None:
        view = memoryview(self._value)
        for start in range(0, len(view), SLICE_BYTES):
            await writer.write(view[start : start + SLICE_BYTES])

    def decode(self, encoding: str = "utf-8", errors: str = "strict") -> str:
        return str(self._value, encoding, errors)


class IncomingBody:
    """Collects chunks. Each is copied only once, unless they exceed ``expected_bytes``."""

    def __init__(self, expected_bytes: int) -> None:
        self._buffer = io.BytesIO(bytes(expected_bytes))

    def __len__(self) -> int:
        return self._buffer.tell()

    def add(self, chunk: bytes) -> None:
        self._buffer.write(chunk)

    def whole(self) -> bytes:
        self._buffer.truncate()
        return self._buffer.getvalue()  # which shares the buffer's memory
