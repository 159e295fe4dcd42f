"""A worker's timeline in an elastic run with late rounds: what it did in each step, and at which step it made each tick.

With the run's ``rounds.jsonl``, the timelines of all workers are all that the clock has decided. A line holds only what has
changed, so a run in which nothing is late has a few.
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
    worker: NonNegativeInt
    """Its number in the log."""
    site: NonNegativeInt
    founders: PositiveInt
    run: str = ""
    """Equal for the workers of one run."""


class Step(Entry):
    does: Literal["trains", "skips", "misses"] = "trains"
    samples: dict[NonNegativeInt, NonNegativeInt] = {}
    """The shares of the sites whose slots are divided."""
    lacks_founders: bool = False
    warm_up: NonNegativeFloat = 1.0


class Tick(Entry):
    late: NonNegativeInt = 0
    work: NonNegativeFloat = 1.0
    timetable: tuple[int, ...] = ()
    """As it is after the tick, if it can change."""


class Jump(Entry):
    """A snapshot has taken the worker from one tick to another, and to a step."""

    from_tick: NonNegativeInt
    from_step: NonNegativeInt
    to_tick: NonNegativeInt
    to_step: NonNegativeInt


E = TypeVar("E", Step, Tick)


class Changes(Generic[E]):
    """An entry for each step or tick, from 1 on."""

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
    """``obstacle`` says what has happened that a simulation cannot repeat."""

    def __init__(self, head: Head) -> None:
        self.head = head
        self.steps, self.ticks = Changes(Step()), Changes(Tick())
        self.jumps: list[Jump] = []
        self.obstacle = ""


def read_timeline(path: Path) -> Timeline:
    """Raises a ValueError if the file is damaged. The last line may be cut, as a worker that is killed leaves it."""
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
    except UserError:  # of a newer release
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
        self._write({"obstacle": obstacle})
        self._is_over = True

    def _note(self, kind: str, number: int, entry: dict[str, Any]) -> None:
        if changed := {key: value for key, value in entry.items() if value != self._last[kind][key]}:
            self._last[kind] = entry
            self._write({kind: number} | changed)

    def _write(self, line: dict[str, Any]) -> None:
        if not self._is_over:
            with suppress(OSError), self._path.open("a") as file:  # a full disk is reported by the records
                file.write(json.dumps(line) + "\n")
