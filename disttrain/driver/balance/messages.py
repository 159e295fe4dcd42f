"""The messages in which the balancer reports what it has changed, or why it cannot. Times are in nanoseconds.

A worker's ``count`` is the number of steps out of ``FULL``, a thousand, in which it trains.
"""

from collections.abc import Callable, Mapping

from disttrain.core.log import logger
from disttrain.core.quantities import rounded_time
from disttrain.driver.balance.allocation import Row
from disttrain.driver.balance.speeds import EQUAL_PERCENT, FULL, Speed
from disttrain.worlds.world import World

FEW_EPOCHS = 3
"""A worker that makes fewer epochs than this is never warned that it repeats its data."""
FAR_MORE_EPOCHS = 5
"""A worker is warned if it makes this many times the epochs of another one."""


class BalanceReporter:
    """Reports the balancer's decisions by ``say``. The leading worker reports every change, and any other worker only its own."""

    def __init__(self, world: World, say: Callable[[str], None]) -> None:
        self._world = world
        self._say = say
        self._reported: set[str] = set()

    def shares_change(self, step: int, before: Row, now: Row, speeds: Mapping[int, Speed] | None) -> None:
        """Reports new shares. ``speeds`` is None if the workers are about equally fast."""
        rank = self._world.rank
        has_fallen = now.of(rank) < before.of(rank)
        if before == now or not (has_fallen or self._world.leads):
            return
        if speeds is None:
            self._say(f"step {step}: workers are about equally fast again, and get {now.slot} samples each")
            return
        if len(speeds) == 1:
            (worker,) = speeds
            self._say(f"step {step}: {self._world.label(worker)} trains alone now, on {now.of(worker)} samples in a step")
            return
        if has_fallen and rank in speeds:
            worker = rank
        else:  # the worker whose share has fallen furthest
            worker = min(speeds, key=lambda other: now.of(other) / before.of(other))
        shares = " : ".join(str(now.of(other)) for other in sorted(speeds))
        self._say(f"step {step}: {self._name(worker)} {_reason(worker, before, speeds)}, so its share goes from "
                  f"{before.of(worker)} to {now.of(worker)} samples; the shares are {shares} now")  # fmt: skip

    def count_changes(self, step: int, worker: int, before: int, now: int, times: Mapping[int, int], keeps_total: bool) -> None:
        """Reports that ``worker``'s count goes from ``before`` to ``now``. ``times`` has each worker's time for a step.

        ``keeps_total`` is whether other workers get the samples of the steps that it skips.
        """
        is_small_change = 10 * abs(now - before) < before
        if is_small_change or not self._reports_on(worker):
            return
        if now == FULL:
            self._say(f"step {step}: {self._name(worker)} keeps up again, and trains in every step")
            return
        slowness = self._slowness(step, worker, times)
        advice = "With pace=equal, all make every step"
        if not keeps_total:
            advice = f"Data that only it has count for less. {advice}"
        is_mostly_idle = 2 * now * times[worker] < FULL * min(times.values())  # it computes for less than half of the time
        if is_mostly_idle:
            self._say(f"{slowness}, and would hold the others up: it trains in {now / 10:.2g} % of the steps, only to be "
                      f"measured. With a longer period or delay, or a smaller batch, it would help. {advice}")  # fmt: skip
        else:
            rest = "others take its samples in the rest" if keeps_total else "the run sees fewer samples for that"
            self._say(f"{slowness}: so that nobody waits, it trains in {now / 10:.0f} % of the steps from now on, and {rest}. "
                      f"{advice}")  # fmt: skip

    def all_wait(self, step: int, times: Mapping[int, int], consequence: str, obstacle: str) -> None:
        """Reports once why the slowest worker does not get less work."""
        slowest = max(times, key=times.__getitem__)
        are_about_equal = 100 * times[slowest] < EQUAL_PERCENT * min(times.values())
        if consequence in self._reported or are_about_equal:
            return
        self._reported.add(consequence)
        if self._reports_on(slowest):
            self._say(f"{self._slowness(step, slowest, times)}, and all wait for it. {consequence}, because {obstacle}")

    def repeats_its_data(self, epochs: float, least: float, counts_less: bool) -> None:
        """Warns once if this worker goes through its data far more often than another one."""
        if epochs >= max(FEW_EPOCHS, FAR_MORE_EPOCHS * least) and "epochs" not in self._reported:
            self._reported.add("epochs")
            effect = "It counts by its samples, so it cannot" if counts_less else "Under gossip it counts fully, so it can"
            logger.warning(f"{self._world.own_label} goes through its data {epochs:,.0f} times in this run, and another one "
                           f"{least:.3g} times. {effect} pull the model towards its data")  # fmt: skip

    def _slowness(self, step: int, worker: int, times: Mapping[int, int]) -> str:
        own = times[worker]
        fastest = min(times.values())
        takes = f"takes {own / 1e9:.3g} s for a step, {own / fastest:.1f} times as long as the fastest"
        return f"step {step}: {self._name(worker)} {takes}"

    def _name(self, worker: int) -> str:
        return self._world.own_label if worker == self._world.rank else self._world.label(worker)

    def _reports_on(self, worker: int) -> bool:
        return worker == self._world.rank or self._world.leads


def _reason(worker: int, before: Row, speeds: Mapping[int, Speed]) -> str:
    if before.samples and before.samples.keys() != speeds.keys():
        return f"is one of {len(speeds)} workers now, in place of {len(before.samples)}"
    if 0 < speeds[worker].most < before.of(worker):
        return f"has memory for {speeds[worker].most} samples"
    own = speeds[worker].cost
    fastest = min(speed.cost for speed in speeds.values())
    if own == fastest:
        return f"takes {rounded_time(own / 1e3)} for a sample, and its lead has shrunk"
    return f"takes {rounded_time(own / 1e3)} for a sample, {own / fastest:.1f} times as long as the fastest"
