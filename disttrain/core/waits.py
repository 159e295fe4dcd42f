"""The reasons for which a worker of an elastic run waits. A wait without a reason counts as a wait for the network.

`worlds/traffic.py` adds up the seconds of each cause, for the run's summary.
"""

from enum import StrEnum


class Cause(StrEnum):
    """A reason to wait. The value is its key in the ``waits`` of a run's summary."""

    TOO_FEW = "too_few_sites"
    OTHER_SITE = "other_site"
    CATCHING_UP = "catching_up"
    LIMIT = "too_long_alone"
    CHECKPOINT = "checkpoint"
    MEETING = "meeting"
    END = "last_exchanges"


WORDS: dict[str, str] = {
    Cause.TOO_FEW: "for --min-workers",
    Cause.OTHER_SITE: "for a site that had sent nothing",
    Cause.CATCHING_UP: "to catch up with the run",
    Cause.LIMIT: "after too many steps alone",
    Cause.CHECKPOINT: "for rounds before a checkpoint",
    Cause.MEETING: "for the other sites' metrics",
    Cause.END: "for the last exchanges",
}
"""The phrase for each cause. It completes "3 % of the time …"."""
