"""Joins the messages of a site's processes to the payload of a whole model, and hands each its part of what was heard."""

import math
import threading
from collections.abc import Callable, Mapping, Sequence
from itertools import accumulate
from typing import Any

import torch
from torch import Tensor

from disttrain.compression.averaging import compressor_of_mean, recipe_for
from disttrain.compression.base import Compressor
from disttrain.compression.mean import CompressedMean, by_shape
from disttrain.compression.reducers import Gather
from disttrain.driver.sharded.crew import ORDERS, Crew
from disttrain.driver.sharded.division import FILLER, Division
from disttrain.elastic.protocol.messages import Recipe
from disttrain.parameters import Layout, Unit
from disttrain.worlds.side_stream import SideStream
from disttrain.worlds.stacked_world import StackedLane
from disttrain.worlds.weighing import Weighing
from disttrain.worlds.world import CPU, Heard, InFlight, Lane, LaneThread, NormOf, NothingSound, World


class Relay(Weighing):
    """One exchange of a fragment. It runs in a lane's job, in all processes."""

    def __init__(
        self, crew: Crew, division: Division, number: int, work: Tensor | None, compressed: CompressedMean | None
    ) -> None:
        super().__init__(work)
        self._crew, self._channel, self._compressed = crew, ORDERS + 1 + number, compressed
        self._whole = division.whole[number].layout
        self._parts = [fragments[number].layout for fragments in division.kept]

    def hear(self, world: World, x: Tensor, norm_of: NormOf | None = None, recipe: Recipe | None = None) -> Heard:
        if recipe is not None and self._encoder is not None:
            recipe = recipe_for(self._encoder, [unit.numel for unit in _in_order(self._whole)], getattr(torch, recipe.dtype))
        return self._relayed(world, x, lambda weighing, payload: weighing.hear(world, payload, self._norm_of, recipe))

    def mean(self, world: World, x: Tensor) -> Tensor:
        return self._relayed(world, x, lambda weighing, payload: Heard(weighing.mean(world, payload))).rows

    def _relayed(self, lane: World, x: Tensor, exchange: Callable[[Weighing, Tensor], Heard]) -> Heard:
        if isinstance(lane, RelayedLane):
            answer = lane.awaited(lambda: self._ask_the_first(x))
        else:
            answer = self._for_all(lane, x.cpu(), exchange)
        vars(self).update(answer["weighing"])
        if answer["heard"] is None:
            raise NothingSound
        return Heard(answer["heard"].to(x.device), answer["is_mean"])

    def _ask_the_first(self, own: Tensor) -> dict[str, Any]:
        self._crew.send(own, 0, self._channel)  # this waits too, for the first process takes the fragments in their order
        return self._crew.receive(0, self._channel)

    def _for_all(self, lane: World, own: Tensor, exchange: Callable[[Weighing, Tensor], Heard]) -> dict[str, Any]:
        crew, weighing, encoder = self._crew, Weighing(self.work), self._encoder
        messages = [own, *(crew.receive(rank, self._channel) for rank in crew.others)]
        whole = self._places(self._whole, encoder)
        payload = own.new_zeros(1, self._whole.d if self._compressed is None else max(each.stop for each in whole.values()))
        for message, layout in zip(messages, self._parts, strict=True):
            for name, place in self._places(layout, encoder).items():
                payload[:, whole[name]] = message[:, place]
        try:
            heard: Heard | None = exchange(weighing, payload)
        except NothingSound:
            heard = None
        outcome = {"weighing": vars(weighing), "size": lane.size, "left_out": lane.left_out, "is_long": lane.has_long_delta}
        if heard is not None and heard.is_mean and encoder is not None:
            encoder = compressor_of_mean(encoder)
            whole, messages = self._places(self._whole, encoder), [_blank(layout, encoder) for layout in self._parts]

        def answer(rank: int) -> dict[str, Any]:
            if heard is None:
                return outcome | {"heard": None}
            theirs = messages[rank].repeat(len(heard.rows), 1)  # what belongs to no parameter stands for zeros, and stays
            for name, place in self._places(self._parts[rank], encoder).items():
                theirs[:, place] = heard.rows[:, whole[name]]
            return outcome | {"heard": theirs, "is_mean": heard.is_mean}

        for rank in crew.others:
            crew.send(answer(rank), rank, self._channel)
        return answer(0)

    @property
    def _encoder(self) -> Compressor | None:
        compressed = self._compressed
        return compressed.compressor if compressed is not None and isinstance(compressed.exchange, Gather) else None

    def _places(self, layout: Layout, encoder: Compressor | None) -> dict[str, slice]:
        """Returns where each parameter is in the message of a vector."""
        if self._compressed is None:
            return {unit.name: slice(unit.offset, unit.offset + unit.numel) for unit in layout.units if unit.name != FILLER}
        units = _in_order(layout)
        sizes = [unit.numel if encoder is None else encoder.payload_bytes(unit.numel) for unit in units]
        return {unit.name: slice(stop - size, stop) for unit, size, stop in zip(units, sizes, accumulate(sizes), strict=True)}

    def _norm_of(self, payload: Tensor) -> float:
        encoder = self._encoder
        assert encoder is not None
        places = self._places(self._whole, encoder)
        return math.hypot(*(encoder.norm_of(payload[None, places[unit.name]], unit.numel) for unit in self._whole.units))


def _in_order(layout: Layout) -> list[Unit]:
    """Returns the parameters in the order of a compressed message."""
    units = [unit for unit in layout.units if unit.name != FILLER]
    return [units[number] for numbers in by_shape(units) for number in numbers]


def _blank(layout: Layout, encoder: Compressor) -> Tensor:
    """Returns a message ``[1, b]`` with room for a part's parameters. A filler stands for zeros."""
    if fillers := [unit for unit in layout.units if unit.name == FILLER]:
        return encoder.encode(torch.zeros(1, fillers[0].numel, device=CPU))
    return torch.empty(1, sum(encoder.payload_bytes(unit.numel) for unit in layout.units), dtype=torch.uint8, device=CPU)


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
