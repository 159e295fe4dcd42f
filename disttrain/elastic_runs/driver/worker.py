"""Does what a worker of an elastic run must do between its steps, in our loop, a script or a Trainer.

The worker follows the run's common step. If rounds have closed without it, it skips their steps without training, so that the
strategy replays them. If their payloads are gone, or the worker is new, it loads a snapshot of the run's state from another
worker. It also writes such a snapshot when a record orders one from it.

Every process of a sharded worker does all that. Only the leader talks to the hub, by `member.py`, and decides what is due.
"""

import hashlib
from collections.abc import Callable
from dataclasses import asdict
from typing import Any, Protocol

from safetensors.torch import save
from torch import Tensor

from disttrain.core.dtensors import gathered
from disttrain.core.errors import users_mistakes
from disttrain.core.frozen_base import sha256_of_values
from disttrain.core.log import logger
from disttrain.core.tensors import in_dtypes_of
from disttrain.driver.model_state.buffers import note_on_private_statistics
from disttrain.elastic_runs.driver.attachment import ElasticAttachment
from disttrain.elastic_runs.driver.member import ElasticMember
from disttrain.elastic_runs.driver.optimizer_state import load_whole_state, whole_state
from disttrain.elastic_runs.driver.recovery import Recovery
from disttrain.elastic_runs.driver.ticks import Ticks
from disttrain.elastic_runs.worlds.elastic_world import hub_of
from disttrain.hub.protocol.results import hand_over
from disttrain.strategies.base import Strategy, StrategyConfig
from disttrain.strategies.needs import ONLY_MEANS, Capability, Need, refuse_unmet
from disttrain.strategies.restoring import refuse_other_states, restore_states
from disttrain.strategies.roles import ToleratesLateRounds, round_engine_of, trains_on
from disttrain.strategies.rounds import InRounds
from disttrain.worlds.by_value import has_same_frozen_weights
from disttrain.worlds.packing import pack
from disttrain.worlds.process.differences import refuse_differences
from disttrain.worlds.shard_group import Value
from disttrain.worlds.sharded_world import ShardedWorld

OTHER_RUN = "the run has another model or strategy: {name} is {there} there, and {here} here"


class Extras(Protocol):
    """The part of a snapshot that a loop adds."""

    def capture_extras(self) -> Any: ...
    def restore_extras(self, extras: Any, is_ahead: bool) -> None: ...


class ElasticWorker:
    """Keeps ``attached``, whose strategy has begun in an elastic world, in step with the run.

    The loop's thread calls all methods. All processes of a sharded worker must make the same calls.

    Attributes:
        member: the connection to the run; None in a follower.
    """

    def __init__(self, attached: ElasticAttachment) -> None:
        self.attached, self.status = attached, attached.status
        self.recovery = Recovery(attached)
        self._strategy, self._world = attached.strategy, attached.world
        self._extras: Extras | None = None
        if self._world.is_private:
            _refuse_what_needs_more_than_means(self._strategy)
            if self._world.shard_group.is_leader and (note := note_on_private_statistics(attached.module)):
                logger.warning(note)
        if trains_on(self._strategy):
            attached.ticks = Ticks(self._strategy, attached.balancer, self.status, self._world, attached.make_a_tick)
        hub = hub_of(self._world)
        self.member = None if hub is None else ElasticMember(attached, hub, self.recovery)
        if hub is None and isinstance(self._world, ShardedWorld):
            self._world.on_start = attached.sample_of_the_anchor

    def ask(self, question: Callable[[ElasticMember], Value]) -> Value:
        """Calls ``question`` with the member in the leader, and returns the result in all processes of this worker."""

        def in_the_leader() -> Value:
            assert self.member is not None
            return question(self.member)

        return self._world.shard_group.from_leader(in_the_leader)

    @property
    def step(self) -> int:
        return self.attached.counts.steps

    # --- the start ---------------------------------------------------------------------------------------------------

    def begin(self, extras: Extras | None = None) -> None:
        """Compares the model with the run's. A newcomer then gets the run's state. Raises a UserError if it cannot."""
        self._extras = extras
        refuse_differences(
            self._world, "model", self._model_metadata(), "Load the same model on every host, and train the same part"
        )
        origin = self.attached.weights.sha256_of_the_vector() if self.step == 0 else ""
        state_bytes = self._state_bytes()
        start = self.ask(lambda member: member.enter(origin, state_bytes))
        if start == "loads":
            self._load()
            self.ask(ElasticMember.check_that_it_has_joined)
        elif start == "replays":
            self.attached.fresh_steps = 0
        elif start == "offers":
            self._offer_the_first_state()
        if self.attached.ticks is not None:
            self.attached.ticks.follow_the_runs_step()
        self.ask(ElasticMember.begin)

    def begin_training(self) -> None:
        self.ask(lambda member: member.world.begin())
        self._note_members()

    def _note_members(self) -> None:
        if isinstance(self._world, ShardedWorld):
            self._world.note_members()

    def _offer_the_first_state(self) -> None:
        strategy = round_engine_of(self._strategy)

        def open_the_first_round() -> Tensor:
            if isinstance(strategy, InRounds) and not strategy.steps:  # a script may have loaded weights since it has begun
                strategy.open()
            return strategy.x

        self.attached.overwrite_weights(open_the_first_round)
        data = self._packed_state()
        self.ask(lambda member: member.offer_the_first_state(data))

    def _model_metadata(self) -> dict[str, str]:
        layout, world = self.attached.whole_layout, self._world
        shapes = hashlib.sha256(" ".join(f"{param.name} {list(param.shape)}" for param in layout.params).encode()).hexdigest()
        frozen = sha256_of_values(self.attached.weights.frozen())
        first = world.exchange_metadata({"frozen": frozen})[0]["frozen"]
        frozen = first if has_same_frozen_weights(self.attached.weights.frozen(), world) else frozen
        return {
            "the trained parameters": f"{len(layout.params)} with {layout.numel:,} entries, hash {shapes[:8]}",
            "the frozen weights": f"hash {frozen[:16]}",
        }

    # --- between steps -----------------------------------------------------------------------------------------------

    def end_step(self) -> None:
        """Runs after the status of every step, skipped ones too. If it loads a snapshot, :attr:`step` jumps."""
        member, ticks = self.member, self.attached.ticks
        if member is not None:
            member.close_the_step()
        self.recovery.after_step()
        if member is not None and self.recovery.failure:
            member.leave_as_unsound()
        self._make_overdue_ticks()
        duty = self.ask(ElasticMember.snapshot_duty)
        if duty == "load":
            self._load()
            self._make_overdue_ticks()
        elif duty == "write":
            data = self._packed_state()
            self.ask(lambda member: member.write_snapshot(data))
        if ticks is not None:
            ticks.agree_on_the_last_step()
            ticks.follow_the_runs_step()
        if member is not None:
            member.end_step()
        self._note_members()

    def _make_overdue_ticks(self) -> None:
        if (ticks := self.attached.ticks) is None or not ticks.has_overdue_ticks:
            return

        def make_them() -> Tensor:
            ticks.make_overdue_ticks()
            return self._strategy.x

        self.attached.overwrite_weights(make_them)

    def hand_over_the_result(self) -> None:
        """Uploads the trained weights for the owner of a private run, if this is the site that has served longest."""
        if not self.ask(lambda member: not member.log.is_cut_off and member.log.last.members[:1] == (member.log.worker,)):
            return
        names = {param.name for param in self.attached.whole_layout.params}
        self.attached.weights.reshard()
        parameters = self.attached.module.named_parameters()
        tensors = {name: gathered(each.detach()).to("cpu", copy=True).contiguous() for name, each in parameters if name in names}
        if not self.ask(lambda member: hand_over(member.log.run_state, member.log.worker, save(tensors, {"format": "pt"}))):
            logger.warning("the hub has not taken the result, so the run's owner lacks it: send the owner this site's weights")

    # --- snapshots ---------------------------------------------------------------------------------------------------

    @property
    def _has_the_optimizer(self) -> bool:
        """Whether a snapshot has the optimizer's state, because all workers make the same steps with it."""
        return self.attached.averages_gradients_in_step

    def _states(self) -> dict[str, Tensor]:
        """Returns the strategy's live tensors that a newcomer needs. Without an anchor, it copies this worker's model."""
        strategy = self._strategy
        if strategy.one_result:
            return strategy.shared
        return strategy.shared | ({} if strategy.replicated else strategy.local) | {"parameters": strategy.x}

    def _buffers(self) -> dict[str, Tensor]:
        module = self.attached.module
        persistent = () if self._world.is_private else module.state_dict(keep_vars=True).keys()  # they follow from its data
        return {f"buffer {name}": buffer for name, buffer in module.named_buffers() if name in persistent}

    def _state_bytes(self) -> int:
        strategy = self._strategy
        outline = self.attached.weights.outline(strategy.shared | ({} if strategy.one_result else {"parameters": strategy.x}))
        moments = 2 * outline["parameters"].nbytes if self._has_the_optimizer else 0
        return sum(each.nbytes for each in outline.values()) + moments

    def _settle(self) -> None:
        """Waits until all exchanges in flight have arrived."""
        self.ask(ElasticMember.wait_for_its_rounds)
        self.attached.weights.reshard()
        self._strategy.settle()

    def _packed_state(self) -> bytes:
        """Returns a snapshot of this worker's state; empty in a follower."""
        attached, is_leader = self.attached, self._world.shard_group.is_leader
        with attached.weights.live():
            self._settle()
            snapshot = {
                "state": attached.weights.gather(self._states()) | self._buffers(),
                "counts": asdict(attached.counts),
                "tick": attached.balancer.tick,
                "more": None if self._extras is None else self._extras.capture_extras(),
                "pace": attached.balancer.state(),
                "efforts": list(self.status.efforts),
            }
            if self._has_the_optimizer:
                snapshot["optimizer"] = whole_state(attached.optimizer, keeps=is_leader)
            return pack(snapshot) if is_leader else b""

    def _load(self) -> None:
        """Downloads a snapshot in the leader, and restores it in all processes. Restores nothing if this worker is cut off."""
        attached, shard_group = self.attached, self._world.shard_group
        with attached.weights.live():
            self._settle()
        live, buffers, tick, step = self._states(), self._buffers(), attached.balancer.tick, self.step
        large: dict[str, Any] = {"state": {}}  # stays in the leader

        def fetch(member: ElasticMember) -> dict[str, Any] | None:
            may_keep = not member.log.has_strayed
            if (snapshot := member.load_snapshot()) is None:
                return None
            large.update(state=in_dtypes_of(buffers, snapshot.pop("state")), optimizer=snapshot.pop("optimizer", None))
            refuse_other_states(attached.weights.outline(live) | buffers, large["state"], OTHER_RUN)
            return snapshot | {"buffers": {name: large["state"][name] for name in buffers}, "may_keep": may_keep}

        if (received := self.ask(fetch)) is None:
            return

        def restore() -> Tensor:
            restore_states(self._strategy, attached.weights.own_part(live, large["state"]), lambda: live)
            for name, buffer in buffers.items():
                buffer.copy_(received["buffers"][name])
            if not (received["may_keep"] and isinstance(self._strategy, ToleratesLateRounds) and self._strategy.rejoin()):
                self._strategy.join()
                if received["counts"]["steps"]:  # before the first step, all optimizers are fresh
                    attached.fresh_steps = 0
                self.status.forget()
            return self._strategy.x

        attached.overwrite_weights(restore)
        if self._has_the_optimizer:
            load_whole_state(attached.optimizer, lambda number: shard_group.from_leader(lambda: large["optimizer"][number]))
        self._go_on_from(received, step)
        self.ask(lambda member: member.note_the_load(tick, step, received["bytes"]))

    def _go_on_from(self, received: dict[str, Any], step: int) -> None:
        """Restores the counters, the balancer and the loop's extras from a snapshot that this worker has loaded at ``step``."""
        backlog = self._strategy.backlog if isinstance(self._strategy, ToleratesLateRounds) else None
        if not (is_ahead := backlog is not None and step > received["counts"]["steps"]):
            self.attached.counts.restore(received["counts"])
        if backlog is not None:
            backlog.late = self.step - received["tick"]
        self._strategy.context.validity.forget_steps()
        self.attached.balancer.restore(received["pace"], of_this_run=True)
        self.status.restore_efforts(received["efforts"])
        if self._extras is not None:
            self._extras.restore_extras(received["more"], is_ahead)


def _refuse_what_needs_more_than_means(strategy: Strategy) -> None:
    needs = list(strategy.config.needs()) if isinstance(strategy.config, StrategyConfig) else []
    if not (strategy.one_result or strategy.replicated):
        needs.append(Need(Capability.OTHERS_UPDATES, "this strategy", "without a common model, a newcomer copies a site's own"))
    with users_mistakes("strategy: "):
        refuse_unmet(needs, ONLY_MEANS)
