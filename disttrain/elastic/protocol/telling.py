"""Says what a record means for the user: who comes and goes, and whose work does not count."""

from disttrain.elastic.protocol.messages import Record
from disttrain.elastic.protocol.run_state import RunState
from disttrain.log import logger

STEPS_BETWEEN_REFUSALS = 100
"""A site that goes wrong has several payloads under way. They are one event."""


class Teller:
    """Every worker tells what concerns itself. Of those that share a terminal, one tells of the others."""

    def __init__(self, run_state: RunState, worker: int) -> None:
        self._run_state, self._worker = run_state, worker
        self.was_in = worker < run_state.spec.founders
        self._refused_at: dict[int, int] = {}
        self._non_finite: set[int] = set()

    def tell(self, previous: Record, record: Record) -> None:
        is_in = self._worker in record.contributors or bool(record.refusal_of(self._worker))
        if is_in != self.was_in:
            why = "has paused" if self._worker in record.paused else "was left out of a round"
            what = "takes part" if is_in else f"{why}, and catches up"
            logger.info(f"step {record.step}: {self._run_state.seats[self._worker].own_label} {what}")
        self.was_in = is_in
        if is_in and self._worker == self._speaker(record):
            self._tell_changes(previous, record)
            self._tell_faults(record)

    def _speaker(self, record: Record) -> int | None:
        seats = self._run_state.seats
        return next((worker for worker in record.members if seats[worker].place == seats[self._worker].place), None)

    def _tell_changes(self, previous: Record, record: Record) -> None:
        seats = self._run_state.seats
        count = "1 takes part" if len(record.members) == 1 else f"{len(record.members)} take part"
        for worker in (*previous.members, *previous.paused):
            if worker in record.lost:
                logger.info(f"step {record.step}: {seats[worker].label} is lost: {record.lost[worker]}; {count}")
            elif worker in record.paused.keys() - previous.paused.keys():
                logger.info(f"step {record.step}: {seats[worker].label} pauses, to evaluate or save perhaps; {count}")
        for worker in record.members:
            if worker not in previous.members and worker != self._worker:
                absent = (*record.lost, *previous.lost, *previous.paused)
                what = "is back" if any(seats[other].number == seats[worker].number for other in absent) else "joins"
                if worker in previous.paused and previous.is_near_the_end:
                    what = "is awaited for the last exchanges"
                logger.info(f"step {record.step}: {seats[worker].label} {what}; {count}")

    def _tell_faults(self, record: Record) -> None:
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
