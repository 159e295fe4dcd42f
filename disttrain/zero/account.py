"""Counts the steps, bytes and waiting of a program's DeepSpeed engines, and notices large collectives that pass our route by."""

import time
from typing import Any

from disttrain.core.formatting import readable_bytes, readable_seconds
from disttrain.core.log import logger
from disttrain.driver.gain import BaselineTraffic, ExchangeTimes, advice_entries, gain_entries
from disttrain.driver.summary import network_lines
from disttrain.worlds.compression_time import compiling
from disttrain.worlds.same_start import logs_for_host
from disttrain.worlds.world import World
from disttrain.zero.backend import sent_by_deepspeed
from disttrain.zero.support import library

STEPS_TO_NOTICE = 4
NOTICEABLE_SHARE = 0.05
"""A run is warned if DeepSpeed itself still sends this share of its usual bytes, in each of so many first steps."""
PASSES_BY = (
    "DeepSpeed's own collectives still send {size} from this process in every step, uncompressed, which is {share:.0%} of what "
    "it sends without disttrain. The usual causes are a high stage3_param_persistence_threshold, and GatheredParameters in every "
    "step, as for generation. If it is neither, please report this with your config and {library}"
)


class ZeroAccount:
    """Counts into the traffic of a ``world``. That includes what DeepSpeed has sent itself, up to the last step.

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
        self._sent_by_deepspeed = sent_by_deepspeed()  # this and the next are as of the last step
        self._own_bytes = 0
        self._first_steps: list[tuple[int, int]] = []  # by how much these two have grown in each

    def before_pass(self) -> None:
        if not self._has_begun:
            self._has_begun = True
            self._started = time.perf_counter()
            self._sent_by_deepspeed = sent_by_deepspeed()
            self.traffic.forget_waiting(0.0)  # for the others to start

    def after_step(self) -> None:
        self.steps += 1
        self._stepped_at = time.perf_counter()
        self.traffic.count_stalls()
        passed_by = sent_by_deepspeed() - self._sent_by_deepspeed
        self._sent_by_deepspeed += passed_by
        self.traffic.add(passed_by, passed_by)
        self.baseline.num_bytes += passed_by
        self.baseline.cast_bytes += passed_by
        if self.steps <= STEPS_TO_NOTICE:
            self._first_steps.append((passed_by, self.baseline.num_bytes - self._own_bytes))
            self._own_bytes = self.baseline.num_bytes
        if self.steps == STEPS_TO_NOTICE and self.has_a_route:
            self._warn_of_what_passes_by()

    def _warn_of_what_passes_by(self) -> None:
        """Goes by the step with the fewest bytes, so that a save is no cause. The first lacks what a loop does between steps."""
        passed_by, usual = min(self._first_steps[1:])
        if passed_by > NOTICEABLE_SHARE * usual and logs_for_host(self._world):
            logger.warning(PASSES_BY.format(size=readable_bytes(passed_by), share=passed_by / usual, library=library()))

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
        sent_bytes = traffic.host_bytes if traffic.spans_hosts else traffic.wire_bytes
        return summary | gain_entries(self.baseline, 0) | advice_entries(self._strategy, sent_bytes, self.baseline, times)

    def log_the_gain(self) -> None:
        if self.steps and self.has_a_route and logs_for_host(self._world):
            summary = self.summary()
            trained = f"trained          for {readable_seconds(summary['seconds'])} with {self._strategy}"
            for line in [trained, *network_lines(summary)]:
                logger.info("%s", line)
