"""Finds out whether all processes make a call that one may also make alone. It uses torch's store, and no collective.

A key has a bit for each process that waits. Once all bits are set, none is cleared again, so all come to the same verdict.
"""

import secrets
import time

from disttrain.worlds.process.key_value_stores import default_store
from disttrain.worlds.world import World

FIRST_WAIT_SECONDS = 10.0
POLL_SECONDS = 0.005


class StoreMeetings:
    """All processes of the ``world`` must build it together. After each failure, a process waits half as long as before."""

    def __init__(self, world: World) -> None:
        self._name = world.exchange_metadata({"name": secrets.token_hex(8)})[0]["name"]  # the store may outlive a restart
        self._own = 1 << world.rank
        self._everybody = (1 << world.size) - 1
        self._patience = FIRST_WAIT_SECONDS

    def all_turn_up(self, occasion: int) -> bool:
        """Waits for the others. If it returns True, it does so in all processes, and the ``occasion`` is used up."""
        key = f"disttrain/meeting/{self._name}/{occasion}"
        deadline = time.monotonic() + self._patience
        present = self._mark(key, is_present=True)
        while present != self._everybody and time.monotonic() < deadline:
            time.sleep(POLL_SECONDS)
            present = int(default_store().get(key))
        have_met = self._mark(key, is_present=False) == self._everybody
        self._patience = FIRST_WAIT_SECONDS if have_met else self._patience / 2
        return have_met

    def _mark(self, key: str, is_present: bool) -> int:
        """Sets or clears this process's bit, unless all are set. Returns the bits."""
        store = default_store()
        present = int(store.compare_set(key, "", "0"))
        while present != self._everybody and bool(present & self._own) != is_present:
            present = int(store.compare_set(key, str(present), str(present ^ self._own)))
        return present
