"""The notices of a run that still matter. Their number grows with the run's workers, and not with its age."""

from collections.abc import Hashable, Iterator

from disttrain.hub.protocol.messages import Notice, Summary


def _topic(notice: Notice) -> Hashable | None:
    """Returns a key that is equal for notices that repeat each other; None for a notice that is always kept."""
    if notice.kind in ("load", "pause", "ready", "silent"):
        return notice.kind, notice.worker
    return (notice.kind, notice.text) if notice.kind in ("call", "here", "void") else None


class Notices:
    """Keeps the first and the last notice of each topic, under their numbers. It is immutable, so readers need no lock.

    ``len`` counts all notices that the run has had. Iterating yields those that are kept, in order.
    """

    def __init__(self, summary: Summary | None = None) -> None:
        self.summary = summary or Summary()

    def with_next(self, notice: Notice) -> "Notices":
        kept = dict(self.summary.kept)
        if (topic := _topic(notice)) is not None:
            for number in [number for number, each in kept.items() if _topic(each) == topic][1:]:
                del kept[number]
        kept[len(self)] = notice
        return Notices(Summary.model_construct(count=len(self) + 1, kept=kept))

    def __len__(self) -> int:
        return self.summary.count

    def __iter__(self) -> Iterator[Notice]:
        return iter(self.summary.kept.values())

    def get(self, number: int) -> Notice | None:
        return self.summary.kept.get(number)

    def since(self, first: int) -> dict[int, Notice]:
        """Returns the kept notices from the number ``first`` on, by their numbers."""
        return {number: each for number, each in self.summary.kept.items() if number >= first}

    def before(self, stop: int) -> list[Notice]:
        return [each for number, each in self.summary.kept.items() if number < stop]
