"""The protocol's only access to time. A test passes a clock of its own, on which no wait takes real time."""

import threading
import time
from collections.abc import Callable


class Clock:
    """The system's clock. Conditions and threads are made here too, so that a simulated clock knows when all threads wait."""

    def monotonic(self) -> float:
        return time.monotonic()

    def wall(self) -> float:
        """Returns the time of day in seconds. Unlike the monotonic time, it goes on while a laptop sleeps."""
        return time.time()

    def condition(self) -> threading.Condition:
        """Returns a new condition whose waits count this clock's seconds."""
        return threading.Condition()

    def start_thread(self, work: Callable[[], object], name: str) -> None:
        threading.Thread(target=work, name=name, daemon=True).start()
