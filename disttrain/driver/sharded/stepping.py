"""The optimizer's step in one process of a *site*: the processes that share one copy of the model under FSDP.

`driver/stepping.py` makes the step. It calls ``_prepare_step`` and, within that, ``_open_step`` before the optimizer moves the
weights, and ``_close_step`` afterwards. They are overridden here for two reasons:

- The strategy's vector is not the module's memory, so weights must be copied in and out.
- Sites never send each other whole models. So they must start alike, and a script may load no weights in the middle of a run.
"""

from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext

import torch
from torch import Tensor, nn

from disttrain.core.errors import UserError
from disttrain.core.hashes import sha256_of
from disttrain.driver.model_state.constraints import write_lifetime_steps
from disttrain.driver.model_state.in_vector import LOADED_IN_THE_MIDDLE
from disttrain.driver.sharded.own_shards import OwnShards
from disttrain.driver.sharded.part import ShardedPart
from disttrain.driver.sharded.routing import ShardedRouting
from disttrain.driver.sharded.writes import SAME_START, ShardWrites
from disttrain.strategies.anywhere import runs_anywhere
from disttrain.strategies.base import Strategy
from disttrain.strategies.roles import counted_steps
from disttrain.worlds.process.differences import refuse_differences
from disttrain.worlds.site_world import SiteWorld

LOADED_INTO_SHARDS = (
    "weights were loaded in the middle of a run of sharded sites, which do not send each other whole models: "
    "load them before the first step, or after the last"
)


class ShardedStepping(ShardedRouting):
    """Runs the strategy in each step. All processes of the site must make the same calls, from the loop's thread.

    The base classes have ``_part``, this process's part of the model with the strategy's vector ``x``; ``_model``, which reads
    and writes the shards; and ``_site``, the group of the site's processes. ``_writes`` notices a script's changes of the shards.
    """

    def __init__(self, module: nn.Module, strategy: Strategy, part: ShardedPart | OwnShards, world: SiteWorld, seed: int) -> None:
        super().__init__(module, strategy, part, world, seed)
        self._must_compare_starts = False  # whether _refuse_unlike_starts() has yet to compare the sites
        self._writes = ShardWrites(module, lambda: part.model.shards, self._ends)
        part.model.after_writing = self._writes.after_a_move

    def live(self) -> AbstractContextManager[None]:
        return self._part.live()

    def allow_uneven_ends(self, also_exchanges: Callable[[int], bool] = lambda step: False) -> None:
        """Turns on the check that all sites start alike. ``Run`` calls this, as a user's script may load any weights.

        Unlike the base method, it starts no roll calls. Only the subclass in `integrations/fixed_sites.py` has those.
        """
        self._must_compare_starts = self.world.size > 1

    def _hash_of_the_model(self) -> str:
        """Returns a hash of the whole model. It gathers every parameter, so all processes must call it."""
        return f"hash {sha256_of(dict(self._model.parameters))[:16]}"

    # --- a step ------------------------------------------------------------------------------------------------------

    def _before_sending(self) -> None:
        """Compares the starts already in backward, where gradients may leave before the first step."""
        self._refuse_unlike_starts()

    def _prepare_step(self) -> None:
        """Checks what the script has loaded since the last step. A load in the middle of the run is refused."""
        was_loaded = self._writes.was_loaded
        self._writes.before_step(write_lifetime_steps(self.strategy))
        has_begun = self.counts.steps > 0 or self.world.is_newcomer
        if was_loaded and has_begun and not self.has_all_steps:
            raise UserError(LOADED_IN_THE_MIDDLE if self.world.elastic else LOADED_INTO_SHARDS)
        self._refuse_unlike_starts()
        if runs_anywhere(self.strategy) and not has_begun and not counted_steps(self.strategy):
            self._restart_if_weights_changed()
        super()._prepare_step()

    def _restart_if_weights_changed(self) -> None:
        """Restarts a user's own strategy (``runs_anywhere``) if the script has loaded weights since it began.

        Our strategies need no restart, because they read the weights in their first step.
        """
        before = self._part.x.clone()
        with self.live():
            if self._site.any(not torch.equal(before, self._part.x)):
                self.strategy.restart(self._part.x)

    def _loss_at_the_vector(self, closure: Callable[[], Tensor]) -> Tensor:
        """Returns the site's mean loss at the weights in the vector, for a strategy that needs losses and no gradients."""
        self._owned_part.write()
        return self._site.sum(closure()) / self._site.size

    def _open_step(self) -> bool:
        """Calls the strategy's ``before_step``. The default one does nothing, so no weights are fetched for it."""
        overrides_before_step = type(self.strategy).before_step is not Strategy.before_step
        with self._live_for_a_users_strategy() if overrides_before_step else nullcontext():
            return self.strategy.before_step()

    def _close_step(self) -> None:
        self._writes.after_a_move()  # so that the optimizer's change is not taken for a write by the script
        with self._live_for_a_users_strategy():
            self._advance_strategy()

    def _live_for_a_users_strategy(self) -> AbstractContextManager[None]:
        """Returns the context for the strategy's calls in a step.

        A user's strategy knows nothing of shards, so its whole vector is brought up to date. Ours fetch a fragment themselves
        when they need it, by ``world.part.live``.
        """
        return self.live() if runs_anywhere(self.strategy) else nullcontext()

    def _refuse_unlike_starts(self) -> None:
        """Raises a UserError if fixed sites start from different weights or steps.

        It runs as late as possible, because a script may load weights or resume after the strategy has begun.
        """
        if self._must_compare_starts:
            # A resumed run compares only the steps, because its sites may have trained apart before they saved.
            steps = counted_steps(self.strategy) or self.counts.steps
            start = {"the steps made": steps, "the first weights": None if steps else self._hash_of_the_model()}
            refuse_differences(self.world, "start", start, SAME_START)
            self._must_compare_starts = False
