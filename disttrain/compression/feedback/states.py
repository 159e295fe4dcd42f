"""The memory of error feedback: a tensor for each kind of state, in which every parameter has a slice.

An exchange reads a parameter's old states, and computes new ones beside them. Whether it keeps those is known only when all
workers' payloads have arrived. So the new states are usually temporaries, which live as long as the exchange of one of DDP's
buckets. :class:`NewStates` has the other cases.

A ``kind`` is a state's name, such as "error". In shapes, c counts stacked parameters of one shape.
"""

from collections.abc import Mapping, Sequence
from enum import Enum, auto

import torch
from torch import Tensor

from disttrain.compression.feedback.compact_error import COMPACT_KINDS
from disttrain.compression.feedback.spikes import NORM_LIMIT
from disttrain.compression.means.alike import stack
from disttrain.core.parameters import Layout, ParameterSlice
from disttrain.core.tensors import fresh_empty, is_on_cpu

States = dict[str, Tensor]
EXPENDABLE_KINDS = (NORM_LIMIT, *COMPACT_KINDS)
"""States that may begin anew from zero, if a resumed run lays them out differently. Within a few steps they are back."""


class NewStates(Enum):
    """Where an exchange computes the new states."""

    TEMPORARY = auto()
    """In new tensors, which are copied over the old states at the end of the exchange."""
    IN_PLACE = auto()
    """Over the old ones, if every exchange is kept, and the rule reads each entry before it writes it."""
    SECOND_COPY = auto()
    """In a copy that replaces the old ones after the step. A whole step can then be dropped."""


class FeedbackStates:
    """The states of a layout's parameters.

    ``now`` has a tensor ``[rows, entries]`` for each kind of state, with all parameters in the layout's order. ``sizes`` are the
    entries that each parameter has in it. ``rows`` gives each kind's number of rows: L, or 1 if the state is equal on all
    workers. ``like`` gives the dtype and device.
    """

    def __init__(
        self, layout: Layout, sizes: Sequence[Mapping[str, int]], rows: Mapping[str, int], like: Tensor, where: NewStates
    ) -> None:
        self.where = where
        self._slices: dict[str, dict[str, slice]] = {}
        ends = dict.fromkeys(rows, 0)
        for param, entries in zip(layout.params, sizes, strict=True):
            self._slices[param.name] = {}
            for kind, size in entries.items():
                self._slices[param.name][kind] = slice(ends[kind], ends[kind] + size)
                ends[kind] += size
        dtypes = {kind: torch.uint8 if kind in COMPACT_KINDS else like.dtype for kind in rows}
        self.now = {kind: like.new_zeros(rows[kind], end, dtype=dtypes[kind]) for kind, end in ends.items()}
        self._next = self.now  # where write() stores
        if where is NewStates.SECOND_COPY:
            self._next = {kind: torch.zeros_like(states) for kind, states in self.now.items()}

    def of(self, param: ParameterSlice) -> States:
        """Returns one parameter's states: views ``[rows, entries]`` by kind."""
        return self._views(param, self.now)

    def old(self, params: Sequence[ParameterSlice]) -> States:
        """Returns the states ``[c, rows, entries]`` of parameters of one shape. For several parameters, these are copies."""
        views = [self.of(param) for param in params]
        return {kind: stack([each[kind] for each in views]) for kind in views[0]}

    def new(self, params: Sequence[ParameterSlice], old: Mapping[str, Tensor]) -> States:
        """Returns memory for new states of the kinds in ``old``. :meth:`write` stores them."""
        if self.where is NewStates.IN_PLACE:
            return dict(old)
        if self.where is NewStates.SECOND_COPY and len(params) == 1:
            return {kind: state[None] for kind, state in self._views(params[0], self._next).items() if kind in old}
        return {kind: fresh_empty(state) for kind, state in old.items()}

    def write(self, params: Sequence[ParameterSlice], kind: str, old: Tensor, new: Tensor, is_kept: Tensor | None) -> None:
        """Stores the ``new`` states ``[c, rows, entries]`` of one kind where ``is_kept``, and the ``old`` ones elsewhere.

        ``is_kept [c, 1 or rows, k, 1]`` divides the entries into k equal blocks, and has a boolean for each. None keeps all.
        """
        targets = [self._next[kind][:, self._slices[param.name][kind]] for param in params]
        # Only a CPU looks at the mask first. On a GPU, reading it would make the host wait.
        if is_kept is not None and not (is_on_cpu(is_kept) and is_kept.all()):
            out = targets[0][None] if len(params) == 1 else old  # for several parameters, `old` is a copy and may be reused
            blocks = is_kept.shape[2], new.shape[-1] // is_kept.shape[2]
            torch.where(is_kept, new.unflatten(-1, blocks), old.unflatten(-1, blocks), out=out.unflatten(-1, blocks))
            if len(params) > 1:
                torch._foreach_copy_(targets, list(out))
        elif len(params) > 1 or self.where is NewStates.TEMPORARY:  # otherwise `new` is a view of its target
            torch._foreach_copy_(targets, list(new))

    def keep_kinds(self, kinds: Sequence[str], rows: int | slice = slice(None)) -> None:
        """Undoes this step's writes to these kinds, before :meth:`advance`. Without a second copy, it does nothing."""
        if self.where is not NewStates.SECOND_COPY:
            return
        for kind in kinds:
            self._next[kind][rows] = self.now[kind][rows]

    def _views(self, param: ParameterSlice, states: States) -> States:
        return {kind: states[kind][:, columns] for kind, columns in self._slices[param.name].items()}

    def offload(self) -> None:
        """Moves the states to the CPU. No exchange may follow."""
        self.now = {kind: states.cpu() for kind, states in self.now.items()}
        self._next = self.now

    def advance(self) -> None:
        """Makes the second copy the present one. Without a second copy, both are the same."""
        self.now, self._next = self._next, self.now


def is_expendable(name: str) -> bool:
    """Whether a saved state is of the :data:`EXPENDABLE_KINDS`. Only the first word of its ``name`` contains the kind."""
    return any(kind in name.partition(" ")[0] for kind in EXPENDABLE_KINDS)


def without_errors(states: Mapping[str, Tensor], keeps_own: bool) -> States:
    """Returns a worker's saved states with zeros for its errors, for a run that resumes without some workers' states.

    With ``keeps_own``, only the errors of `server_errors.py` become zero, and those of the worker's own payloads stay.
    """
    dropped = "server_error" if keeps_own else "error"
    result = dict(states)
    for name, state in states.items():
        if dropped in name:  # "error" also matches "server_error"
            result[name] = state.new_zeros(()).expand(state.shape)
    return result
