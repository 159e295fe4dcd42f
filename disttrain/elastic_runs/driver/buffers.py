"""Merges the buffers that training changes in an elastic run, as `driver/model_state/buffer_rounds.py` does for fixed workers.

Here nobody waits. Behind a round's update, each site starts one more job on the lane. It gathers which buffers the sites have
changed and, if there are any, their values. When the round's mean is due, the other sites take the first sender's values.

All sites must start the same jobs, whatever their state. So the timetable depends only on the tick, and a model without
persistent buffers, other than running statistics, has no such jobs. Neither has a private run: a buffer may hold a site's rows.
"""

from collections import deque
from collections.abc import Callable, Mapping
from typing import NamedTuple

import torch
from torch import Tensor, nn

from disttrain.core.consensus import is_averaged, merge
from disttrain.driver.model_state.buffer_rounds import overwrite
from disttrain.routes.ddp.buffer_broadcast import BufferWatch, locations_of_buffers
from disttrain.strategies.base import Strategy, buffer_policy
from disttrain.strategies.roles import rounds_of
from disttrain.worlds.same_start import MOST_RATIO
from disttrain.worlds.world import CPU, InFlight, World

LEAST_TICKS = 8
"""Shorter rounds merge buffers only once in this many ticks, because each merge takes further rounds of the log."""


class _OpenMerge(NamedTuple):
    due_tick: int
    flight: InFlight


def merged_buffers(module: nn.Module) -> dict[str, Tensor]:
    """Returns the buffers that the sites have in common: those of the state dict, without running statistics."""
    buffers = {}
    for name, (layer, key) in locations_of_buffers(module).items():
        buffer = layer._buffers[key]
        if buffer is not None and buffer.numel() and not buffer.is_sparse and key not in layer._non_persistent_buffers_set:
            buffers[name] = buffer
    return buffers


class SiteBuffers:
    """One site's side of the merges. All processes of a sharded site make the same calls, and the leader's buffers are sent.

    Attributes:
        have_changed: whether this site has sent or received any buffer.
    """

    def __init__(self, strategy: Strategy, module: nn.Module) -> None:
        self._strategy = strategy
        self._lane = strategy.world.side.lane("buffers")
        first = merged_buffers(module)
        self._zeros = {name: _as_sent(each.new_zeros(())).expand(each.shape) for name, each in first.items()}
        locations = {name: place for name, place in locations_of_buffers(module).items() if name in first}
        self._watch = BufferWatch(lambda: {name: layer._buffers.get(key) for name, (layer, key) in locations.items()})
        self._sent: deque[_OpenMerge] = deque()
        self.have_changed = False

    def _present(self) -> dict[str, Tensor]:
        """Returns the buffers that still have their first shapes."""
        buffers = self._watch.buffers().items()
        return {name: each.detach() for name, each in buffers if each is not None and each.shape == self._zeros[name].shape}

    def make_a_tick(self, tick: int, advance: Callable[[], None]) -> None:
        """Takes the buffers that are due, calls the strategy by ``advance``, and sends this site's if that has closed a round."""
        while self._sent and self._sent[0].due_tick <= tick:
            self._receive(self._sent.popleft().flight.take())
        period = self._strategy.period
        gap = rounds_of(self._strategy).cadence.gap
        longest_gap = gap if gap == period else gap + 1  # fragments may not divide the period
        is_due = self._strategy.exchange_due and tick % max(period, LEAST_TICKS) < longest_gap
        advance()
        if is_due and tick != self._strategy.context.total_steps:
            self._send(tick)

    def _send(self, tick: int) -> None:
        self._watch.find_changes()
        present = self._present()
        changed = {name: _as_sent(each) for name, each in present.items() if name in self._watch.changed}
        self._watch.changed.clear()
        self._watch.begin()
        self.have_changed |= bool(changed)
        limits = _limits_of(present)
        flight = self._lane.start(self._lane.once, lambda sites: self._exchange(sites, changed, limits))
        self._sent.append(_OpenMerge(tick + rounds_of(self._strategy).cadence.in_flight, flight))

    def _exchange(self, sites: World, changed: Mapping[str, Tensor], limits: Mapping[str, float]) -> dict[str, Tensor]:
        """Runs on the lane, and returns the values that this site is to take. A late site gets rows that lack its own."""
        flags = torch.tensor([[name in changed for name in self._zeros]], dtype=torch.uint8, device=CPU)
        names = [name for name, is_wanted in zip(self._zeros, sites.gather(flags)[0].any(0), strict=True) if is_wanted]
        if not names:
            return {}
        # The second gather may have other contributors, so each row says again what it has.
        own = [_bytes_of(changed.get(name, self._zeros[name])) for name in names]
        has = torch.tensor([name in changed for name in names], dtype=torch.uint8, device=CPU)
        have, *parts = sites.gather(torch.cat([has, *own])[None])[0].split([len(names), *map(len, own)], dim=1)

        taken = {}
        for name, are_senders, part in zip(names, have.T.bool(), parts, strict=True):
            rows = part[are_senders].flatten().view(self._zeros[name].dtype).view(-1, self._zeros[name].numel())
            if name in limits:
                rows = rows[rows.abs().amax(1) <= limits[name]]
            if len(rows):
                values = (merge(rows) if buffer_policy(self._strategy) == "average" else rows)[0].view_as(self._zeros[name])
                if name not in changed or not torch.equal(values, changed[name]):  # its own are newer by now
                    taken[name] = values.clone()
        return taken

    def _receive(self, taken: Mapping[str, Tensor]) -> None:
        """Overwrites buffers. That must not count as this site's change, or it would send stale values back."""
        if not taken:
            return
        self.have_changed = True
        self._watch.find_changes()
        for name, buffer in self._present().items():
            if name in taken:
                overwrite(buffer[None], taken[name])
        self._watch.changed.difference_update(taken)
        self._watch.begin()


def _as_sent(buffer: Tensor) -> Tensor:
    """Returns a copy in the host's memory. Floats are float32, because the sites may have different precisions."""
    return buffer.to(CPU, torch.float32 if buffer.is_floating_point() else buffer.dtype, copy=True)


def _bytes_of(buffer: Tensor) -> Tensor:
    return torch.empty(buffer.numel(), dtype=buffer.dtype, device=CPU).copy_(buffer.flatten()).view(torch.uint8)  # of any strides


def _limits_of(buffers: Mapping[str, Tensor]) -> dict[str, float]:
    """Returns the largest entries that this site takes from others, so that a diverged site spoils nobody's floats."""
    peaks = {
        name: float(each.abs().max().nan_to_num(nan=0.0, posinf=torch.inf)) for name, each in buffers.items() if is_averaged(each)
    }
    return {name: MOST_RATIO * max(1.0, peak) for name, peak in peaks.items()}
