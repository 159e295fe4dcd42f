"""One worker's run, from the first exchange with the others to the summary. The loop around it is disttrain's or the user's own.

The order of calls: ``prepare``, ``begin``, ``record`` after each step, ``merge``, ``close``.
"""

import sys
from collections.abc import Callable, Iterator, Mapping
from contextlib import AbstractContextManager, contextmanager
from pathlib import Path
from typing import Any

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from disttrain.checkpoint.state import KeptObjects, TrainingState
from disttrain.checkpoint.stopping import Stopping
from disttrain.checkpoint.store import CheckpointStore
from disttrain.config import RunConfig
from disttrain.driver.attachment import Attachment
from disttrain.driver.buffers import settle_buffers
from disttrain.driver.member import Diverged, TooLate, wait_for_the_summary
from disttrain.driver.stepping import MOST_NON_FINITE as MOST_NON_FINITE
from disttrain.errors import UserError
from disttrain.parameters import sha256_of, training_mode
from disttrain.process.rank_info import RankInfo
from disttrain.process.shutdown import DONE, STOPPED, StopRequest, leave, when_cut_off
from disttrain.process.start import be_deterministic
from disttrain.random import seed_model, seed_worker
from disttrain.recording.display import Display
from disttrain.recording.output import numbers
from disttrain.recording.weights import export_weights
from disttrain.training.accounts import Account
from disttrain.training.assembly import assemble, batch_rules
from disttrain.training.checkpoints import Checkpoints
from disttrain.training.compute import Compute
from disttrain.training.counters import InterfaceCounter
from disttrain.training.function import model_facts, refuse_other_function
from disttrain.training.meeting import Meeting, meet
from disttrain.training.passes import PassSize
from disttrain.training.rescue import forget_rescue, rescue
from disttrain.training.results import Results
from disttrain.training.tracing import Tracing
from disttrain.waits import Cause
from disttrain.worlds import TorchWorld


class Session:
    """Drives one worker through a run. Its constructor connects the worker to the others and opens the run folder.

    ``choose`` replaces settings such as a model's branch on Hugging Face, which need all workers; it returns the same on each.

    Attributes:
        asked_strategy: the name of the strategy before ``choose``.
        stopping: decides which step is the last.
        emulated: whether compute is emulated, so that there is neither a loss nor a result.
        precision, scaler, compute: those of disttrain's own loop.
    """

    def __init__(
        self,
        config: RunConfig,
        info: RankInfo,
        stop_request: StopRequest,
        choose: Callable[[RunConfig, Meeting], RunConfig] = lambda config, _: config,
        connected: TorchWorld | None = None,
    ) -> None:
        if config.training.deterministic:
            be_deterministic()
        meeting = meet(config, info, connected)
        self.asked_strategy = config.strategy.name
        config = choose(config, meeting)
        self.config, self.folder, self.device = config, meeting.folder, meeting.world.device
        self.world = world = meeting.world
        self.strategy, self._resumes = config.build_strategy(), meeting.resumes
        self._results = Results(config, self.folder, world)
        self.strategy.tell = self._results.say
        self.strategy.may_be_late = True
        self.emulated, self.should_stop = self._results.is_emulated, False
        planned_end = min(config.training.steps, config.training.stop_after or sys.maxsize)
        self.stopping = Stopping(stop_request, self.folder.path / f".stop-{meeting.token}", self.strategy.lockstep, planned_end)
        self._store = CheckpointStore(self.folder.checkpoints, world.rank, meeting.members, meeting.token, config.checkpoint.keep)
        if self._store.leads and not world.is_newcomer:  # a newcomer would remove what others are writing
            self._store.forget_leftovers()
        self._tracing = Tracing(config.recording, world, self.folder, meeting.token, self._results.warn)
        self._interface = InterfaceCounter(config.launch.interface)
        self._merged_at: int | None = None
        self._merged_with_others = self._is_closed = False
        self._recorded = 0
        self.site_rows: dict[int, Tensor] = {}  # each site's last validation on its own data
        self.scores: dict[str, float] = {}  # the metrics of all these rows, which choose the best weights
        self.num_sharing_data = 1  # the workers that have this one's own data, which count once
        self.precision = config.precision_on(self.device)
        self.scaler = torch.amp.GradScaler("cpu", enabled=False)
        self.kept, self.pass_size = KeptObjects(), PassSize()
        self.compute = Compute(self.device)
        seed_model(config.training.seed)

    @property
    def display(self) -> Display:
        return self._results.display

    # --- before training ---------------------------------------------------------------------------------------------

    def prepare(
        self, module: nn.Module, optimizer: Optimizer | None = None, scaler: torch.amp.GradScaler | None = None
    ) -> tuple[nn.Module, Optimizer]:
        """Puts strategy, schedule and clipping around a module and its optimizer (None: the config's)."""
        if hasattr(self, "attached"):
            raise RuntimeError("prepare() was called already; put what is trained together into one module")
        config, world = self.config, self.world
        self._initialise(module)
        if world.elastic or world.size > 1:
            refuse_other_function(world, model_facts(module))
        self.attached = self._assemble(module, optimizer, scaler)
        if scaler is not None and scaler.is_enabled():
            self.kept.add({"GradScaler": scaler})
            if scaler is self.scaler:  # it may resume at its own scale, beside a host that had none
                self.attached.scaling.keep_own_factor()
        self.account = Account(self.attached, config.strategy.name, self._interface)
        state = self._training_state()
        self._checkpoints = Checkpoints(self._store, self.account, self._results, self.stopping, self.kept, self.pass_size, state)
        rules = batch_rules(config, self.attached.module, self.strategy, self.num_processes)
        is_timed_by_sleep = bool(config.launch.emulated_speeds or config.launch.emulated_sample_time)
        self.attached.balancer.begin(config.training.pace, rules, self._results.tell, trusts_clock=is_timed_by_sleep)
        if (member := self.account.member) is not None:
            member.listen(self.stopping.asked, stops_all=bool(member.log.run_state.spec.config) and member.log.is_neighbour(0))
            member.write_rounds_to(self.folder)
            if member.ticks is not None and member.log.run_state.spec.config:  # so stop_after is the same on all
                member.ticks.planned_end = self.stopping.at
        if self.strategy.warning:
            self._results.warn(self.strategy.warning)
        seed_worker(config.training.seed, world.rank)
        return self.attached.model, self.attached.optimizer

    @property
    def _summed_passes(self) -> int:
        """The passes of a step whose gradients the loop adds up, and leaves to the driver to divide."""
        return 1

    # --- what differs if the worker has several processes ------------------------------------------------------------

    def _initialise(self, module: nn.Module) -> None:
        self.config.initialise(module)

    def _assemble(self, module: nn.Module, optimizer: Optimizer | None, scaler: torch.amp.GradScaler | None) -> Attachment:
        return assemble(self.config, self.strategy, self.world, module, optimizer, scaler, self._summed_passes, self.precision)

    def _training_state(self) -> TrainingState:
        return TrainingState(self.attached, self.world.rank, self.kept)

    def _exported(self) -> AbstractContextManager[None]:
        return self.attached.exported()

    def _export(self, module: nn.Module, path: Path) -> None:
        export_weights(module, path)

    def _sha256_of(self, module: nn.Module) -> str:
        return sha256_of({name: p.detach() for name, p in module.named_parameters()})

    @property
    def num_processes(self) -> int:
        return 1

    # --- the start ---------------------------------------------------------------------------------------------------

    def begin(self) -> None:
        """Resumes from the newest complete checkpoint, if the run is to be continued, and opens the records."""
        account, member = self.account, self.account.member
        if member is not None and not member.log.is_founder:
            self._checkpoints.set_aside()
        elif self._resumes:
            self._checkpoints.resume()
        self._join()
        self._recorded = self.step
        self.should_stop = self.step >= self.stopping.at
        self.attached.status.keep_records(self.config.recording.log_every, self.stopping.at, self.step)
        self._results.open(account, self.step)
        self._results.note_table(account)
        account.clock.start(self.step)
        self._tracing.begin(self.step)
        self.display.advance(self.step)
        if member is not None:
            self._keep_up()
            member.world.begin()
        elif not self.emulated:
            when_cut_off(self._rescue)

    def _rescue(self) -> str:
        return "" if self._is_closed else rescue(self.attached, self._store)

    def _join(self) -> None:
        """Ends the process of a newcomer to an elastic run that has come too late."""
        try:
            self.account.join(self._checkpoints)
        except UserError as error:
            if not isinstance(error, TooLate) and not self.stopping.asked():
                raise
            print(f"disttrain: {error}", flush=True)
            leave(DONE if isinstance(error, TooLate) else STOPPED)

    # --- during training ---------------------------------------------------------------------------------------------

    @property
    def step(self) -> int:
        """The number of steps made so far. Raises a UserError before prepare()."""
        if not hasattr(self, "attached"):
            raise UserError("call prepare() first: it makes the optimizer whose steps are counted")
        return self.attached.counts.steps

    def skip_step(self) -> None:
        """Makes a step without training, in which the strategy only follows the other workers."""
        optimizer: Any = self.attached.optimizer
        optimizer.step(*[lambda: torch.zeros(1, device="cpu")] * self.strategy.forward_only)

    def record(self, loss: Tensor | float | None, tokens: int = 0, log: bool = False, **metrics: float) -> None:
        """Ends a step, after ``optimizer.step()``: exchanges facts with the other workers, logs, saves, and may end the run.

        Args:
            loss: this worker's mean loss, None if it has not trained. The record has the workers' mean if they meet in every
                step, else worker 0's own.
            tokens: the tokens on which this worker trained in this step; the record counts them for all workers.
            log: write a record of this step, whatever ``recording.log_every`` says; the same on all workers.
            metrics: further numbers for the next record, such as ``validation_loss``.
        """
        step, results = self.step, self._results
        if step == self._recorded:
            raise UserError(f"record() ends a step: call it once after each optimizer.step() (step {step} was recorded already)")
        self.attached.balancer.refuse_given_shares("the script has batches of its own: give run.shard() a data set with a length")
        results.metrics |= numbers(metrics)
        if self._is_the_best(results.metrics) and results.recorder is not None:
            with self.evaluating() as module:
                self._export(module, self.folder.best_weights)
        if isinstance(loss, Tensor):
            loss = loss.detach().double() if loss.is_cuda else loss.item()
        if self.world.elastic:
            self.kept.schedulers.follow()
        self.account.end_step(loss, tokens, self.stopping.asked(), bool(self.stopping.wish), at_once=log)
        self._after_step(log)
        self._keep_up()

    def _keep_up(self) -> None:
        while self.account.is_behind and not self.should_stop:
            self.kept.schedulers.miss_step()
            self.account.skip_step()
            self._after_step(log=False)

    def _after_step(self, log: bool) -> None:
        step, counts, status = self.step, self.attached.counts, self.attached.status
        self._recorded = step
        self.display.advance(step)
        self._results.note_table(self.account)
        if counts.updates == 1:
            self._checkpoints.state.check_the_optimizer()
        if status.stop:
            self.stopping.interrupt(step, status.finished)
        self._tracing.end_step(step)
        if not self.should_stop:  # otherwise the loop ignores it
            self._log_and_save(step, log)

    def _log_and_save(self, step: int, log: bool) -> None:
        account, saving = self.account, self._checkpoints.saving
        has_only_followed = account.member is not None and not log and not account.has_trained
        if has_only_followed:
            account.clock.lap(step)  # these steps say nothing about the speed
        elif (log or step % self.config.recording.log_every == 0) and step < self.stopping.at:
            self._results.log(account)  # close() writes the last record, which may hold more metrics
        if saving.due(step) and self._checkpoints.has_a_part() and self._checkpoints.is_worth_saving(step):
            with account.clock.during("checkpoint"):
                saving.save(step)
        saving.settle()
        self.should_stop = step >= self.stopping.at
        if self.should_stop and not self.stopping.lockstep:
            saving.wait_for_the_others(step)

    def _is_the_best(self, metrics: Mapping[str, Any]) -> bool:
        best = self._results.best
        return best.metric in metrics and best.beaten_by(self.scores.get(best.metric, metrics[best.metric]), self.step)

    def forget_the_best(self) -> None:
        self._results.best.found = {}

    @contextmanager
    def evaluating(self) -> Iterator[nn.Module]:
        """Inside this context, the module holds the weights that the strategy would export now, and is in evaluation mode."""
        module = self.attached.module
        with self.account.clock.during("evaluation"), training_mode(module, False), self._exported(), torch.no_grad():
            yield module

    # --- after training ----------------------------------------------------------------------------------------------

    @property
    def completed(self) -> bool:
        """Whether the run has made all its steps, and no worker was stopped before; or the workers have called it finished."""
        has_all_steps = self.step >= self.config.training.steps and not self.stopping.apart
        return (has_all_steps or bool(self.stopping.early)) and (self._merged_with_others or not self._is_cut_off)

    @property
    def _is_cut_off(self) -> bool:
        return self.account.member is not None and self.account.member.log.is_cut_off

    def merge(self, batches: Iterator[Any] | None = None) -> None:
        """Turns the live parameters into the run's result. A stopped run's result is the model that it would validate now."""
        if not self.completed:
            if self._checkpoints.has_a_part():
                self._checkpoints.saving.leave(self.step)
            self.attached.end_with(self.strategy.evaluation)
        else:
            self._merge_once()
            self.attached.undo_drift()
            world, member = self.world, self.account.member
            is_trusted = member is None or member.is_trusted
            settle_buffers(self.config.strategy.buffers, self.attached.module, None, world, batches, world.elastic, is_trusted)

    def _merge_once(self) -> None:
        """Makes the last exchanges. A worker that is cut off in them has not got the run's result, and counts as stopped."""
        if self._merged_at == self.step:
            return
        self._merged_at = self.step
        with self.world.traffic.because_of(Cause.END):
            self._merge_parameters()
        self._merged_with_others = not self._is_cut_off
        if not self.completed:
            self.stopping.interrupt(self.step)

    def _merge_parameters(self) -> None:
        self.attached.take(self.strategy.finish)

    def close(self, **metrics: float) -> dict[str, Any]:
        """Writes the last record, the weights and the summary; returns the summary. From then on, ``model.module`` is whole."""
        self._results.metrics |= numbers(metrics)
        self._tracing.write_part()
        module, member = self.attached.detach(), self.account.member
        self._is_closed = True
        if member is not None:
            wait_for_the_summary(member.world)
        summary = self._write_results(module)
        if member is not None:
            member.say_goodbye(is_done=self.step >= self.stopping.at)
            if member.recovery.failure:
                raise Diverged(f"{member.recovery.failure}. The last sound model is saved in {self.folder.path}")
        return summary

    def _write_results(self, module: nn.Module) -> dict[str, Any]:
        account, results = self.account, self._results
        results.take_over(account)
        if (recorder := results.recorder) is None:
            return {}
        if recorder.last.get("step") != self.step:
            results.log(account)
        self.stopping.over()
        if self._is_the_best(recorder.last):
            self._export(module, self.folder.best_weights)
        digest = None if self.emulated else self._sha256_of(module)
        summary = account.summary(self.completed, self.step, recorder.last) | results.facts()
        summary |= {"ended_early": self.stopping.early or None, "weights_sha256": digest}
        if not self.emulated:
            self._export(module, self.folder.weights)
        if self.completed:
            forget_rescue(self.folder.path, self.config.training.initial_weights)
        self._tracing.join(self._store.members())
        recorder.finish(summary, self.display.unit)
        return summary
