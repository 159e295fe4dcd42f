"""One worker's run under a config, from the handshake to the summary. The built-in loop or the user's script drives it.

The order of calls is ``prepare``, ``begin``, ``record`` after each step, ``merge``, ``close``.
"""

import sys
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from typing import Any

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from disttrain.config import RunConfig
from disttrain.config.batches import batch_rules
from disttrain.config.precision import Precision
from disttrain.core.errors import UserError
from disttrain.core.hashes import sha256_of
from disttrain.core.log import logger
from disttrain.core.modules import training_mode
from disttrain.core.random import seed_model, seed_worker
from disttrain.driver.counters import InterfaceCounter
from disttrain.driver.divergence import MOST_NON_FINITE as MOST_NON_FINITE
from disttrain.driver.model_function import model_metadata, refuse_other_function
from disttrain.elastic_runs.driver.account import ElasticAccount, account_for, elastic_of, member_of
from disttrain.elastic_runs.driver.member import SiteDiverged, TooLate, wait_for_the_summary
from disttrain.recording.display import Display
from disttrain.recording.run_folder import numbers
from disttrain.recording.weights import export_weights
from disttrain.strategies.roles import ForwardOnly
from disttrain.training.builtin_loop.passes import PassSize
from disttrain.training.checkpoint.state import KeptObjects
from disttrain.training.checkpoint.stopping import Stopping
from disttrain.training.worker.checkpoints import Checkpoints
from disttrain.training.worker.handshake import Handshake
from disttrain.training.worker.process import WorkerProcess
from disttrain.training.worker.rescue import forget_rescue, rescue
from disttrain.training.worker.results import Results
from disttrain.training.worker.tracing import Tracing
from disttrain.worlds import TorchWorld
from disttrain.worlds.process.rank_info import RankInfo
from disttrain.worlds.process.shutdown import DONE, STOPPED, StopRequest, leave, when_cut_off
from disttrain.worlds.process.start import be_deterministic
from disttrain.worlds.shard_group import Value


class Session:
    """Drives one worker through a run. The constructor connects the worker to the others, and opens the run folder.

    All workers must make the same calls, each from its loop's thread, and so must all processes of a sharded worker. A signal
    handler only sets ``stop_request``. The workers then agree on a last step in :meth:`record`.

    ``choose`` resolves settings on which all workers must agree, such as the commit of a model on Hugging Face. It runs after the
    handshake, and must return the same config on every worker.

    Attributes:
        asked_strategy: the name of the strategy before ``choose``.
        stopping: decides which step is the last.
        emulated: whether compute is emulated, so that there is neither a loss nor a result.
        precision, scaler, compute: used by the built-in loop.
    """

    def __init__(
        self,
        config: RunConfig,
        info: RankInfo,
        stop_request: StopRequest,
        choose: Callable[[RunConfig, Handshake], RunConfig] = lambda config, _: config,
        connected: TorchWorld | None = None,
    ) -> None:
        if config.training.deterministic:
            be_deterministic()
        self._process = _process_for(config, info, stop_request)
        handshake = self._process.meet(config, info, connected)
        self.asked_strategy = config.strategy.name
        config = choose(config, handshake)
        self.config, self.folder, self.device = config, handshake.folder, handshake.world.device
        self.world = world = handshake.world
        self.strategy, self._resumes = config.build_strategy(), handshake.resumes
        self._results = Results(config, self.folder, world)
        self.strategy.context.notify = self._results.say
        self.strategy.context.may_be_late = True
        self.emulated, self.should_stop = self._results.is_emulated, False
        planned_end = min(config.training.steps, config.training.stop_after or sys.maxsize)
        self.stopping = Stopping(stop_request, self.folder.path / f".stop-{handshake.token}", self.strategy.lockstep, planned_end)
        keep = config.checkpoint.keep
        members, token = handshake.members, handshake.token
        has_other_folders = not world.elastic and world.shard_group.from_leader(lambda: len(members()) < world.size)
        self._store = self._process.store(self.folder.checkpoints, world.rank, members, token, keep, has_other_folders)
        if self._store.leads and not world.is_newcomer:  # a newcomer would remove what others are writing
            self._store.forget_leftovers()
        self._tracing = Tracing(config.recording, world, self.folder, handshake.token, self._results.warn)
        self._interface = InterfaceCounter(config.launch.interface)
        self._merged_at: int | None = None
        self._has_the_result = self._is_closed = False
        self._recorded = 0
        self.site_validation_sums: dict[int, Tensor] = {}  # the sums of each site's last validation on its own data
        self.scores: dict[str, float] = {}  # the metrics over all sites, which choose the best weights
        self.sharing_data = [world.rank]  # the workers with the same own data as this one; those data count once
        self.members = list(range(world.size))  # the workers after the last step, as all processes of this worker know them
        self.precision = Precision(*world.shard_group.from_leader(lambda: config.precision_on(self.device)))
        self.scaler = torch.amp.GradScaler("cpu", enabled=False)
        self.kept, self.pass_size = KeptObjects(), PassSize()
        self.compute = self._process.compute(self.device)
        seed_model(config.training.seed)

    @property
    def display(self) -> Display:
        return self._results.display

    # --- before training ---------------------------------------------------------------------------------------------

    def prepare(
        self, module: nn.Module, optimizer: Optimizer | None = None, scaler: torch.amp.GradScaler | None = None
    ) -> tuple[nn.Module, Optimizer]:
        """Attaches strategy, schedule and clipping to a module and its optimizer, which by default is built from the config."""
        if hasattr(self, "attached"):
            raise RuntimeError("prepare() was called already; put what is trained together into one module")
        config, world = self.config, self.world
        self._process.initialise(config, module)
        if world.elastic or world.size > 1:
            refuse_other_function(world, model_metadata(module))
        passes, precision = self._summed_passes, self.precision
        self.attached = self._process.assemble(config, self.strategy, world, module, optimizer, scaler, passes, precision)
        if scaler is not None and scaler.is_enabled():
            self.kept.add({"GradScaler": scaler})
            if scaler is self.scaler:  # it may resume at its own scale, beside a host that had none
                self.attached.scaling.keep_own_factor()
        self.account = account_for(self.attached, config.strategy.name, self._interface)
        state = self._process.state(self.attached, self.kept)
        self._checkpoints = Checkpoints(self._store, self.account, self._results, self.stopping, self.kept, self.pass_size, state)
        rules = batch_rules(config, self.attached.module, self.strategy, self.num_processes)
        is_timed_by_sleep = bool(config.launch.emulated_speeds or config.launch.emulated_sample_time)
        self.attached.balancer.begin(config.training.pace, rules, self._results.say_locally, trusts_clock=is_timed_by_sleep)
        if (member := member_of(self.account)) is not None:
            member.watch_stop_requests(
                self.stopping.asked, stops_all=bool(member.log.run_state.spec.config) and member.log.is_neighbour(0)
            )
            member.write_rounds_to(self.folder)
            if member.ticks is not None and member.log.run_state.spec.config:  # so stop_after is the same on all
                member.ticks.planned_end = self.stopping.at
        if self.strategy.warning:
            self._results.warn(self.strategy.warning)
        seed_worker(self._process.seed(config.training.seed), world.rank)
        return self.attached.model, self.attached.optimizer

    @property
    def _summed_passes(self) -> int:
        """The number of passes whose gradients the loop sums in a step, and by which the driver must divide."""
        return 1

    @property
    def num_processes(self) -> int:
        return self.world.shard_group.size

    # --- the start ---------------------------------------------------------------------------------------------------

    def begin(self) -> None:
        """Resumes from the newest complete checkpoint if the run continues, joins an elastic run, and opens the logs."""
        account, elastic = self.account, elastic_of(self.account)
        if elastic is not None and self.world.is_newcomer:
            elastic.ask(self._checkpoints.set_aside)
        elif self._resumes:
            self._checkpoints.resume()
        if isinstance(account, ElasticAccount):
            self._join(account)
        self._recorded = self.step
        self.should_stop = self.step >= self.stopping.at
        self.attached.status.start_logging(self.config.recording.log_every, self.stopping.at, self.step)
        self._results.open(account, self.step)
        self._results.write_shares_if_changed(account)
        account.clock.start(self.step)
        self._tracing.begin(self.step)
        self.display.advance(self.step)
        if elastic is not None:
            self._skip_missed_steps()
            elastic.begin_training()
        elif not self.emulated and self.world.shard_group.is_leader:
            when_cut_off(self._rescue)

    def _rescue(self) -> str:
        """Saves the weights after a lost connection. The process's error handler calls it, just before the process exits."""
        return "" if self._is_closed else rescue(self.attached, self._store)

    def _join(self, account: ElasticAccount) -> None:
        """Joins an elastic run. Exits the process if the run is over already, or if a stop request interrupts the joining."""
        try:
            account.join(self._checkpoints)
        except UserError as error:
            own = DONE if isinstance(error, TooLate) else STOPPED if self.stopping.asked() else None
            if (code := self.world.shard_group.from_leader(lambda: own)) is None:
                raise
            if self.world.shard_group.is_leader:
                logger.error(error)
            leave(code)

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
        optimizer.step(*[lambda: torch.zeros(1, device="cpu")] * isinstance(self.strategy, ForwardOnly))
        if self.attached.averages_gradients_in_step:
            optimizer.zero_grad()

    def record(self, loss: Tensor | float | None, tokens: int = 0, log: bool = False, **metrics: float) -> None:
        """Ends a step, after ``optimizer.step()``: exchanges the workers' status, logs, saves, and may end the run.

        ``Run.record`` in `training/script/run.py` explains the arguments.
        """
        step, results = self.step, self._results
        if step == self._recorded:
            raise UserError(f"record() ends a step: call it once after each optimizer.step() (step {step} was recorded already)")
        self.attached.balancer.refuse_given_shares("the script has batches of its own: give run.shard() a data set with a length")
        results.metrics |= numbers(metrics)
        if results.best.metric and self._from_leader(lambda: self._is_the_best(results.metrics) and bool(results.recorder)):
            with self.evaluating() as module:
                export_weights(module, self.folder.best_weights)
        if isinstance(loss, Tensor):
            loss = loss.detach().double() if loss.is_cuda else loss.item()
        if self.world.elastic:
            self.kept.schedulers.catch_up()
        self._process.share_stop_requests(self.stopping)
        self.account.end_step(loss, tokens, self.stopping.asked(), bool(self.stopping.wish), at_once=log)
        self._after_step(log)
        self._skip_missed_steps()

    def _skip_missed_steps(self) -> None:
        """Skips the steps that an elastic run has made without this worker."""
        if not isinstance(self.account, ElasticAccount):
            return
        before = self.step
        for _ in self.account.catch_up(lambda: not self.should_stop):
            if self.step == before + 1:  # otherwise a snapshot has brought the schedulers' states
                self.kept.schedulers.miss_step()
            before = self.step
            self._after_step(log=False)

    def _from_leader(self, act: Callable[[], Value]) -> Value:
        return self.world.shard_group.from_leader(act)

    def _after_step(self, log: bool) -> None:
        step, counts, status = self.step, self.attached.counts, self.attached.status
        self._recorded = step
        self.display.advance(step)
        self._results.write_shares_if_changed(self.account)
        if counts.updates == 1:
            self._checkpoints.state.check_the_optimizer()
        stops, is_finished, self.members = self._from_leader(lambda: (status.stop, status.finished, self.world.members))
        if stops:
            self.stopping.interrupt(step, is_finished)
        self._tracing.end_step(step)
        if not self.should_stop:  # otherwise the loop has gone on past the last step
            self._log_and_save(step, log)

    def _log_and_save(self, step: int, log: bool) -> None:
        account, saving = self.account, self._checkpoints.saving
        has_only_skipped = self.world.elastic and not log and not account.has_trained
        if has_only_skipped:
            account.clock.lap(step)  # these steps say nothing about the speed
        elif (log or step % self.config.recording.log_every == 0) and step < self.stopping.at:
            self._results.log(account)  # close() writes the last record, which may hold more metrics
        if saving.due(step) and self._checkpoints.takes_part() and self._checkpoints.is_worth_saving(step):
            with account.clock.during("checkpoint"):
                saving.save(step)
        saving.flush()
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
        module, clock = self.attached.module, self.account.clock
        with clock.during("evaluation"), training_mode(module, False), self._process.exported(self.attached), torch.no_grad():
            yield module

    # --- after training ----------------------------------------------------------------------------------------------

    @property
    def completed(self) -> bool:
        """Whether the run has finished: all workers have made all steps, or have agreed to finish early, as by ``run.stop()``."""
        has_all_steps = self.step >= self.config.training.steps and not self.stopping.apart
        if not (has_all_steps or self.stopping.early):
            return False
        return bool(self._has_the_result) or (not self._is_closed and not self.account.is_cut_off)

    def merge(self, batches: Iterator[Any] | None = None) -> None:
        """Turns the live parameters into the run's result. A stopped run's result is the model that it would validate now."""
        if not self.completed:
            if self._checkpoints.takes_part():
                self._checkpoints.saving.leave(self.step)
            self.attached.end_with(self.strategy.evaluation)
        else:
            self._merge_once()
            self.attached.weights.undo_drift()
            self.account.finalize_buffers(batches)

    def _merge_once(self) -> None:
        """Runs the last exchanges. A worker that is cut off in them lacks the run's result, and counts as stopped."""
        if self._merged_at == self.step:
            return
        self._merged_at = self.step
        self._has_the_result = self.account.merge(self._merge_parameters)
        if not self.completed:
            self.stopping.interrupt(self.step)

    def _merge_parameters(self) -> None:
        self.attached.overwrite_weights(self.strategy.finish)

    def close(self, **metrics: float) -> dict[str, Any]:
        """Writes the last record, the weights and the summary; returns the summary."""
        self._results.metrics |= numbers(metrics)
        self._tracing.write_part()
        completed, elastic, member = self.completed, elastic_of(self.account), member_of(self.account)
        module = self.attached.detach()
        self._has_the_result, self._is_closed = completed, True
        if member is not None:
            wait_for_the_summary(member.world)
        summary = self._write_results(module)
        if member is not None:
            member.leave_after_last_step(is_done=self.step >= self.stopping.at)
        if elastic is not None and elastic.recovery.failure:
            raise SiteDiverged(f"{elastic.recovery.failure}. The last sound model is saved in {self.folder.path}")
        return summary

    def _write_results(self, module: nn.Module) -> dict[str, Any]:
        account, results = self.account, self._results
        writes, is_the_best = self._from_leader(self._write_the_last_record)
        if not writes:
            return {}
        self.attached.weights.reshard()
        if is_the_best:
            export_weights(module, self.folder.best_weights)
        digest = None if self.emulated else sha256_of({name: p.detach() for name, p in module.named_parameters()})
        if (recorder := results.recorder) is not None:
            summary = account.summary(self.completed, self.step, recorder.last) | results.summary_entries()
            summary |= {"ended_early": self.stopping.early or None, "weights_sha256": digest}
        if not self.emulated:
            export_weights(module, self.folder.weights)
        if recorder is None:
            return {}
        if self.completed:
            forget_rescue(self.folder.path, self.config.training.initial_weights)
        self._tracing.join(self._store.members())
        recorder.finish(summary, self.display.unit)
        return summary

    def _write_the_last_record(self) -> tuple[bool, bool]:
        """Returns whether this worker writes for its folder, and whether the last weights are the best."""
        self._results.take_over(self.account)
        if (recorder := self._results.recorder) is None:
            return False, False
        if recorder.last.get("step") != self.step:
            self._results.log(self.account)
        self.stopping.remove_stop_file()
        return True, self._is_the_best(recorder.last)


def _process_for(config: RunConfig, info: RankInfo, stop_request: StopRequest) -> WorkerProcess:
    if not config.is_sharded:
        return WorkerProcess()
    from disttrain.training.worker.group_process import GroupProcess  # these take half a second to import
    from disttrain.training.worker.sharded_process import ShardedProcess

    return (GroupProcess if config.shards_in_groups else ShardedProcess)(config, info, stop_request)
