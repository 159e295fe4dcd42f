"""Makes DDP's ``join()`` work under strategies that exchange no gradients.

In torch's ``join()``, a worker that is out of data answers an all-reduce in every forward pass of the others. While it waits
there, it would miss the strategy's exchanges. So torch's ``Join`` gets a process group of this worker alone, and DDP's join
config is disabled. Torch then sends nothing, and calls the hook's ``post_hook`` as soon as the ``with`` block ends. There the
worker takes part in the strategy's exchanges until all workers have ended.
"""

from collections.abc import Callable
from typing import Any

import torch.distributed as dist
from torch.distributed.algorithms.join import JoinHook
from torch.nn.parallel import DistributedDataParallel
from torch.utils.hooks import RemovableHandle

from disttrain.core.errors import UserError
from disttrain.routes.ddp.inner import InnerDDP
from disttrain.worlds.process_groups import shared_group


class CatchUpHook(JoinHook):
    """Replaces ``ddp.join_hook`` until :meth:`remove`. If the strategy ``averages_gradients``, ``join()`` raises a UserError.

    Torch calls it in the loop's thread: ``__call__`` when ``join()`` is set up, and :meth:`post_hook` when the block ends.
    """

    def __init__(self, ddp: DistributedDataParallel, catch_up: Callable[[], None], averages_gradients: bool) -> None:
        self._ddp = ddp
        self._catch_up = catch_up
        self._averages_gradients = averages_gradients
        self._group = ddp.process_group
        self._next_forward: RemovableHandle | None = None
        vars(ddp)["join_hook"] = self

    def __call__(self, **_: Any) -> JoinHook:
        if self._averages_gradients:
            raise UserError(
                "join() cannot stand in for a worker under a strategy that averages both gradients and weights: set "
                "warmup_steps=0 and group_size=1, or give all workers the same number of batches and remove join()"
            )
        self._restore_ddp()
        self._ddp.process_group = shared_group("join", [dist.get_rank()], None)  # Join reads it right after this call
        self._next_forward = self._ddp.register_forward_pre_hook(self._before_forward)
        return self

    def post_hook(self, is_last_joiner: bool) -> None:
        self._restore_ddp()
        self._catch_up()

    def remove(self) -> None:
        self._restore_ddp()
        vars(self._ddp).pop("join_hook", None)

    def _before_forward(self, *_: Any) -> None:
        """Runs before the first pass inside ``join()``. By then torch has read the group, and enabled its join config."""
        inner = InnerDDP(self._ddp)
        throws = inner.is_in_join and inner.join_throws
        self._restore_ddp()
        if throws:
            raise UserError(
                "join(throw_on_early_termination=True) would make all workers wait for each other in every step: remove that "
                "option, and a worker that has ended takes part with nothing to add"
            )

    def _restore_ddp(self) -> None:
        """Gives DDP its own process group back, and disables its join config."""
        self._ddp.process_group = self._group
        InnerDDP(self._ddp).disable_join()
        if self._next_forward is not None:
            self._next_forward.remove()

    def __reduce__(self) -> Any:
        """Lets the DDP module be copied and pickled. The copy has no strategy, and no ``join()``."""
        return JoinHook, ()
