"""One worker's run, from the first exchange with the others to the summary. The loop around it is disttrain's or the user's own.

The order of calls: ``prepare``, ``begin``, ``record`` after each step, ``merge``, ``close``.
"""

import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from disttrain.checkpoint.resume import keeps_its_own, newest_agreed, refuse_other_number, refuse_other_run
from disttrain.checkpoint.saving import Saving
from disttrain.checkpoint.state import Best, KeptObjects, TrainingState
from disttrain.checkpoint.stopping import Stopping
from disttrain.checkpoint.store import CheckpointError, CheckpointStore, Snapshot
from disttrain.config import RunConfig, dump
from disttrain.data.shares import Change
from disttrain.driver.member import Member, TooLate
from disttrain.errors import UserError
from disttrain.log import logger
from disttrain.models.base import num_trainable
from disttrain.parameters import sha256_of, training_mode
from disttrain.process.rank_info import RankInfo
from disttrain.process.shutdown import DONE, STOPPED, StopRequest, leave, when_cut_off
from disttrain.process.start import be_deterministic
from disttrain.random import seed_model, seed_worker
from disttrain.recording.display import Display
from disttrain.recording.output import numbers, write_atomically
from disttrain.recording.recorder import Recorder
from disttrain.recording.summary import summary_of
from disttrain.recording.weights import export_weights
from disttrain.training.accounts import Clock, InterfaceCounter
from disttrain.training.agreement import Agreement
from disttrain.training.assembly import assemble, settle_buffers
from disttrain.training.dealer import Dealer
from disttrain.training.elastic import RidingAgreement, RoundsFile, ending_facts, wait_for_the_summary
from disttrain.training.meeting import Meeting, meet
from disttrain.training.rescue import forget_rescue, rescue
from disttrain.training.tracing import Tracing
from disttrain.worlds import ElasticWorld
from disttrain.worlds.traffic import all_reduce_wire_bytes

MOST_SKIPS = 20
"""The number of consecutive steps that may be skipped for non-finite gradients. After that, the run ends as diverged."""


class Session:
    """Drives one worker through a run. Its constructor connects the worker to the others and opens the run folder.

    ``choose`` replaces settings such as a model's branch on the hub, which need all workers; it returns the same on each.

    Attributes:
        stopping: decides which step is the last.
        emulated: whether compute is emulated, so that there is neither a loss nor a result.
        own: names a script's own model and data; empty if the config has them.
    """

    def __init__(
        self,
        config: RunConfig,
        info: RankInfo,
        stop_request: StopRequest,
        choose: Callable[[RunConfig, Meeting], RunConfig] = lambda config, _: config,
    ) -> None:
        if config.training.deterministic:
            be_deterministic()
        meeting = meet(config, info)
        config = choose(config, meeting)
        self.config, self.folder, self.device = config, meeting.folder, meeting.world.device
        self._settings = config.model_dump(mode="json")
        self.world = world = meeting.world
        self.strategy, self._resumes = config.build_strategy(), meeting.resumes
        self.display = Display(config.training.steps, self.world.leads, self.folder.logs / "console.log")
        self.strategy.tell = lambda text: self.display.say(text)  # another display may take over
        self.emulated, self.should_stop = config.launch.emulated_step_time is not None, False
        planned_end = min(config.training.steps, config.training.stop_after or sys.maxsize)
        self.stopping = Stopping(stop_request, self.folder.path / f".stop-{meeting.token}", self.strategy.lockstep, planned_end)
        self._store = CheckpointStore(self.folder.checkpoints, world.rank, meeting.members, meeting.token, config.checkpoint.keep)
        if self._store.leads and world.rank < world.size:  # a newcomer would remove what others are writing
            self._store.forget_leftovers()
        every, timeout = config.checkpoint.every, config.launch.timeout
        self._saving = Saving(self._store, self.stopping, every, timeout, self._capture, self._warn)
        self._tracing = Tracing(config.recording, world, self.folder, meeting.token, self._warn)
        self._clock, self._interface = Clock(world.traffic), InterfaceCounter(config.launch.interface)
        self._recorder: Recorder | None = None
        self._merged_at: int | None = None
        self._member: Member | None = None
        self._merged_with_others = False
        self._earlier_tokens = 0  # of an elastic run, before it was last started
        self._is_closed = False
        self._recorded, self._extra, self.own = 0, dict[str, float](), dict[str, str]()
        self.kept, self._best = KeptObjects(), Best(config.checkpoint.best or "")
        seed_model(config.training.seed)

    # --- before training ---------------------------------------------------------------------------------------------

    def prepare(
        self, module: nn.Module, optimizer: Optimizer | None = None, scaler: torch.amp.GradScaler | None = None
    ) -> tuple[nn.Module, Optimizer]:
        """Puts strategy, schedule and clipping around a module and its optimizer (None: the config's)."""
        if hasattr(self, "attached"):
            raise RuntimeError("prepare() was called already; put what is trained together into one module")
        self.config.initialise(module)
        self.attached = assemble(self.config, self.strategy, self.world, module, optimizer, scaler)
        self._state = TrainingState(self.attached, self.world.rank, self.kept)
        self.dealer = Dealer(self.config, self.attached, self.folder, self._tell)
        self.attached.pace.aside = lambda: sum(self._clock.aside.values())
        if isinstance(self.world, ElasticWorld):
            self._become_member(self.world)
        self._start_counting()
        if self.strategy.warning:
            self._warn(self.strategy.warning)
        seed_worker(self.config.training.seed, self.world.rank)
        return self.attached.model, self.attached.optimizer

    def _become_member(self, world: ElasticWorld) -> None:
        self._member = member = Member(self.attached, world)
        member.capture_more = lambda: (
            self._earlier_tokens, self._clock.seconds, self._best.found, self.kept.capture(), self.dealer.shares.changes
        )  # fmt: skip
        member.restore_more = self._go_on_from
        member.listen(self.stopping.asked, stops_all=bool(world.log.run_state.spec.config) and world.log.is_neighbour(0))
        world.on_record = RoundsFile(world, self.folder).note

    def _go_on_from(self, more: tuple[int, float, dict[str, Any], dict[str, Any], list[Change]]) -> None:
        """Takes over another worker's accounts, together with its snapshot."""
        self._earlier_tokens, seconds, self._best.found, kept, changes = more
        self.dealer.adopt(changes)
        self.kept.restore(kept, self.attached.optimizer)
        self._clock.jump_to(seconds)

    def _start_counting(self) -> None:
        self._agreement: Agreement | RidingAgreement
        if self._member is None:
            every = self.config.recording.log_every
            self._agreement = Agreement(self.strategy, every, self.stopping.at, self.step, lambda: self.dealer.weight)
        else:
            self._agreement = RidingAgreement(self._member)
        self._recorded = self.step
        self._clock.start(self.step)

    def begin(self) -> None:
        """Resumes from the newest complete checkpoint, if the run is to be continued, and opens the records."""
        if self._resumes and (self._member is None or self._member.log.is_founder):
            step = newest_agreed(self._store, self.world, self._warn)
            if step is None:
                self.display.say(f"nothing to continue in {self.folder.path}: a new run begins")
            else:
                self._restore(step)
        if self._member is not None:
            self._join(self._member)
        self._open_records(self.step)
        self.dealer.prepare()
        self._clock.start(self.step)
        self._tracing.begin(self.step)
        if self._member is not None:
            self._keep_up()
            self._member.world.begin()
        elif not self.emulated:
            when_cut_off(self._rescue)

    def _rescue(self) -> str:
        return "" if self._is_closed else rescue(self.attached, self._store)

    def _restore(self, step: int) -> None:
        snapshot = self._store.load(step, fresh=self._capture)
        shared, own, steps = snapshot.shared, snapshot.own, self.config.training.steps
        for key, old, new in refuse_other_run(shared["config"], self._settings, self.config.strategy, self.world.elastic):
            self.display.say(f"note: {key} is {new} now, was {old}")
        if shared["workers"] != self.world.size and not self.world.elastic:
            refuse_other_number(self.config, self.strategy, shared["workers"], self.world.size)
        try:
            adopts = not keeps_its_own(snapshot, self._settings, self.strategy, self.world.size)
            dealt_anew = self.strategy.replicated and self._state.optimizer_state.has_other_owners(shared["optimizer"])
            everybody = self._store.load_everybody(step) if adopts or dealt_anew else ()
            self._state.restore(snapshot, everybody, adopts)
            for adjust in own.get("adjustments", ()):  # left by the migration of an earlier release's checkpoint
                adjust(self.attached)
        except (CheckpointError, ValueError) as error:
            raise UserError(str(error)) from error
        if self.step > steps:
            raise UserError(f"the checkpoint is of step {self.step}, beyond training.steps={steps}")
        self._clock.go_on_from(shared["tokens"], shared["seconds"])
        self._clock.restore(own["clock"])
        self._interface.restore(own["interface"])
        self.attached.seconds = own["optimizer_seconds"]
        self._best.found = shared["best"]
        self.dealer.restore(shared, own)
        if shared["early"]:
            self.stopping.wish = shared["early"]
            self.stopping.interrupt(self.step, finished=True)
        self._start_counting()
        if own["worker"] == self.world.rank:
            self._agreement.own.add(*own["own_loss"])
            self._agreement.loss.add(*own["unlogged_loss"])
        elif self.world.elastic:
            self.strategy.join()
        self.should_stop = self.step >= self.stopping.at
        self._saving.last = self.step
        # Workers without lockstep may have stopped at different steps.
        self._saving.not_until = int(self.world.gather(torch.tensor([[self.step]])).max())
        self.display.say(f"continuing from step {step} of {self._store.directory}")

    def _join(self, member: Member) -> None:
        """Takes this worker's place in an elastic run. A newcomer gets the run's state, or ends if it has come too late."""
        self._earlier_tokens = self._clock.tokens
        try:
            member.begin()
        except UserError as error:
            if not isinstance(error, TooLate) and not self.stopping.asked():
                raise
            print(f"disttrain: {error}", flush=True)
            leave(DONE if isinstance(error, TooLate) else STOPPED)
        self._recorded = self.step
        self.should_stop = self.step >= self.stopping.at

    def pass_step(self) -> None:
        """Makes a step without training, in which the strategy only follows the other workers."""
        optimizer: Any = self.attached.optimizer
        optimizer.step(*[lambda: torch.zeros(1)] * self.strategy.forward_only)

    # --- during training ---------------------------------------------------------------------------------------------

    @property
    def step(self) -> int:
        """The number of steps made so far. Raises a UserError before prepare()."""
        if not hasattr(self, "attached"):
            raise UserError("call prepare() first: it makes the optimizer whose steps are counted")
        return self.attached.counts.steps

    def record(self, loss: Tensor | float | None, tokens: int = 0, log: bool = False, **metrics: float) -> None:
        """Ends a step, after ``optimizer.step()``: exchanges facts with the other workers, logs, saves, and may end the run.

        Args:
            loss: this worker's mean loss, None if it has not trained. The record has the workers' mean if they meet in every
                step, else worker 0's own.
            tokens: the tokens on which this worker trained in this step; the record counts them for all workers.
            log: write a record of this step, whatever ``recording.log_every`` says; the same on all workers.
            metrics: further numbers for the next record, such as ``validation_loss``.
        """
        step = self.step
        if step == self._recorded:
            raise UserError(f"record() ends a step: call it once after each optimizer.step() (step {step} was recorded already)")
        self.dealer.leave_alone("the script has batches of its own: give run.shard() a data set with a length")
        self._extra |= numbers(metrics)
        if self._best.beaten_by(self._extra.get(self._best.metric), step) and self._recorder is not None:
            with self.evaluating() as module:
                export_weights(module, self.folder.best_weights)
        if isinstance(loss, Tensor):
            loss = loss.detach().double() if loss.is_cuda else loss.item()
        if self._member is None:
            self._clock.tokens += self.dealer.tokens_of_all(tokens)
        elif self.world.rank not in self.dealer.deal.idle:
            self._member.count(loss, tokens)
        self._end_step(loss, log)
        self._keep_up()

    def _keep_up(self) -> None:
        """Passes the steps that the other workers of an elastic run have made without this one."""
        while self._member is not None and self._member.is_behind and not self.should_stop:
            self.attached.pass_update()
            self._end_step(None, log=False)

    def _end_step(self, loss: Tensor | float | None, log: bool) -> None:
        self._agreement.step(self.step, loss, self.stopping.asked(), log, bool(self.stopping.wish))
        step, counts = self.step, self.attached.counts  # only now, because a snapshot may have changed them
        self._recorded = step
        self.dealer.prepare()
        if self._member is not None:
            self._clock.tokens = self._earlier_tokens + self._member.tokens
        if counts.consecutive_skips >= MOST_SKIPS:
            raise RuntimeError(f"diverged: the gradients have not been finite for {MOST_SKIPS} steps, up to step {step}")
        if counts.updates == 1:
            self._state.optimizer_state.capture()  # refuses at once what no checkpoint could hold
        if self._agreement.stop:
            self.stopping.interrupt(step, self._agreement.finished)
        self._tracing.end_step(step)
        if not self.should_stop:  # otherwise the loop ignores it
            self._log_and_save(step, log)

    def _log_and_save(self, step: int, log: bool) -> None:
        has_only_followed = self._member is not None and not log and not self._member.has_trained
        if has_only_followed:
            self._clock.lap(step)  # these steps say nothing about the speed
        elif (log or step % self.config.recording.log_every == 0) and step < self.stopping.at:
            self._log()  # close() writes the last record, which may hold more metrics
        if self._saving.due(step) and self._saves():
            with self._clock.during("checkpoint"):
                self._saving.save(step)
        self._saving.settle()
        self.should_stop = step >= self.stopping.at
        if self.should_stop and not self.stopping.lockstep:
            self._saving.wait_for_the_others(step)

    def _saves(self) -> bool:
        """Whether this worker has a part in a checkpoint now. In an elastic run, its neighbours may not count on it."""
        if self._member is None:
            return True
        self.strategy.settle()  # so that all have been through the same rounds
        return self.world.rank in self._store.members()

    @contextmanager
    def evaluating(self) -> Iterator[nn.Module]:
        """Inside this context, the module holds the weights that the strategy would export now, and is in evaluation mode."""
        module = self.attached.module
        with self._clock.during("evaluation"), training_mode(module, False), self.attached.exported(), torch.no_grad():
            yield module

    # --- after training ----------------------------------------------------------------------------------------------

    @property
    def completed(self) -> bool:
        """Whether the run has made all its steps, and no worker was stopped before; or the workers have called it finished."""
        if self._member is not None and self._member.log.is_cut_off and not self._merged_with_others:
            return False
        return bool(self.stopping.early) or (self.step >= self.config.training.steps and not self.stopping.apart)

    def merge(self, batches: Iterator[Any] | None = None) -> None:
        """Turns the live parameters into the run's result. A stopped run's result is the model that it would validate now."""
        if not self.completed:
            if self._saves():
                self._saving.leave(self.step)
            self.attached.take(self.strategy.evaluation)
        else:
            self._merge_parameters()
            self.attached.undo_drift()
            own = {name: buffer[None] for name, buffer in self.attached.module.named_buffers()}
            settle_buffers(self.config.strategy.buffers, self.attached.module, own, self.world, batches)

    def _merge_parameters(self) -> None:
        """Lets the strategy make its last exchanges, unless it has made them already."""
        if self._merged_at != self.step:
            self._merged_at = self.step
            self.attached.take(self.strategy.finish)
            self._note_merge()

    def _note_merge(self) -> None:
        """A worker that was cut off in the last exchanges has not got the run's result. It counts as stopped."""
        self._merged_with_others = self._member is not None and not self._member.log.is_cut_off
        if not self.completed:
            self.stopping.interrupt(self.step)

    def close(self, **metrics: float) -> dict[str, Any]:
        """Writes the last record, the weights and the summary; returns the summary. From then on, ``model.module`` is whole."""
        summary = self._write_results(metrics)
        if self._member is not None:
            self._member.say_goodbye(is_done=self.step >= self.stopping.at)
        return summary

    def _write_results(self, metrics: dict[str, float]) -> dict[str, Any]:
        self._extra |= numbers(metrics)
        self._tracing.write_part()
        module = self.attached.detach()
        self._is_closed = True
        weights_sha256 = None if self.emulated else sha256_of({name: p.detach() for name, p in module.named_parameters()})
        if isinstance(self.world, ElasticWorld):
            wait_for_the_summary(self.world)
        self._take_over()
        if self._recorder is None:
            return {}
        if self._recorder.last.get("step") != self.step:
            self._log()
        self.stopping.over()
        if self._best.beaten_by(self._recorder.last.get(self._best.metric), self.step):
            export_weights(module, self.folder.best_weights)
        summary = self._summary(module, self._recorder.last) | {"weights_sha256": weights_sha256}
        if not self.emulated:
            export_weights(module, self.folder.weights)
        if self.completed:
            forget_rescue(self.folder.path, self.config.training.initial_weights)
        self._tracing.join(self._store.members())
        self._recorder.finish(summary, self.display.unit)
        return summary

    # --- state and records -------------------------------------------------------------------------------------------

    def _capture(self) -> Snapshot:
        shared = {
            "workers": self.world.size,
            "members": self._store.members() if self.world.elastic else self.world.members,
            "config": self._settings,
            "tokens": self._clock.tokens,
            "seconds": self._clock.seconds,
            "early": self.stopping.early,
            "best": self._best.found,
            "shares": self.dealer.shares.changes,
        }
        own = {
            "clock": self._clock.state(),
            "interface": self._interface.counts(),
            "optimizer_seconds": self.attached.seconds,
            "own_loss": self._agreement.own.state(),
            "unlogged_loss": self._agreement.loss.state(),
            "pass_size": self.dealer.pass_size.most,
        }
        return self._state.capture(shared, own)

    def _open_records(self, step: int) -> None:
        if not self.world.leads:
            return
        self._recorder = Recorder(self.folder, self.display, self._settings, step)
        if self._recorder.last.get("step") == step:
            self._agreement.loss.take()  # the stopped run has logged it already
        write_atomically(self.folder.config, dump(self.config))

    def _take_over(self) -> None:
        """Makes this worker write for its host if the one that did so is lost, or stop writing if it was that one itself."""
        leads = self.world.leads
        if leads == (self._recorder is not None):
            return
        self.display.close()
        before, self.display = self.display, Display(self.config.training.steps, leads, self.folder.logs / "console.log")
        self.display.unit = before.unit
        self._recorder = None
        self._open_records(self.step - 1)

    def _log(self) -> None:
        """Writes a record. Every worker takes the loss, so that all reset their means together."""
        has_passed = not self._agreement.loss.count  # all steps since the last record
        loss, extra, self._extra = self._agreement.loss.take(), self._extra, {}
        self._take_over()
        if self._recorder is None:
            return
        speed, step_seconds = self._clock.lap(self.step)
        counts = self.attached.counts
        record = {
            "step": self.step,
            "loss": self._agreement.metrics.get("mean_loss", loss) if has_passed else loss,
            "learning_rate": self.attached.learning_rate,
            "tokens_per_second": speed,
            # On a GPU, the host's clock sees the kernels' launch and not their work.
            "optimizer_seconds": None if self.device.type == "cuda" else self.attached.seconds,
            "gradient_norm": self.attached.gradient_norm,
            "skipped_steps": counts.steps - counts.updates,
            **self._totals(),
            **self._clock.aside,
            **self._agreement.metrics,
            **self.strategy.metrics,
            **({"compute": "emulated"} if self.emulated else {}),
        }
        self._recorder.log(record, step_seconds * (self.config.training.steps - self.step), extra)

    def _summary(self, module: nn.Module, last: dict[str, Any]) -> dict[str, Any]:
        ddp_wire_bytes = self.step * all_reduce_wire_bytes(4 * num_trainable(module), self.world.size)
        comparable = self.world.members == list(range(self.world.size))  # 0 bytes: nothing to compare, for DDP's workers stay
        return summary_of(self.completed, self.step, last, module, self.device) | {
            "workers": len(self.world.members),
            "ddp_wire_bytes": ddp_wire_bytes if comparable else 0,
            "optimizer": type(self.attached.keeper).__name__,
            "strategy": self.config.strategy.name,
            "compute": "emulated" if self.emulated else "real",
            "best": {"metric": self._best.metric} | self._best.found if self._best.metric else None,
            "ended_early": self.stopping.early or None,
            **{f"own_{part}": name for part, name in self.own.items()},
            **self._totals(),
            **self.dealer.facts(),
            **(ending_facts(self.world, self.completed) if isinstance(self.world, ElasticWorld) else {}),
        }

    def _totals(self) -> dict[str, Any]:
        traffic = self.world.traffic
        traffic.count_stalls()
        return {
            "tokens": self._clock.tokens,
            "seconds": self._clock.seconds,
            "payload_bytes": traffic.payload_bytes,
            "wire_bytes": traffic.wire_bytes,
            "exposed_seconds": traffic.exposed_seconds,
            **self._interface.counts(),
        }

    def _tell(self, text: str) -> None:
        """Says something on this worker's own console, also if it does not lead."""
        (self.display.say if self.world.leads else logger.info)(text)

    def _warn(self, text: str) -> None:
        self.display.say(f"warning: {text}")
