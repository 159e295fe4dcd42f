"""The example data of ``disttrain init``: made-up requests to a smart-home assistant, each answered by a command in JSON.

A small model learns this in some dozens of steps, and one answer shows whether it has.
"""

import gzip
import json
import random
from collections.abc import Iterable, Iterator
from itertools import product
from typing import Any

SYSTEM = "You control a home."
ROOMS = ("kitchen", "bedroom", "garage", "hall", "bathroom", "office", "attic", "cellar", "living room", "workshop")
DEVICES = ("light", "heater", "fan", "radio")
REQUESTS = {
    "on": ("Turn on the {device} in the {room}.", "Could you start the {room} {device}?", "I need the {device} in the {room}."),
    "off": ("Switch off the {room} {device}, please.", "Stop the {device} in the {room}.", "Nobody needs the {room} {device}."),
}


def conversations() -> bytes:
    """Returns a .jsonl.gz file with ``messages`` in each line."""
    return _file({"messages": [*prompt, _answer(command)]} for prompt, command in _examples())


def conversations_of(site: int, num_sites: int) -> bytes:
    """Returns a .jsonl file for one of several sites, each of which knows other rooms."""
    own = [(prompt, command) for prompt, command in _examples() if command["room"] in ROOMS[site::num_sites]]
    return gzip.decompress(_file({"messages": [*prompt, _answer(command)]} for prompt, command in own))


def pairs() -> bytes:
    """Returns a .jsonl.gz file of preferences. The rejected answer has the right form, and the opposite state."""
    opposite = {"on": "off", "off": "on"}
    return _file(
        {"prompt": prompt, "chosen": [_answer(command)], "rejected": [_answer(command | {"state": opposite[command["state"]]})]}
        for prompt, command in _examples()
    )


def _examples() -> Iterator[tuple[list[dict[str, str]], dict[str, str]]]:
    for room, device, state in product(ROOMS, DEVICES, REQUESTS):
        for request in REQUESTS[state]:
            question = {"role": "user", "content": request.format(room=room, device=device)}
            yield [{"role": "system", "content": SYSTEM}, question], {"room": room, "device": device, "state": state}


def _answer(command: dict[str, str]) -> dict[str, str]:
    return {"role": "assistant", "content": json.dumps(command)}


def _file(rows: Iterable[dict[str, Any]]) -> bytes:
    """Returns the rows as shuffled, gzipped JSON lines. The bytes are equal on every host, because workers compare their data."""
    lines = [json.dumps(row) + "\n" for row in rows]
    random.Random(0).shuffle(lines)
    return gzip.compress("".join(lines).encode(), mtime=0)
