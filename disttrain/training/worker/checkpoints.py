"""Connects a ``Session`` to its checkpoints: whether to save, how to resume, and what the session adds to the saved state.

`training/checkpoint/` handles model, optimizer, strategy and files. This module adds the config, the clock, the losses and the
shares, both to checkpoints and to the snapshot that a newcomer to an elastic run loads.
"""

from contextlib import suppress
from typing import Any

import torch

from disttrain.compression.base import all_finite
from disttrain.core.errors import UserError
from disttrain.core.parameters import shard_of
from disttrain.driver.elastic.member import ElasticMember
from disttrain.training.builtin_loop.passes import PassSize
from disttrain.training.checkpoint.resume import keeps_its_own, newest_agreed, refuse_other_number, refuse_other_run
from disttrain.training.checkpoint.saving import Saving
from disttrain.training.checkpoint.state import KeptObjects, TrainingState
from disttrain.training.checkpoint.stopping import Stopping
from disttrain.training.checkpoint.store import CheckpointError, CheckpointStore, Manifest, Snapshot
from disttrain.training.config.load import with_defaults
from disttrain.training.worker.accounts import Account
from disttrain.training.worker.results import Results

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
        self.saving = Saving(store, stopping, every, timeout, self._capture, results.warn)

    def takes_part(self) -> bool:
        """Returns whether this worker must write a part of a checkpoint now. An elastic run may have saved without it."""
        if (elastic := self._account.elastic) is None:
            return True
        self._attached.settle()  # so that all have been through the same rounds, unless these are late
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
        site, trained = self._world.site, (shard_of(each) for each in attached.module.parameters() if each.requires_grad)
        if site.any(not all(all_finite(each.flatten()) for each in trained)):
            # A guard will put this site back on the common model. But the leader would wait for any other worker's part.
            if self._world.elastic and site.from_leader(lambda: self._store.leads) and step < self._stopping.at:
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
        """Restores the newest checkpoint that is complete, if there is one."""
        step = self._world.once(lambda world: newest_agreed(self._store, world, self._results.warn))
        if step is None:
            self._results.say(f"nothing to continue in {self._results.folder.path}: a new run begins")
            return
        snapshot = self._store.load(step, fresh=self._capture)
        self._restore_training(snapshot, step)
        self._restore_account(snapshot.shared, snapshot.own)
        self.saving.last = self._account.step
        # Workers without lockstep may have stopped at different steps.
        self.saving.not_until = int(self._world.gather(torch.tensor([[self._account.step]], device="cpu")).max())
        self._results.say(f"continuing from step {step} of {self._store.directory}")

    def set_aside(self, member: ElasticMember) -> None:
        """Checks whether a newcomer's newest checkpoint has rounds that the run lacks, because the run's will replace it."""
        store = self._store
        if store.leads and (steps := store.steps()):
            with suppress(CheckpointError):  # a damaged one has nothing to lose
                manifest = Manifest.read(store.path(steps[0]))
                own = manifest.content(manifest.own_file(store.rank), lazily=True)
                member.lineage.set_aside(own.get("driver", {}), [manifest.folder])

    def _refuse_another_run(self, shared: dict[str, Any]) -> None:
        config, settings, world = self._config, self._results.settings, self._world
        if config.training.own_data and not self._store.leads:  # the saved data are the leader's, which compares them
            settings = settings | {"data": with_defaults(shared["config"])["data"]}
        for key, old, new in refuse_other_run(shared["config"], settings, config.strategy, world.elastic):
            self._results.say(f"note: {key} is {new} now, was {old}")
        if shared["workers"] != world.size and not world.elastic:
            refuse_other_number(config, self._attached.strategy, shared["workers"], world.size)

    def _restore_training(self, snapshot: Snapshot, step: int) -> None:
        config, settings, strategy, world = self._config, self._results.settings, self._attached.strategy, self._world
        world.site.from_leader(lambda: self._refuse_another_run(snapshot.shared))
        try:
            self._attached.rearrange(snapshot.own.get("driver", {}))
            self.state.load(self._store, step, snapshot, adopts=not keeps_its_own(snapshot, settings, strategy, world.size))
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
        self._results.best.found = shared["best"]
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
            with attached.live():
                attached.strategy.join()

    # --- what a newcomer to an elastic run gets, together with a snapshot ---------------------------------------------

    def capture_extras(self) -> Any:
        account, shares = self._account, self._attached.balancer.table.shares
        if self._world.is_private:
            return None, account.clock.seconds, None, self._kept.capture_schedules(), shares
        return account.earlier_tokens, account.clock.seconds, self._results.best.found, self._kept.capture(), shares

    def restore_extras(self, extras: Any, is_ahead: bool = False) -> None:
        """Restores the result of :meth:`capture_extras`. A worker that ``is_ahead`` of the snapshot keeps its schedulers."""
        tokens, seconds, best, kept, shares = extras
        if not self._world.is_private:
            self._account.earlier_tokens = tokens
            self._results.best.found = best
        self._attached.balancer.restore_shares(shares, of_this_run=True)
        if not is_ahead:
            self._kept.restore(kept, self._attached.optimizer)
        self._account.clock.jump_to(seconds)
