"""Tests at a run's start that a bucket's or folder's put-if-absent is atomic: only one writer can create a name."""

import random
import threading
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import partial
from typing import TypeVar

from disttrain.hub.store.base import Refused, Store, StoreError, Unreachable

T = TypeVar("T")
RACERS = 8
RACES = 3
ATTEMPTS = 6
PAUSE_SECONDS = 1.1
"""The least time between two attempts. Cloudflare R2 takes one write to a name in a second."""


def check_atomic(store: Store, place: str) -> None:
    """Races several creates of one name, and raises ``Refused`` unless exactly one wins and its data stay."""
    try:
        races = {name: _race(store, name) for name in (f"check/{race}" for race in range(RACES))}
        for name, answers in races.items():
            _judge(store, name, answers, place)
    except Refused:
        with suppress(StoreError):
            store.delete("check/")
        raise
    _with_retries(partial(store.delete, "check/"))


def _race(store: Store, name: str) -> dict[bytes, bool | None]:
    """Lets several threads create ``name`` at once. Returns whether each one's data have won, or None for "try again".

    No writer retries, because they would hinder each other.
    """
    start = threading.Barrier(RACERS)

    def wins(data: bytes) -> bool | None:
        store.get(name)  # opens a connection, so that the writers arrive together
        with suppress(threading.BrokenBarrierError):
            start.wait(timeout=5)
        try:
            return store.create(name, data)
        except Unreachable:
            return None

    entries = [bytes([racer]) * 2**14 for racer in range(RACERS)]
    with ThreadPoolExecutor(RACERS) as pool:
        return dict(zip(entries, pool.map(wins, entries), strict=True))


def _judge(store: Store, name: str, answers: dict[bytes, bool | None], place: str) -> None:
    """Adds late writers to a race, and raises ``Refused`` if several writers have won, or the object is not the winner's."""
    for late in (b"late", b"later"):  # the first may win, if all racers were told to try again
        answers[late] = _with_retries(partial(store.create, name, late))
        if not answers[late]:
            break
    winners = [data for data, won in answers.items() if won]
    unanswered = [data for data, won in answers.items() if won is None]  # one of these may have won
    if len(winners) > 1 or store.get(name) not in (winners or unanswered):
        raise Refused(
            f"{place} cannot keep a run: its put-if-absent is not atomic ({len(winners)} of {len(answers)} writers of one "
            "name succeeded), so the run could split in two; use another store, or `disttrain hub`"
        )


def _with_retries(call: Callable[[], T]) -> T:
    for attempt in range(1, ATTEMPTS):
        with suppress(Unreachable):
            return call()
        time.sleep(PAUSE_SECONDS * random.SystemRandom().uniform(1, attempt))  # the global generator is the training's
    return call()
