"""Waits with a deadline, for what another thread or process will do."""

import time


def wait_until(condition, seconds=60.0, pause=0.01, clock=time):
    """Returns the first true value of ``condition()``; fails after ``seconds``. ``clock`` has ``monotonic`` and ``sleep``."""
    deadline = clock.monotonic() + seconds
    while not (value := condition()):
        assert clock.monotonic() < deadline, f"waited for {seconds:g} s in vain"
        clock.sleep(pause)
    return value
