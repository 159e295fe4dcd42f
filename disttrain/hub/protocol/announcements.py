"""Logs what each record means for the user: which sites join and leave, and whose updates do not count."""

from disttrain.core.log import logger
from disttrain.hub.protocol import rules
from disttrain.hub.protocol.messages import Record, printable
from disttrain.hub.protocol.run_state import RunState

STEPS_BETWEEN_REFUSALS = 100
"""The fewest steps between two warnings of one worker's refused updates. A faulty site has several in flight."""
WORTH_A_COORDINATOR = 1.5
"""A coordinator is suggested once a site downloads this many times the bytes that a mean would take."""


class RoundAnnouncer:
    """Logs the changes from one record to the next. ``worker`` is None in a coordinator.

    Every worker logs what concerns itself. News of other sites comes from a coordinator, and from one *reporter* among the
    workers that share a terminal. The thread that receives a round calls the announcer, and the one that sends calls
    :meth:`suggest_coordinator`. There is no lock.
    """

    def __init__(self, run_state: RunState, worker: int | None) -> None:
        self._run_state, self._worker = run_state, worker
        self.was_in = worker is not None and worker < run_state.spec.founders
        self._refused_at: dict[int, int] = {}
        self._non_finite: set[int] = set()
        self._late: set[int] = set()
        self._knows_of_coordinators = False
        self._was_withheld = False

    def announce(self, previous: Record, record: Record) -> None:
        assert self._worker is not None
        is_in = self._worker in (*record.contributors, *record.late) or bool(record.refusal_of(self._worker))
        if is_in != self.was_in:
            why = "has paused" if self._worker in record.paused else "was left out of a round"
            what = "takes part" if is_in else f"{why}, and catches up"
            logger.info(f"step {record.step}: {self._run_state.site_slots[self._worker].own_label} {what}")
        self.was_in = is_in
        if is_in and self._worker == self._reporter(record):
            self._announce_coordinator(previous, record)
            self.announce_others(previous, record)
        if previous.stop_at is None and record.stop_at is not None and self._reporter(record) in (self._worker, None):
            self._announce_stop(record)

    def announce_others(self, previous: Record, record: Record) -> None:
        self._announce_membership(previous, record)
        self._warn_of_faults(record)
        if self._run_state.is_private and record.mean is not None and not self._run_state.spec.config:
            self._warn_of_withheld_mean(record)
        for worker in record.late.keys() - self._late:
            self._late.add(worker)
            label = self._run_state.label(worker)
            logger.info(f"step {record.step}: {label} has missed a round's deadline; such work goes with its next update")

    def _warn_of_withheld_mean(self, record: Record) -> None:
        if record.is_withheld and not self._was_withheld:
            least = self._run_state.spec.least
            logger.warning(f"step {record.step}: the round has no mean, which needs the sound updates of --min-workers {least}")
        self._was_withheld = record.is_withheld

    def suggest_coordinator(self, payload_bytes: int, mean_bytes: int) -> None:
        """Suggests a coordinator once, if the sizes of a round without one show that it would save downloads."""
        newest = self._run_state.newest
        gathered = (len(newest.members) - 1) * payload_bytes
        if not self._knows_of_coordinators and gathered >= WORTH_A_COORDINATOR * mean_bytes:
            self._knows_of_coordinators = True
            if self._worker == self._reporter(newest):
                logger.info(
                    f"each of the {len(newest.members)} sites downloads all others' updates, {gathered / mean_bytes:.1f} times "
                    "the bytes of their mean: to send them only that, start `disttrain coordinate LINE` on a host near the hub"
                )

    def _announce_coordinator(self, previous: Record, record: Record) -> None:
        if record.coordinator == previous.coordinator or self._run_state.is_private:
            return
        self._knows_of_coordinators = True
        if record.coordinator is None:
            logger.info(f"step {record.step}: the coordinator is gone, so sites download each other's updates")
        else:
            host = self._run_state.host_of_coordinator(record.coordinator)
            logger.info(f"step {record.step}: a coordinator on {host} averages the updates, and sites download their mean")

    def _announce_stop(self, record: Record) -> None:
        if not record.finished and (host := rules.stop_requester(self._run_state.notices.before(record.notices))) is not None:
            logger.info(f"step {record.step}: somebody on the host {host!r} has asked all sites to stop, by `disttrain stop`")

    def _reporter(self, record: Record) -> int | None:
        """Returns the longest-serving member that shares this worker's run folder, and so its terminal."""
        site_slots = self._run_state.site_slots
        place = None if self._worker is None else site_slots[self._worker].place
        return next((worker for worker in record.members if worker < len(site_slots) and site_slots[worker].place == place), None)

    def _announce_membership(self, previous: Record, record: Record) -> None:
        site_slots, step = self._run_state.site_slots, self._run_state.step_of(record)
        count = "1 takes part" if len(record.members) == 1 else f"{len(record.members)} take part"
        for worker in (*previous.members, *previous.paused):
            if worker in record.lost:
                logger.info(f"step {step}: {site_slots[worker].label} is lost: {printable(record.lost[worker])}; {count}")
            elif worker in record.paused.keys() - previous.paused.keys():
                logger.info(f"step {step}: {site_slots[worker].label} pauses, to evaluate or save perhaps; {count}")
        for worker in record.members:
            if worker not in previous.members and worker != self._worker:
                absent = (*record.lost, *self._run_state.lost_by(previous), *previous.paused)
                what = "is back" if any(site_slots[other].number == site_slots[worker].number for other in absent) else "joins"
                if worker in previous.paused and previous.is_near_the_end:
                    what = "is awaited for the last exchanges"
                logger.info(f"step {step}: {site_slots[worker].label} {what}; {count}")

    def _warn_of_faults(self, record: Record) -> None:
        label = self._run_state.label
        for each in record.refused:
            is_news = record.step >= self._refused_at.get(each.worker, -STEPS_BETWEEN_REFUSALS) + STEPS_BETWEEN_REFUSALS
            if each.worker != self._worker and is_news:
                self._refused_at[each.worker] = record.step
                logger.warning(f"step {record.step}: the update of {label(each.worker)} is {each.reason}, and is left out")
        for part in record.contributions:
            if part.progress.non_finite and part.worker not in self._non_finite | {self._worker}:
                self._non_finite.add(part.worker)
                logger.warning(
                    f"step {record.step}: {label(part.worker)} has had gradients that are not finite; those steps weigh nothing"
                )
