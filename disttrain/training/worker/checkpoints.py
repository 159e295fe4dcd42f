"""Connects a ``Session`` to its checkpoints: whether to save, how to resume, and what the session adds to the saved state.

`training/checkpoint/` handles model, optimizer, strategy and files. This module adds the config, the clock, the losses and the
shares, both to checkpoints and to the snapshot that a newcomer to an elastic run loads.
"""

import shutil
from contextlib import suppress
from functools import partial
from typing import Any

import torch

from disttrain.compression.base import all_finite
from disttrain.core.dtensors import shard_of
from disttrain.core.errors import UserError
from disttrain.core.versions import migration
from disttrain.driver.accounts import Account
from disttrain.elastic_runs.driver.account import ElasticAccount, elastic_of
from disttrain.elastic_runs.driver.member import ElasticMember
from disttrain.strategies.restoring import rearrange
from disttrain.strategies.roles import rounds_of
from disttrain.training.builtin_loop.passes import PassSize
from disttrain.training.checkpoint.finding import Found, find, lacking_text
from disttrain.training.checkpoint.resume import keeps_its_own, newest_agreed, refuse_other_run, states_to_adopt
from disttrain.training.checkpoint.saving import Saving
from disttrain.training.checkpoint.state import KeptObjects, TrainingState
from disttrain.training.checkpoint.stopping import Stopping
from disttrain.training.checkpoint.store import CheckpointError, CheckpointStore, Manifest, Snapshot
from disttrain.training.checkpoint.tally import Tally
from disttrain.training.worker.handshake import HOST_SETTINGS
from disttrain.training.worker.results import Results
from disttrain.worlds import World

STUCK_STEPS = 3
"""After so many steps in a row with non-finite gradients, the run has probably diverged."""


class Checkpoints:
    """Captures and restores the state of one worker's run. ``saving`` decides when to save, and writes the files.

    The loop's thread calls all methods, and all processes of a sharded worker must make the same calls.
    """

    def __init__(
        self,
        store: CheckpointStore,
        account: Account,
        results: Results,
        stopping: Stopping,
        kept: KeptObjects,
        pass_size: PassSize,
        state: TrainingState,
    ) -> None:
        self._store, self._account, self._results, self._stopping = store, account, results, stopping
        self._kept, self._pass_size = kept, pass_size
        self._config, self._attached, self._world = results.config, account.attached, account.world
        self.state = state
        every, timeout = self._config.checkpoint.every, self._config.launch.timeout
        world = self._world
        tally = Tally(world.rank, world.size) if world.size > 1 and not world.elastic and world.shard_group.is_leader else None
        self.saving = Saving(store, stopping, every, timeout, self._capture, results.warn_locally, tally)

    def takes_part(self) -> bool:
        """Returns whether this worker must write a part of a checkpoint now. An elastic run may have saved without it."""
        if (elastic := elastic_of(self._account)) is None:
            return True
        self._attached.flush()  # so that all have been through the same rounds, unless these are late
        return elastic.ask(self._is_expected)

    def _is_expected(self, member: ElasticMember) -> bool:
        """Returns whether the workers that share this worker's folder expect its part of the checkpoint."""
        log = member.log
        if member.ticks is not None and not log.is_cut_off and member.step < self._stopping.at:
            present = log.run_state.present
            if log.run_state.newest.step <= member.step or log.worker in present:
                return True  # the folder's leader may count it as a member already
            if any(map(log.is_neighbour, present)):
                return False  # the folder's other workers have saved without this one
        return self._world.rank in self._store.members()

    def is_worth_saving(self, step: int) -> bool:
        """Returns False if a diverging run would replace its sound checkpoints. Raises if the weights are not finite."""
        attached, strategy = self._attached, self._attached.strategy
        if self._world.elastic and strategy.one_result:  # the guards keep its anchor sound
            return True
        shard_group, trained = (
            self._world.shard_group,
            (shard_of(each) for each in attached.module.parameters() if each.requires_grad),
        )
        if shard_group.any(not all(all_finite(each.flatten()) for each in trained)):
            # A guard will put this site back on the common model. But the leader would wait for any other worker's part.
            if self._world.elastic and shard_group.from_leader(lambda: self._store.leads) and step < self._stopping.at:
                return False
            self.saving.finish()  # the last sound checkpoint may still be on its way to the disk
            sound = f"the checkpoint of step {steps[0]} is kept" if (steps := self._store.steps()) else "there is no checkpoint"
            raise RuntimeError(f"diverged: after {step} steps the weights are not finite any more; {sound}")
        is_stuck = strategy.replicated and attached.counts.consecutive_skips >= STUCK_STEPS
        return step >= self._stopping.at or not is_stuck or "GradScaler" in self._kept.capture()

    def _capture(self) -> Snapshot:
        account, attached, world = self._account, self._attached, self._world
        shared = {
            "workers": world.size,
            "members": self._store.members() if world.elastic else world.members,
            "config": self._results.settings,
            "tokens": account.clock.tokens,
            "seconds": account.clock.seconds,
            "early": self._stopping.early,
            "best": self._results.best.found,
            "shares": attached.balancer.table.shares,
        }
        own = {
            "clock": account.clock.state(),
            "interface": account.interface.counts(),
            "optimizer_seconds": attached.seconds,
            "own_loss": attached.status.own.state(),
            "unlogged_loss": attached.status.loss.state(),
            "pass_size": self._pass_size.most,
        }
        return self.state.capture(shared, own)

    def resume(self) -> None:
        """Restores the newest checkpoint that is complete, or else the newest with weights, if there is one."""
        world, store = self._world, self._store
        fields = world.once(self._find)
        if fields is None:
            self._results.say(f"nothing to continue in {self._results.folder.path}: a new run begins")
            return
        found = Found(*fields)
        manifest = found.manifest(store)
        snapshot = manifest.snapshot(found.source, fresh=self._capture)
        if self._config.shards_in_groups and "parts" not in snapshot.own:
            snapshot = migration("group_shards").as_one_worker(manifest, found.group, self._attached, self._capture)
        self._restore_training(manifest, found, snapshot)
        self._restore_account(snapshot.shared, snapshot.own)
        self.saving.last, self.saving.counting = self._account.step, found.step
        world.shard_group.any(False)  # after this and the next exchange, all processes have read their files
        # Workers without lockstep may have stopped at different steps.
        self.saving.not_until = int(world.gather(torch.tensor([[self._account.step]], device="cpu")).max())
        if store.leads:
            store.mark(found.step)
            shutil.rmtree(store.fetched_folder, ignore_errors=True)
        self._results.say(f"continuing from step {found.step} of {store.directory}")

    def _find(self, world: World) -> list[Any] | None:
        """Returns the fields of what is ``Found``. It runs in the worker's leader alone."""
        store, warn = self._store, self._results.warn
        if not world.elastic:
            rounds = rounds_of(self._attached.strategy)
            found = find(store, world, rounds.group_size, warn, rounds.rank_order)
            return None if found is None else list(found)
        if (step := newest_agreed(store, world, warn)) is None:
            return None
        manifest = Manifest.read(store.path(step))
        return list(Found(step, manifest.format, manifest.saved_worker(store.rank)))

    def set_aside(self, member: ElasticMember) -> None:
        """Checks whether a newcomer's newest checkpoint has rounds that the run lacks, because the run's will replace it."""
        store = self._store
        if store.leads and (steps := store.steps()):
            with suppress(CheckpointError):  # a damaged one has nothing to lose
                manifest = Manifest.read(store.path(steps[0]))
                own = manifest.content(manifest.own_file(store.rank), lazily=True)
                member.lineage.set_aside(own.get("driver", {}), [manifest.folder])

    def _refuse_another_run(self, shared: dict[str, Any], found: Found) -> None:
        """The saved settings are those of a folder's leader. Where hosts may differ, only that host compares them."""
        config, world = self._config, self._world
        is_from_this_host = found.source == world.rank and not found.fetched
        ignored: tuple[str, ...] = () if is_from_this_host or world.elastic else (*HOST_SETTINGS, "model.path")
        if config.training.own_data and not (self._store.leads and (is_from_this_host or world.elastic)):
            ignored = (*ignored, "data.")
        has_other_workers = world.elastic or shared["workers"] != world.size
        settings = self._results.settings
        for key, old, new in refuse_other_run(shared["config"], settings, config.strategy, has_other_workers, ignored):
            self._results.say(f"note: {key} is {new} now, was {old}")

    def _tell_what_changes(self, num_saved: int, found: Found, reset_by_the_strategy: str) -> None:
        size, resets = self._world.size, [reset_by_the_strategy] if reset_by_the_strategy else []
        causes = [f"the checkpoint is of {num_saved} workers, and this run has {size}"] if num_saved != size else []
        if found.lost:
            causes.append(lacking_text(found.lost))
        if found.lost or size > num_saved:
            resets.append("a worker without files begins with another one's, and with random numbers of its own")
        if size != num_saved and self._config.partition.name != "none":
            resets.append("the samples are partitioned anew")
        if (causes or resets) and not self._world.elastic:
            cause = ", and ".join(causes) or "the groups or the settings have changed"
            self._results.say(f"note: {cause}. So {'; '.join(resets) or 'the samples are divided anew, and nothing is reset'}")

    def _restore_training(self, manifest: Manifest, found: Found, snapshot: Snapshot) -> None:
        config, settings, strategy, world = self._config, self._results.settings, self._attached.strategy, self._world
        world.shard_group.from_leader(lambda: self._refuse_another_run(snapshot.shared, found))
        try:
            rearrange(
                self._attached.strategy, snapshot.own.get("driver", {}), None if world.elastic else snapshot.shared["workers"]
            )
            has_states = bool(strategy.local) or not strategy.replicated
            adopts = (bool(found.lost) and has_states) or not keeps_its_own(snapshot, settings, strategy, world.size)
            to_adopt = partial(states_to_adopt, manifest, found, snapshot, strategy) if adopts else None
            reset = self.state.load(manifest, snapshot, to_adopt)
            self._tell_what_changes(snapshot.shared["workers"], found, reset)
            for adjust in snapshot.own.get("adjustments", ()):  # left by the migration of an earlier release's checkpoint
                adjust(self._attached)
        except (CheckpointError, ValueError) as error:
            raise UserError(str(error)) from error
        if self._account.step > config.training.steps:
            raise UserError(f"the checkpoint is of step {self._account.step}, beyond training.steps={config.training.steps}")

    def _restore_account(self, shared: dict[str, Any], own: dict[str, Any]) -> None:
        account, attached, world = self._account, self._attached, self._world
        account.clock.resume_totals(shared["tokens"], shared["seconds"])
        account.clock.restore(own["clock"])
        account.interface.restore(own["interface"])
        attached.seconds = own["optimizer_seconds"]
        if note := self._results.best.restore(shared["best"], shared["config"].get("checkpoint", {}).get("best")):
            self._results.say(f"note: {note}")
        same_batch = shared["config"]["training"]["batch_size"] == self._config.training.batch_size
        keeps_shares = same_batch and shared["workers"] == world.size
        self._pass_size.most = own.get("pass_size", 0) if keeps_shares else 0
        attached.balancer.restore_shares(shared.get("shares", ()) if keeps_shares else ())
        if shared["early"]:
            self._stopping.wish = shared["early"]
            self._stopping.interrupt(account.step, finished=True)
        if own["worker"] == world.rank:
            attached.status.own.add(*own["own_loss"])
            attached.status.loss.add(*own["unlogged_loss"])
        elif world.elastic:
            with attached.weights.live():
                attached.strategy.join()

    # --- what a newcomer to an elastic run gets, together with a snapshot ---------------------------------------------

    def capture_extras(self) -> Any:
        account, shares = self._account, self._attached.balancer.table.shares
        assert isinstance(account, ElasticAccount)
        if self._world.is_private:
            return None, account.clock.seconds, None, self._kept.capture_schedules(), shares
        return account.earlier_tokens, account.clock.seconds, self._results.best.found, self._kept.capture(), shares

    def restore_extras(self, extras: Any, is_ahead: bool = False) -> None:
        """Restores the result of :meth:`capture_extras`. A worker that ``is_ahead`` of the snapshot keeps its schedulers."""
        tokens, seconds, best, kept, shares = extras
        assert isinstance(self._account, ElasticAccount)
        if not self._world.is_private:
            self._account.earlier_tokens = tokens
            self._results.best.found = best
        self._attached.balancer.restore_shares(shares, of_this_run=True)
        if not is_ahead:
            self._kept.restore(kept, self._attached.optimizer)
        self._account.clock.jump_to(seconds)
