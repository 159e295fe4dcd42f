"""Joins the messages of a site's processes to the message of a whole model, and hands each its part of the result."""

import threading
from collections.abc import Callable, Mapping, Sequence
from dataclasses import asdict
from typing import Any, NoReturn

import torch
from torch import Tensor

from disttrain.driver.sharded.crew import ORDERS, Crew
from disttrain.driver.sharded.division import FILLER, Division
from disttrain.parameters import Layout
from disttrain.worlds.messages import Attendance, Codec, Message, Refusal, Result
from disttrain.worlds.side_stream import SideStream
from disttrain.worlds.stacked_world import StackedLane
from disttrain.worlds.weighing import Weights
from disttrain.worlds.world import InFlight, Lane, LaneThread, World


class Relay(World):
    """The run, for a job of the ``lane`` in any process of a sharded site. It exchanges the updates of fragments only."""

    def __init__(self, lane: World, crew: Crew, division: Division) -> None:
        self._lane, self._crew, self._division = lane, crew, division
        self.size, self.rank, self.ids, self.positions = lane.size, lane.rank, lane.ids, lane.positions
        self.traffic, self.debug, self.elastic = lane.traffic, lane.debug, lane.elastic

    def exchange_update(self, message: Message) -> Result:
        number, own = message.header.fragment, message.rows
        if isinstance(self._lane, RelayedLane):
            result = self._lane.awaited(lambda: self._ask_the_first(own, _channel(number)))
        else:
            result = self._exchange_for_all(message._replace(rows=own.cpu()), number)
        return result._replace(rows=result.rows.to(own.device))

    def _ask_the_first(self, own: Tensor, channel: int) -> Result:
        self._crew.send(own, 0, channel)  # this waits too, for the first process takes the fragments in their order
        return _from_plain(*self._crew.receive(0, channel))

    def _exchange_for_all(self, own: Message, number: int) -> Result:
        crew, layout = self._crew, self._division.whole[number].layout
        layouts = [fragments[number].layout for fragments in self._division.kept]
        parts = [own.rows, *(crew.receive(rank, _channel(number)) for rank in crew.others)]
        codec = own.codec.of(layout)
        joined = own.rows.new_zeros(1, codec.places(layout)[1])
        for part, its_layout in zip(parts, layouts, strict=True):
            _copy(codec, part, its_layout, joined, layout)
        whole = self._lane.exchange_update(Message(joined, codec, own.header))
        codec = codec.of_the_mean if whole.is_mean else codec

        def result_for(rank: int) -> Result:
            rows = whole.rows.new_zeros(len(whole.rows), codec.places(layouts[rank])[1])
            if layouts[rank].units[0].name == FILLER:
                filler = codec.zeros(1, rows) if whole.is_mean else parts[rank]
                rows[:, : filler.shape[1]] = filler
            _copy(codec, whole.rows, layout, rows, layouts[rank])
            return whole._replace(rows=rows)

        for rank in crew.others:
            crew.send(_as_plain(result_for(rank)), rank, _channel(number))
        return result_for(0)

    def _refuse(self, *_: Any, **__: Any) -> NoReturn:
        raise TypeError("the processes of a sharded site exchange only the updates of fragments")

    lane = _mean = _gather = _transpose = _broadcast = _exchange = _refuse


def _channel(fragment: int) -> int:
    return ORDERS + 1 + fragment


def _copy(codec: Codec, rows: Tensor, layout: Layout, into: Tensor, its_layout: Layout) -> None:
    """Copies the parameters that two messages have in common."""
    sources, targets = codec.places(layout)[0], codec.places(its_layout)[0]
    for name in sources.keys() & targets.keys():
        into[:, targets[name]] = rows[:, sources[name]]


def _as_plain(result: Result) -> list[Any]:
    attendance = result.attendance
    lists = {"contributors": list(attendance.contributors), "places": list(attendance.places)}
    return [result.rows, result.is_mean, asdict(attendance) | lists]


def _from_plain(rows: Tensor, is_mean: bool, attendance: dict[str, Any]) -> Result:
    refusal = attendance["refusal"]
    attendance |= {"refusal": refusal and Refusal(*refusal), "weights": Weights(**attendance["weights"])}
    return Result(rows, is_mean, Attendance(**attendance))


class RelayedLane(StackedLane):
    """The run, for the engine in a site's further processes. Each job has a thread, and only one computes at a time.

    ``facts`` are those that the first process has heard. ``at_a_start`` does what an elastic lane does when it starts a job.
    """

    def __init__(self, site: int, facts: Mapping[str, Any], device: torch.device, at_a_start: Callable[[], object]) -> None:
        super().__init__(torch.tensor([site], device="cpu"), torch.tensor([0], device="cpu"), debug=False)
        self._facts, self._at_a_start = facts, at_a_start
        self.elastic, self.size = facts["is_elastic"], facts["num_sites"]
        self._stream = SideStream(device) if device.type == "cuda" else None
        self._baton = threading.Lock()

    def lane(self, name: str, ranks: Sequence[int] | None = None, in_step: bool = False) -> Lane:
        return self

    def exchange_facts(self, facts: dict[str, Any]) -> list[dict[str, Any]]:
        return [{name: self._facts[name] for name in facts}]

    def start(self, job: Callable[..., Any], *arguments: Any) -> InFlight:
        if self.elastic:
            self._at_a_start()
        flight = InFlight(self.traffic, job, arguments, self._stream)
        LaneThread(target=self._run, args=(flight,), name="relay", daemon=True).start()
        return flight

    def _run(self, flight: InFlight) -> None:
        with self._baton:
            flight.run()

    def awaited(self, receive: Callable[[], Result]) -> Result:
        """Lets other jobs compute until the first process's answer is there."""
        self._baton.release()
        try:
            return receive()
        finally:
            self._baton.acquire()
