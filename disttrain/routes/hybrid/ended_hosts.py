"""Tells hosts whose loops have ended how many exchanges the others' passes make in a step.

Such a host waits in its empty step, and sends zeros. Only steps in which a host has ended need this collective. It comes before
each exchange but the first, and before the optimizer moves.
"""

from enum import IntEnum

import torch

from disttrain.core.errors import UserError
from disttrain.worlds.world import Lane


class Next(IntEnum):
    """The next move of a host. If hosts differ, all follow the last in this list."""

    AS_THE_OTHERS = 0
    STEP = 1
    STEP_WITHOUT_GRADIENTS = 2
    """Its loop has dropped the mean."""
    ADDITION = 3
    """It sends what a pass has added."""
    WHOLE_SUM = 4
    """It sends gradients that replace the earlier ones."""

    @property
    def sends(self) -> bool:
        return self in (Next.ADDITION, Next.WHOLE_SUM)


def agree_on_the_next(lane: Lane, own: Next) -> Next:
    """Returns what all hosts do next. Raises a UserError if one has another pass to send, and another has trained and steps."""
    everybody = {Next(each) for each in lane.gather(torch.tensor([[own]], device="cpu")).flatten().tolist()}
    common = max(everybody)
    if common.sends and everybody & {Next.STEP, Next.STEP_WITHOUT_GRADIENTS}:
        raise UserError(UNEQUAL_EXCHANGES)
    return common


UNEQUAL_EXCHANGES = (
    "the hosts have made different numbers of backward passes in a step, and each pass exchanges gradients: call "
    "model.set_requires_gradient_sync(False) before a step's earlier passes, and (True) before the last"
)
