"""The weights of a sharded worker that exchanges with other workers.

A shard group counts as one worker. Each of its processes runs the strategy on its part of the model, and saves only that part's
state:

- ``OwnShards`` are the shards that FSDP has given the process. They stay in place, and serve strategies that average gradients.
- A ``ShardedPart`` has copies of some whole parameters, of which the process is the shard owner. Rounds need these. So do shard
  groups whose leader relays the messages of all. Weights must then be copied in and out of the vector.
- ``auto`` makes rounds on a ``ShardedPart``, and leaves the gradients of ``OwnShards`` to another strategy, its delegate.

A script's bounds, masks and copies of the weights are kept by the code for whole models, in `../model_state/`.

Shard groups never send each other whole models. So they must start alike, and a script may load no weights in the middle of a
run. It may load its best weights after the last step, and the shard groups then compare hashes.
"""

from collections.abc import Callable, Collection, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from functools import partial
from typing import Any

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from disttrain.core.errors import UserError
from disttrain.core.hashes import sha256_of
from disttrain.core.log import logger
from disttrain.core.parameters import lay_out
from disttrain.core.versions import ATTACH_STATE, migration
from disttrain.driver.model_state.constraints import write_lifetime_steps
from disttrain.driver.model_state.copies import OptimizerCopies, merge_copies
from disttrain.driver.model_state.loading import Written
from disttrain.driver.model_state.weights import LOADED_IN_THE_MIDDLE, Overwrite
from disttrain.driver.roll_call import RollCall
from disttrain.driver.sharded.constraints import ShardConstraints
from disttrain.driver.sharded.delegated_state import StateWithADelegate
from disttrain.driver.sharded.part import ShardedPart, begin_on_a_part
from disttrain.driver.sharded.routing import route_for_shards
from disttrain.driver.sharded.shard_states import StateOfShards
from disttrain.driver.sharded.state import DividedState, SavedStates
from disttrain.driver.sharded.weights import ShardedWeights
from disttrain.driver.sharded.writes import NOT_ALIKE, SAME_START, ShardWrites
from disttrain.optim.several import members_of
from disttrain.routes.base import Route
from disttrain.routes.fsdp2.model import ShardedModel
from disttrain.routes.hybrid.own_shards import OwnShards
from disttrain.strategies.anywhere import runs_anywhere
from disttrain.strategies.base import Strategy, buffer_policy
from disttrain.strategies.restoring import rearrange
from disttrain.strategies.roles import HasStatesByParameter, counted_steps, rounds_of, send_all_late_gradients
from disttrain.worlds.drift import Drift, samples_of
from disttrain.worlds.process.differences import refuse_differences
from disttrain.worlds.sharded_world import ShardedWorld
from disttrain.worlds.world import World

FIRST_WITH_OWN_SHARDS = 8
"""The format of ``attach``'s state from which a process of equal hosts saves the strategy's states of its own shards."""
LOADED_INTO_SHARDS = (
    "weights were loaded in the middle of a run of sharded workers, which do not send each other whole models: "
    "load them before the first step, or after the last"
)


class ShardVector:
    """Presents this process's shards of a ``model`` as one vector, for the code that serves whole models."""

    def __init__(self, model: ShardedModel) -> None:
        self._model = model
        self.parameters = model.trained
        self.layout = lay_out(list(zip(model.trained, model.shards, strict=True)))

    @property
    def x(self) -> Tensor:
        """A new copy of the shards, ``[1, d]``."""
        return torch.cat([shard.flatten() for shard in self._model.shards])[None]


class ExchangedWeights(ShardedWeights):
    """Begins a ``strategy`` on this process's ``part`` of a module. ``_writes`` notices a script's changes of the shards."""

    def __init__(
        self, module: nn.Module, strategy: Strategy, part: ShardedPart | OwnShards, world: ShardedWorld, seed: int
    ) -> None:
        own_shards = begin_on_a_part(module, strategy, part, world, seed)
        super().__init__(module, strategy, part.model, world)
        self.part = part
        self._sharded_world = world
        self._must_compare_starts = False  # whether _refuse_unlike_starts() has yet to compare the shard groups
        self._roll: RollCall | None = None
        self._last_roll = 0  # the step of the last roll call
        self._writes = ShardWrites(module, lambda: part.model.shards, self.undo)
        part.model.after_writing = self._writes.after_a_move
        self.watches_for_writes = False  # only a user's script writes weights, and our own loop never does
        self._constraints = ShardConstraints(strategy, part.model.trained)
        self._state: StateOfShards | DividedState
        if isinstance(part, OwnShards):
            self._state = StateOfShards(strategy, part)
        elif own_shards is not None:
            self._state = StateWithADelegate(strategy, lambda: part.division, own_shards)
        else:
            self._state = DividedState(strategy, lambda: part.division, self.shard_group)

    def new_route(self) -> Route:
        """Returns the route of these weights' gradients. All processes must call it, once."""
        try:
            return route_for_shards(self.module, self.strategy, self.part, self._sharded_world, self.undo)
        except UserError:
            self.close()  # the script may go on with FSDP's own all-reduce
            raise

    def register_optimizer(self, optimizer: Optimizer, wrappers: Collection[Optimizer]) -> None:
        super().register_optimizer(optimizer, wrappers)
        members = [member for each in (optimizer, *wrappers) for member in members_of(each)]
        self._copies = OptimizerCopies([] if self.strategy.replicated else members, ShardVector(self.model), self.shard_group)
        if isinstance(self.part, ShardedPart):
            self.part.moving = self._copies.following

    def serve_a_script(self, also_exchanges: Callable[[int], bool]) -> bool:
        """Turns on the check that all shard groups start alike, as a user's script may load any weights.

        The shard groups also get roll calls, by which one whose loop has ended learns of the others' further exchanges.
        """
        self._must_compare_starts = self.world.size > 1
        self.watches_for_writes = self.world.size > 1 and self.strategy.lockstep and not self.strategy.replicated
        if self.world.size > 1:
            self._also_exchanges = also_exchanges
            send = partial(send_all_late_gradients, self.strategy)
            self._roll = RollCall(self._sharded_world, compares=False, before_waiting=send)
        return self._roll is not None

    def live(self) -> AbstractContextManager[None]:
        return self.part.live()

    @property
    def _owned_part(self) -> ShardedPart:
        """The part, in a shard group whose processes own whole parameters."""
        assert isinstance(self.part, ShardedPart)
        return self.part

    def _hash_of_the_model(self) -> str:
        """Returns a hash of the whole model. It gathers every parameter, so all processes must call it."""
        return f"hash {sha256_of(dict(self.model.parameters))[:16]}"

    # --- a step ------------------------------------------------------------------------------------------------------

    def begin_step(self, steps_made: int) -> None:
        """Refuses a load in the middle of the run."""
        was_loaded = self._writes.was_loaded
        self._writes.before_step(write_lifetime_steps(self.strategy))
        has_begun = steps_made > 0 or self.world.is_newcomer
        if was_loaded and has_begun and steps_made != self.strategy.context.total_steps:
            raise UserError(LOADED_IN_THE_MIDDLE if self.world.elastic else LOADED_INTO_SHARDS)
        self._refuse_unlike_starts(steps_made)
        if runs_anywhere(self.strategy) and not has_begun and not counted_steps(self.strategy):
            self._restart_if_weights_changed()

    def before_exchange(self, step: int) -> None:
        """Compares the starts already in backward, where gradients may leave before the first step."""
        self._refuse_unlike_starts(step - 1)
        self._call_the_roll(step)

    def before_another_exchange(self) -> None:
        """Calls the roll again, which shows if another shard group has gone on to its next step instead."""
        if self._roll is not None:
            self._roll.go_on(self._last_roll)

    def have_some_ended(self) -> bool:
        return self._roll is not None and self._roll.have_some_ended()

    def _call_the_roll(self, step: int) -> None:
        """Signals to shard groups whose loops have ended that this one exchanges in ``step``. Only a step's first call counts.

        It must precede the exchange, be that of gradients or of a round.
        """
        if self._roll is not None and step != self._last_roll and (self.strategy.exchange_due or self._also_exchanges(step)):
            self._last_roll = step
            self._roll.go_on(step)

    def _refuse_unlike_starts(self, steps_made: int) -> None:
        """Raises a UserError if fixed shard groups start from different weights or steps.

        It runs as late as possible, because a script may load weights or resume after the strategy has begun.
        """
        if self._must_compare_starts:
            # A resumed run compares only the steps, because its shard groups may have trained apart before they saved.
            steps = counted_steps(self.strategy) or steps_made
            start = {"the steps made": steps, "the first weights": None if steps else self._hash_of_the_model()}
            refuse_differences(self.world, "start", start, SAME_START)
            self._must_compare_starts = False

    def _restart_if_weights_changed(self) -> None:
        """Restarts a user's own strategy (``runs_anywhere``) if the script has loaded weights since it began.

        Our strategies need no restart, because they read the weights in their first step.
        """
        before = self.part.x.clone()
        with self.live():
            if self.shard_group.any(not torch.equal(before, self.part.x)):
                self.strategy.restart(self.part.x)

    def loss_at_the_vector(self, closure: Callable[[], Tensor]) -> Tensor:
        """Returns the shard group's mean loss."""
        self._owned_part.write()
        return self.shard_group.sum(closure()) / self.shard_group.size

    def before_step(self, step: int) -> bool:
        """The default ``before_step`` of a strategy does nothing, so no weights are fetched for it."""
        self._constraints.before_step()
        self._call_the_roll(step)
        overrides_before_step = type(self.strategy).before_step is not Strategy.before_step
        with self._live_for_a_users_strategy() if overrides_before_step else nullcontext():
            return self.strategy.before_step()

    def after_step(self, step: int, advance: Callable[[], None]) -> None:
        self._writes.after_a_move()  # so that the optimizer's change is not taken for a write by the script
        self._copies.classify_new_keys()  # now, while a new copy is still near the weights
        with self._live_for_a_users_strategy():
            advance()
        self.mark_baseline()

    @contextmanager
    def overwriting(self) -> Iterator[None]:
        with self.live():
            yield
        self.mark_baseline()

    def mark_baseline(self) -> None:
        """Notes the present shards as the strategy's own. Any later difference is a write by the script."""
        if self.watches_for_writes:
            self._constraints.after_step()

    def renew_copies(self) -> None:
        self._copies.renew()

    def _live_for_a_users_strategy(self) -> AbstractContextManager[None]:
        """Returns the context for the strategy's calls in a step.

        A user's strategy knows nothing of shards, so its whole vector is brought up to date. Ours fetch a fragment themselves
        when they need it, by ``world.part.live``.
        """
        return self.live() if runs_anywhere(self.strategy) else nullcontext()

    # --- evaluating and ending ---------------------------------------------------------------------------------------

    def catch_up(self, steps: Callable[[], int], skip_step: Callable[[], None]) -> None:
        if self._roll is not None:
            self._refuse_unlike_starts(steps())
            self._roll.catch_up(steps, skip_step)

    @contextmanager
    def keeping_loaded_weights(self) -> Iterator[None]:
        if self._written_in_the_group():
            self._writes.set_aside()
        yield
        self._writes.restore_copy()  # restores that copy, if there is one

    def _written_in_the_group(self) -> Written:
        """Returns how the script has replaced weights in any process since the last step. ``Written.NOTHING`` is false."""
        written_here = torch.tensor(int(self._writes.written), device="cpu")
        return Written(int(self.shard_group.max(written_here)))

    def are_the_result(self, has_all_steps: bool) -> bool:
        return self._writes.was_loaded or self.shard_group.any(has_all_steps and bool(self._writes.written))

    @contextmanager
    def holding(self, parameters: Tensor) -> Iterator[None]:
        """Context in which the shards hold ``parameters``, which are laid out as the strategy's vector."""

        def show() -> None:
            self.strategy.x.copy_(parameters)
            self._owned_part.write()

        with self._writes.showing(show), self._copies.equal_to_the_weights():
            yield

    @torch.no_grad()
    def merge(self, catch_up: Callable[[], None], overwrite_weights: Overwrite) -> None:
        """Ends with the strategy's result, or with loaded weights if all shard groups have the same.

        Shard groups compare loaded weights by their hashes, and never send them. If these differ, that is an error after
        ``load_state_dict``. After a write in place, it is a warning, and the strategy's result stays.
        """
        written = self._written_in_the_group()
        digest = None
        if written:
            self._writes.set_aside()
            digest = self._hash_of_the_model()
        catch_up()
        self._write_result(overwrite_weights)
        world = self.world
        reports = world.exchange_metadata({"written": int(written), "hash": digest})
        agree = len({report["hash"] for report in reports}) == 1
        self._writes.restore_copy(is_wanted=agree or written == Written.LOADED)
        if any(report["written"] == Written.LOADED for report in reports):
            result = {"the weights that were loaded after the last step": digest}
            refuse_differences(world, "result", result, "Load the same in all workers, or call finish() first")
        elif written and not agree:
            logger.warning(NOT_ALIKE)
        if self.watches_for_writes:
            with self.live():
                self.strategy.restart(self.part.x)  # the strategy exports the result from now on
            if rounds_of(self.strategy).ends_merged:
                self.merge_copies(world)

    def _write_result(self, overwrite_weights: Overwrite) -> None:
        """Finishes the strategy's exchanges, and writes its result into the shards, within the script's bounds and masks."""
        if self.watches_for_writes:
            self._constraints.finish_in_shards(overwrite_weights, self._moving)
        else:
            overwrite_weights(self.strategy.finish)

    @contextmanager
    def _moving(self) -> Iterator[None]:
        """Context in which we write into the shards. An optimizer's copies follow, and it is no write by the script."""
        self.reshard()
        with self._copies.following():
            yield
        self._writes.after_a_move()

    @torch.no_grad()
    def merge_copies(self, world: World, average: bool = True) -> None:
        self.reshard()
        merge_copies(self.module, self._copies, self.model.frozen, world, buffer_policy(self.strategy) == "average", average)

    @torch.no_grad()
    def undo_drift(self) -> None:
        """Gives fixed replicas the first shard group's weights, if they differ. All must call it."""
        if not self.strategy.replicated or self.world.size == 1:
            return
        reports = self.world.exchange_metadata({"hash": self._hash_of_the_model()})
        if len({report["hash"] for report in reports}) > 1:
            samples = []  # a few entries of each parameter, which show whether more than rounding has caused the difference
            for name, whole in self.model.one_by_one(self.model.trained).items():
                samples += samples_of({name: whole})
                self.model.overwrite(name, self.world.broadcast(whole.reshape(1, -1)))
            if not Drift(self.world).warn_of_a_fault("at the end", self.model.trained, samples, self.optimizer):
                logger.warning("the workers' models differ, as happens on different processors: all get the first worker's")

    # --- checkpoints -------------------------------------------------------------------------------------------------

    @property
    def _divided_state(self) -> DividedState:
        """The strategy's state, in a shard group whose processes own whole parameters."""
        assert isinstance(self._state, DividedState)
        return self._state

    def flushing(self) -> AbstractContextManager[None]:
        return self.live()

    # The checkpoints of a run with a config call the next four methods, which `weights.py` describes. Most of the state is saved
    # parameter by parameter. The rest is small, such as counters, and is equal in all processes.

    def parameter_states(self, with_local: bool = True) -> dict[str, Tensor]:
        return self._state.parameter_states() if with_local else self._divided_state.by_parameter(self.strategy.shared)

    def own_parameter_states(self, saved: SavedStates) -> dict[str, Tensor]:
        return self._state.own_parameter_states(saved)

    def restore_parameter_states(self, restored: dict[str, Tensor], saved: SavedStates) -> None:
        self._state.restore_parameter_states(restored)
        if isinstance(self.strategy, HasStatesByParameter):
            errors = self._state.server_errors(saved)
            if errors:
                self.strategy.load_server_errors(errors)

    def small_state(self, with_local: bool = True) -> dict[str, Tensor]:
        states = self.strategy.shared
        if with_local:
            states = states | self.strategy.local
        return self._state.small(states)

    def completed(self, state_dict: dict[str, Any]) -> dict[str, Any]:
        """Also converts the states that an earlier release has saved by shard owners."""
        if not self.strategy.replicated and "sharded" not in state_dict.get("optimizer", {}):
            raise ValueError("the state is of a whole model, and this one is sharded: load only the weights, before attach()")
        # In earlier releases, only the leader has saved all of the state that is equal in all processes.
        driver = self.shard_group.from_leader(lambda: state_dict.get("driver", {}))
        # The saved rounds may have other fragments, and the vector with them. Only then can small states be told from parts.
        rearrange(self.strategy, ATTACH_STATE.upgraded(state_dict | {"driver": driver}, "the state")["driver"])
        small = self.shard_group.from_leader(lambda: self._state.small(state_dict["strategy"]))
        states = state_dict["strategy"]
        if self._is_of_former_shard_owners(state_dict):
            states = self._moved_to_own_shards(states)
        return state_dict | {"strategy": states | small, "driver": driver}

    def _is_of_former_shard_owners(self, state_dict: dict[str, Any]) -> bool:
        """Returns whether an earlier release has saved the states of whole parameters, where this process now keeps shards."""
        is_old = ATTACH_STATE.version_of(state_dict, "the state") < FIRST_WITH_OWN_SHARDS
        return is_old and isinstance(self.part, OwnShards) and state_dict["worker"] == self.worker

    def _moved_to_own_shards(self, states: dict[str, Tensor]) -> dict[str, Tensor]:
        """Scatters the shard owners' saved ``states`` into the strategy of each process, and returns this process's."""
        self.strategy.settle()
        migration("relayed_states").take_relayed_states(self.strategy, self.part, states)
        return self.strategy.shared | self.strategy.local

    def restore(self, saved: dict[str, Any]) -> None:
        self._writes.begin_anew()
        self.mark_baseline()
