"""A clock for real threads. It stands still while any of them runs, and jumps to the next deadline once all wait.

So computing takes no time, however busy the machine is, and waiting takes no real time. The clock knows the thread that has made
it and those that it has started. They must wait through it alone: by ``sleep`` or by one of its conditions.
"""

import math
import threading

from disttrain.hub.protocol.clock import Clock


class SettableClock(Clock):
    """The system's clock, which a test can put forward. It also serves threads that wait by other means, as a lane's do."""

    ahead = 0.0

    def monotonic(self):
        return super().monotonic() + self.ahead


class SimulatedClock(Clock):
    def __init__(self):
        self._lock = threading.Lock()
        self._now = 1000.0
        self._num_running = 1
        self._deadlines = {}  # by the event for which a thread waits

    def monotonic(self):
        return self._now

    def wall(self):
        return self._now

    def condition(self):
        return SimulatedCondition(self)

    def start_thread(self, work, name):
        def run():
            try:
                work()
            finally:
                with self._lock:
                    self._stop_running()

        with self._lock:
            self._num_running += 1
        super().start_thread(run, name)

    def sleep(self, seconds):
        self.alarm(self._now + seconds).wait()

    def alarm(self, deadline):
        """Returns an event that is set at ``deadline``, or by ``wake``. The caller must wait for it next."""
        event = threading.Event()
        with self._lock:
            self._deadlines[event] = max(deadline, self._now)
            self._stop_running()
        return event

    def wake(self, events):
        with self._lock:
            self._wake(events)

    def _wake(self, events):
        for event in events:
            if self._deadlines.pop(event, None) is not None:
                self._num_running += 1
                event.set()

    def _stop_running(self):
        self._num_running -= 1
        if self._num_running == 0 and (earliest := min(self._deadlines.values(), default=math.inf)) < math.inf:
            self._now = earliest
            self._wake([event for event, deadline in self._deadlines.items() if deadline == earliest])


class SimulatedCondition(threading.Condition):
    """Offers ``wait_for`` and ``notify_all``, which is all that the protocol and the store in memory use."""

    def __init__(self, clock):
        super().__init__()
        self._clock = clock
        self._alarms = []

    def wait_for(self, predicate, timeout=None):
        deadline = math.inf if timeout is None else self._clock.monotonic() + timeout
        while not (result := predicate()) and self._clock.monotonic() < deadline:
            alarm = self._clock.alarm(deadline)
            self._alarms.append(alarm)
            self.release()
            try:
                alarm.wait()
            finally:
                self.acquire()
        return result

    def notify_all(self):
        self._clock.wake(self._alarms)
        self._alarms.clear()
