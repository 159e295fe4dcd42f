"""Writes and reads a worker's timeline in an elastic run with late rounds, for ``disttrain simulate --repeat``.

A timeline says what the worker did in each step, and at which step it made each tick. All workers' timelines and the run's
``rounds.jsonl`` together hold every decision that depended on timing.

The file has one JSON object a line. A line holds only the fields that have changed, so a run without late rounds has few lines.
"""

import json
from bisect import bisect_right
from contextlib import suppress
from pathlib import Path
from typing import Any, Generic, Literal, TypeVar

from pydantic import BaseModel, ConfigDict, NonNegativeFloat, NonNegativeInt, PositiveInt
from torch import Tensor

from disttrain.core.errors import UserError
from disttrain.core.versions import TIMELINE


class Entry(BaseModel):
    model_config = ConfigDict(frozen=True, extra="forbid", allow_inf_nan=False)


class Head(Entry):
    """The first line of a timeline."""

    worker: NonNegativeInt
    """The worker's number in the run's log."""
    site: NonNegativeInt
    founders: PositiveInt
    """The number of workers that began the run."""
    run: str = ""
    """An id that is equal for all workers of one run."""


class Step(Entry):
    """A worker's action in one step. ``warm_up`` is a factor for the learning rate."""

    does: Literal["trains", "skips", "misses"] = "trains"
    samples: dict[NonNegativeInt, NonNegativeInt] = {}
    """The shares of the sites that divide their samples among them. Every other site trains on the equal share."""
    lacks_founders: bool = False
    warm_up: NonNegativeFloat = 1.0


class Tick(Entry):
    """A worker's state at one tick: by how many steps the tick was ``late``, and the ``work`` by which its delta is weighted."""

    late: NonNegativeInt = 0
    work: NonNegativeFloat = 1.0
    timetable: tuple[int, ...] = ()
    """The strategy's timetable after the tick; empty if the timetable cannot change."""


class Jump(Entry):
    """A jump to another tick and step, which a worker has made by loading a snapshot."""

    from_tick: NonNegativeInt
    from_step: NonNegativeInt
    to_tick: NonNegativeInt
    to_step: NonNegativeInt


E = TypeVar("E", Step, Tick)


class Changes(Generic[E]):
    """A sequence with an entry for each step or tick, from 1 on. It stores only the entries that differ from the one before."""

    def __init__(self, first: E) -> None:
        self.entries: list[tuple[int, E]] = [(0, first)]

    def change(self, number: int, **changed: Any) -> None:
        since, last = self.entries[-1]
        if not isinstance(number, int) or number < since:
            raise ValueError(f"{number!r} does not follow {since}")
        self.entries.append((number, type(last)(**dict(last) | changed)))

    def __getitem__(self, number: int) -> E:
        return self.entries[bisect_right(self.entries, number, key=lambda each: each[0]) - 1][1]


class Timeline:
    """One worker's timeline, as read from its file. ``obstacle`` names an event that a simulation cannot replay, if any."""

    def __init__(self, head: Head) -> None:
        self.head = head
        self.steps, self.ticks = Changes(Step()), Changes(Tick())
        self.jumps: list[Jump] = []
        self.obstacle = ""


def read_timeline(path: Path) -> Timeline:
    """Reads a timeline; raises a ValueError if it is damaged. The last line may be cut short, as a killed worker leaves it."""
    try:
        first, *lines = _lines_of(path)
        timeline = Timeline(Head(**TIMELINE.upgraded(first, path)))
        for line in lines:
            if "step" in line:
                timeline.steps.change(line.pop("step"), **line)
            elif "tick" in line:
                timeline.ticks.change(line.pop("tick"), **line)
            elif "obstacle" in line:
                timeline.obstacle = timeline.obstacle or str(line["obstacle"])
            else:
                timeline.jumps.append(Jump(**line))
    except UserError:  # the file is of a newer release
        raise
    except (OSError, ValueError, TypeError, AttributeError, RecursionError):
        raise ValueError(f"{path} cannot be read as a timeline: copy it again from its host") from None
    return timeline


def _lines_of(path: Path) -> list[Any]:
    *whole, last = path.read_bytes().split(b"\n")
    lines = [json.loads(line) for line in whole if line.strip()]
    with suppress(ValueError):
        lines.append(json.loads(last))
    return lines


class TimelineFile:
    """Appends to a worker's timeline, from the training loop's thread. It ignores errors of the disk."""

    def __init__(self, folder: Path, head: Head) -> None:
        self._path = folder / f"worker{head.worker}.jsonl"
        self._last: dict[str, dict[str, Any]] = {"step": dict(Step()), "tick": dict(Tick())}
        self._is_over = False
        with suppress(OSError):
            folder.mkdir(exist_ok=True)
            self._path.unlink(missing_ok=True)
        self._write(TIMELINE.stamp | dict(head))

    def note_step(self, step: int, entry: Step) -> None:
        self._note("step", step, dict(entry))

    def note_tick(self, tick: int, late: int, work: Tensor | None, timetable: Tensor | None) -> None:
        table = () if timetable is None else tuple(timetable[0].tolist())
        self._note("tick", tick, {"late": late, "work": 1.0 if work is None else float(work), "timetable": table})

    def note_jump(self, jump: Jump) -> None:
        self._write(dict(jump))

    def end_with(self, obstacle: str) -> None:
        """Records why a simulation cannot replay this run. Nothing more is written afterwards."""
        self._write({"obstacle": obstacle})
        self._is_over = True

    def _note(self, kind: str, number: int, entry: dict[str, Any]) -> None:
        if changed := {key: value for key, value in entry.items() if value != self._last[kind][key]}:
            self._last[kind] = entry
            self._write({kind: number} | changed)

    def _write(self, line: dict[str, Any]) -> None:
        if not self._is_over:
            with suppress(OSError), self._path.open("a") as file:  # the recorder warns of a full disk
                file.write(json.dumps(line) + "\n")
