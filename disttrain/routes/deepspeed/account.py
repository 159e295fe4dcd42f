"""Counts the steps, bytes and waiting of a program's DeepSpeed engines."""

import time
from contextlib import ExitStack
from typing import Any

from disttrain.core.formatting import readable_seconds
from disttrain.core.log import logger
from disttrain.core.summary import network_lines
from disttrain.routes.account import BaselineTraffic, ExchangeTimes, advice_entries, gain_entries
from disttrain.routes.program_traffic import ProgramTraffic, ranks_nearby
from disttrain.worlds.same_start import logs_for_host
from disttrain.worlds.traffic import compiling
from disttrain.worlds.world import World


class ZeroAccount:
    """Counts into the traffic of a ``world``. That includes what DeepSpeed and the program send, from the first pass on.

    Attributes:
        baseline: what DeepSpeed would have sent without disttrain.
        steps: the steps of all engines' optimizers.
        has_a_route: whether the collectives of an engine that trains have been replaced.
    """

    has_a_route = False

    def __init__(self, strategy: str, world: World) -> None:
        self.baseline = BaselineTraffic("DeepSpeed", is_estimate=True)
        self.steps = 0
        self.traffic = world.traffic
        self._strategy = strategy
        self._world = world
        self._has_begun = False
        self._started = time.perf_counter()
        self._stepped_at = self._started
        self._program = ProgramTraffic(world.traffic, ranks_nearby(world))
        self._undo = ExitStack()

    def before_pass(self) -> None:
        if not self._has_begun:
            self._has_begun = True
            self._started = time.perf_counter()
            self._undo.enter_context(self._program.counting())
            self.traffic.forget_waiting(0.0)  # for the others to start

    def after_step(self) -> None:
        self.steps += 1
        self._stepped_at = time.perf_counter()
        self.traffic.count_stalls()

    def close(self) -> None:
        self._undo.close()

    def summary(self) -> dict[str, Any]:
        """The seconds are from the first pass to the last step. Waiting in DeepSpeed's own collectives is not known."""
        traffic = self.traffic
        seconds = max(0.0, self._stepped_at - self._started)
        summary = {
            "strategy": self._strategy,
            "steps": self.steps,
            "seconds": seconds,
            "wire_bytes": traffic.wire_bytes,
            "host_bytes": traffic.host_bytes if traffic.spans_hosts else None,
            "exposed_seconds": traffic.exposed_seconds if self.has_a_route else None,
            "coding_seconds": traffic.coding_seconds,
        }
        times = ExchangeTimes(
            self.steps, seconds, traffic.coding_seconds - compiling.seconds, traffic.compression.sending_seconds()
        )
        sources = self._program.sources
        sent_bytes = (traffic.host_bytes if traffic.spans_hosts else traffic.wire_bytes) - sources.total()
        return summary | gain_entries(self.baseline, sources) | advice_entries(self._strategy, sent_bytes, self.baseline, times)

    def log_the_gain(self) -> None:
        if self.steps and self.has_a_route and logs_for_host(self._world):
            summary = self.summary()
            trained = f"trained          for {readable_seconds(summary['seconds'])} with {self._strategy}"
            for line in [trained, *network_lines(summary)]:
                logger.info("%s", line)
