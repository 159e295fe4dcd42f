"""Saves and restores the errors of an exchange in two phases, also if the run resumes with other workers.

In ``TwoPhase`` of `compression/means/reducers.py`, each worker compresses the mean of one part of every parameter, and keeps what
is left out as its *server error*. The parts depend on the number of workers, so these errors may have to be cut anew.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass

import torch
from torch import Tensor

from disttrain.compression.base import Compressor
from disttrain.compression.feedback.rules import Feedback
from disttrain.compression.feedback.states import FeedbackStates
from disttrain.compression.means.reducers import SERVER_ERROR
from disttrain.core.parameters import Layout
from disttrain.worlds.world import World


@dataclass(frozen=True)
class ServerErrors:
    """Converts the server errors in the ``memory`` of a ``CompressedMean``. Nothing here communicates."""

    feedback: Feedback
    compressor: Compressor
    memory: FeedbackStates
    layout: Layout
    world: World
    dtype: torch.dtype

    def adopt(self, saved: Sequence[Mapping[str, Tensor]]) -> None:
        """Joins the errors that all earlier workers have ``saved``, and takes the parts that this process serves now."""
        cuts = [self.compressor.parts(param.shape, len(saved)) for param in self.layout.params]
        by_param = torch.cat([each[SERVER_ERROR] for each in saved]).split([parts.numel for parts in cuts], dim=1)
        for param, parts, errors in zip(self.layout.params, cuts, by_param, strict=True):
            state = self.memory.of(param)
            whole = parts.join(errors)
            if SERVER_ERROR in state:
                state[SERVER_ERROR].copy_(self.compressor.parts(param.shape, self.world.size).cut(whole)[self.world.positions])
            else:  # payloads are gathered now: every worker adds it to its own error
                state["error"].add_(whole.to(state["error"].device))

    def spread(self) -> Tensor:
        """Returns this worker's server error as a vector ``[1, d]`` on the CPU, with zeros in other servers' parts.

        A sharded worker saves it in this form, which does not depend on how the parameters are cut.
        """
        spread = torch.zeros(1, self.layout.d, dtype=self.dtype, device="cpu")
        for param in self.layout.params:
            parts = self.compressor.parts(param.shape, self.world.size)
            param.flat(spread).copy_(parts.alone(self.memory.of(param)[SERVER_ERROR].cpu(), self.world.rank))
        return spread

    def restore(self, spread: Tensor) -> None:
        """Loads the result of :meth:`spread`, even if the parameters are cut into other parts now.

        The errors of entries that this worker no longer serves go into its own error feedback, and so are sent with its
        gradients.
        """
        for param in self.layout.params:
            states = self.memory.of(param)
            rest = param.flat(spread)
            if SERVER_ERROR in states:
                parts = self.compressor.parts(param.shape, self.world.size)
                own = parts.cut(rest)[:, self.world.rank]
                states[SERVER_ERROR].copy_(own)
                rest = rest - parts.alone(own, self.world.rank)
            # Rules like EF21 send g − estimate, and the others g + error: hence the signs. The rest is an error of the mean, so
            # a single worker must send it times the number of workers.
            signs = dict.fromkeys(self.feedback.means, -1) if self.feedback.means else {"error": 1}
            for kind, sign in signs.items():
                if kind in states:
                    states[kind].add_(rest.to(states[kind].device), alpha=sign * self.world.size)
