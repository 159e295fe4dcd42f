"""Joins the messages of a site's processes to the payload of a whole model, and hands each its part of what was heard."""

import math
import threading
from collections.abc import Callable, Mapping, Sequence
from itertools import accumulate
from typing import Any

import torch
from torch import Tensor

from disttrain.compression.mean import CompressedMean, by_shape
from disttrain.compression.reducers import Gather
from disttrain.driver.sharded.crew import ORDERS, Crew
from disttrain.driver.sharded.division import FILLER, Division
from disttrain.parameters import Layout
from disttrain.worlds.side_stream import SideStream
from disttrain.worlds.stacked_world import StackedLane
from disttrain.worlds.weighing import Weighing
from disttrain.worlds.world import InFlight, Lane, LaneThread, NormOf, NothingSound, World


class Relay(Weighing):
    """One exchange of a fragment. It runs in a lane's job, in all processes."""

    def __init__(
        self, crew: Crew, division: Division, number: int, work: Tensor | None, compressed: CompressedMean | None
    ) -> None:
        super().__init__(work)
        self._crew, self._channel, self._compressed = crew, ORDERS + 1 + number, compressed
        self._whole = division.whole[number].layout
        self._parts = [fragments[number].layout for fragments in division.kept]

    def gather(self, world: World, x: Tensor, norm_of: NormOf | None = None) -> Tensor:
        return self._relayed(world, x, lambda weighing, payload: weighing.gather(world, payload, self._norm_of)[0])[None]

    def mean(self, world: World, x: Tensor) -> Tensor:
        return self._relayed(world, x, lambda weighing, payload: weighing.mean(world, payload))

    def _relayed(self, lane: World, x: Tensor, exchange: Callable[[Weighing, Tensor], Tensor]) -> Tensor:
        if isinstance(lane, RelayedLane):
            answer = lane.awaited(lambda: self._ask_the_first(x))
        else:
            answer = self._for_all(lane, x.cpu(), exchange)
        vars(self).update(answer["weighing"])
        if answer["heard"] is None:
            raise NothingSound
        return answer["heard"].to(x.device)

    def _ask_the_first(self, own: Tensor) -> dict[str, Any]:
        self._crew.send(own, 0, self._channel)  # this waits too, for the first process takes the fragments in their order
        return self._crew.receive(0, self._channel)

    def _for_all(self, lane: World, own: Tensor, exchange: Callable[[Weighing, Tensor], Tensor]) -> dict[str, Any]:
        crew, weighing = self._crew, Weighing(self.work)
        messages = [own, *(crew.receive(rank, self._channel) for rank in crew.others)]
        whole, parts = self._places(self._whole), [self._places(each) for each in self._parts]
        payload = own.new_zeros(1, self._whole.d if self._compressed is None else max(each.stop for each in whole.values()))
        for message, places in zip(messages, parts, strict=True):
            for name, place in places.items():
                payload[:, whole[name]] = message[:, place]
        try:
            heard: Tensor | None = exchange(weighing, payload)
        except NothingSound:
            heard = None
        outcome = {"weighing": vars(weighing), "size": lane.size, "left_out": lane.left_out, "is_long": lane.has_long_delta}

        def answer(rank: int) -> dict[str, Any]:
            if heard is None:
                return outcome | {"heard": None}
            theirs = messages[rank].repeat(len(heard), 1)  # what belongs to no parameter stands for zeros, and stays
            for name, place in parts[rank].items():
                theirs[:, place] = heard[:, whole[name]]
            return outcome | {"heard": theirs}

        for rank in crew.others:
            crew.send(answer(rank), rank, self._channel)
        return answer(0)

    def _places(self, layout: Layout) -> dict[str, slice]:
        """Returns where each parameter is in the message of a vector."""
        units, compressed = [unit for unit in layout.units if unit.name != FILLER], self._compressed
        if compressed is None:
            return {unit.name: slice(unit.offset, unit.offset + unit.numel) for unit in units}
        units = [units[number] for numbers in by_shape(units) for number in numbers]
        is_encoded = isinstance(compressed.exchange, Gather)
        sizes = [compressed.compressor.payload_bytes(unit.numel) if is_encoded else unit.numel for unit in units]
        return {unit.name: slice(stop - size, stop) for unit, size, stop in zip(units, sizes, accumulate(sizes), strict=True)}

    def _norm_of(self, payload: Tensor) -> float:
        assert self._compressed is not None
        places, compressor = self._places(self._whole), self._compressed.compressor
        return math.hypot(*(compressor.norm_of(payload[None, places[unit.name]], unit.numel) for unit in self._whole.units))


class RelayedLane(StackedLane):
    """The run, for the engine in a site's further processes. Each job has a thread, and only one computes at a time.

    ``facts`` are those that the first process has heard. ``at_a_start`` does what an elastic lane does when it starts a job.
    """

    def __init__(self, site: int, facts: Mapping[str, Any], device: torch.device, at_a_start: Callable[[], object]) -> None:
        super().__init__(torch.tensor([site], device="cpu"), torch.tensor([0], device="cpu"), debug=False)
        self._facts, self._at_a_start = facts, at_a_start
        self.elastic, self.size = facts["is_elastic"], facts["num_sites"]
        self._stream = SideStream(device) if device.type == "cuda" else None
        self._baton, self._here = threading.Lock(), threading.local()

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
        self._here.flight = flight
        with self._baton:
            flight.run()

    def awaited(self, receive: Callable[[], dict[str, Any]]) -> dict[str, Any]:
        """Lets other jobs compute until the first process's answer is there, and takes the round's outcome from it."""
        self._baton.release()
        try:
            answer = receive()
        finally:
            self._baton.acquire()
        self.size, self.left_out, self.has_long_delta = answer["size"], answer["left_out"], answer["is_long"]
        self._here.flight.left_out_rows = [0] * self.left_out
        return answer
