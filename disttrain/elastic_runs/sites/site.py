"""Makes a script or Trainer one site of an elastic run: ``attach(..., join=LINE)``.

Hooks around ``optimizer.step()`` keep the site in step with the run. The site's loop counts its own steps, and the run's common
step may jump ahead of them. The hooks then advance the schedulers, and in the last step they merge the result.

A site with several processes averages their gradients by its own DDP, and counts as one worker. Only its leader (rank 0) connects
to the run, and it broadcasts to the followers what the run changes. Under FSDP, every process runs the strategy on its own part
instead: see `driver/sharded/`.
"""

import atexit
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.compiler import disable as uncompiled
from torch.nn.parallel import DistributedDataParallel
from torch.optim import Optimizer

from disttrain.core.dtensors import fsdp_modules_of
from disttrain.core.errors import UserError, exit_without_traceback
from disttrain.core.log import logger
from disttrain.core.parameters import exchange_device
from disttrain.core.random import seed_of
from disttrain.driver.accounts import Account
from disttrain.driver.attachment import Attachment
from disttrain.driver.model_state.copies import merge_average
from disttrain.elastic_runs.driver.account import ElasticAccount, account_for, elastic_of, member_of
from disttrain.elastic_runs.driver.member import ElasticMember, SiteDiverged, TooLate
from disttrain.elastic_runs.driver.schedulers import advance
from disttrain.elastic_runs.driver.worker import ElasticWorker
from disttrain.elastic_runs.sites.beginning import ShardedSiteStarter, SiteStarter, begin_follower
from disttrain.elastic_runs.sites.site_processes import LeaderState, SiteProcesses, gathered_in_leader
from disttrain.elastic_runs.worlds.elastic_world import ElasticWorld
from disttrain.elastic_runs.worlds.entering import end_earlier_entry, enter_run
from disttrain.hub.protocol.connection import Timeouts
from disttrain.hub.protocol.entering import TOO_LATE
from disttrain.integrations.beginning import connect
from disttrain.integrations.request import Request
from disttrain.integrations.shard_groups import part_of
from disttrain.integrations.unwrapping import unwrap
from disttrain.routes.ddp import ignored_by
from disttrain.strategies.base import buffer_policy
from disttrain.strategies.roles import counted_steps
from disttrain.worlds import World
from disttrain.worlds.same_start import make_equal, sync_initial_state
from disttrain.worlds.sharded_world import ShardedWorld


class CutOff(RuntimeError):
    """This site has lost the run for good before its end, so its model is not the run's result."""


class AttachedSite:
    """One site's membership in an elastic run. The constructor joins the run of ``line``, or starts it if nobody has.

    The loop's thread calls all methods, directly or through the optimizer's hooks. :meth:`leave` also runs at exit. All processes
    of a site must make the same calls, in the same order.

    Attributes:
        name, number: identify the site, also after a restart. The site that has started the run has the number 0.
        worker: the site's number in the run's log, which is new after a restart. It is 0 only if this start has begun the run.
        count: the number of sites that the run has had so far, or waits for.
        world: the connection to the run; None in the followers.
        should_stop: whether the run has made its last step, or this site is cut off.
        was_stopped: whether ``disttrain stop`` has ended the run early. Nothing is merged then, so that training can resume.
        cut_off: the reason why this site has lost the run for good; empty if it has not.
        schedulers: are advanced by every step that the run has made without this site.
        steps_each: the interval in steps of each scheduler that the loop does not call in every step, by the scheduler's index.
        before_first_step: a check that may raise a UserError, upon which the site leaves the run.
        stays_after_end: whether the site stays connected after the last step until it is closed, to choose the best checkpoint.
        has_a_part: whether the script has asked which part of the data is its own, and so divides the data itself.
    """

    account: Account

    def __init__(self, line: str, name: str | None = None, stays_after_end: bool = False) -> None:
        end_earlier_entry(line, name, self._leave_for_reentry)
        self._processes = SiteProcesses()
        self.world: ElasticWorld | None = None
        self.stays_after_end = stays_after_end
        self.should_stop = self.was_stopped = self.has_a_part = self._has_merged = self._has_diverged = False
        self.cut_off = ""
        self.schedulers: Sequence[Any] = ()
        self.steps_each: dict[int, int] = {}  # by the scheduler's index
        self.before_first_step: Callable[[], None] = lambda: None
        self._recoveries = 0
        self._has_started = self._has_stepped = self._has_warned = self._has_left = False
        self._result: Tensor | None = None
        self._jump = self._missed_steps = 0
        self._trains: bool | None = None  # the answer for the next step, once the loop has asked
        self._averages: list[nn.Module] = []
        self._hooks: list[Any] = []
        entered = self._from_leader(lambda: self._enter(line, name))
        self.name: str = entered["name"]
        self.number: int = entered["number"]
        self.worker: int = entered["worker"]
        self.count: int = entered["count"]
        atexit.register(self.leave)

    def _enter(self, line: str, name: str | None) -> dict[str, Any]:
        self.world = world = enter_run(line, Timeouts.stuck, name=name)
        if world.log.run_state.spec.config:
            raise UserError("this run trains a config, not a script: join it by `disttrain join`")
        if world.log.run_state.is_over:
            raise TooLate(TOO_LATE)
        return {"name": world.site_slot.name, "number": world.rank, "worker": world.log.worker, "count": world.num_parts}

    def _leave_for_reentry(self) -> None:
        """Ends this site because its process enters the run again, as in a notebook. Module and optimizer may be reused."""
        if getattr(self, "_has_left", True):
            return
        self.cut_off = "attach() was called again with its line"
        self.should_stop = True
        self.close()
        if hasattr(self, "account"):
            self.attached.detach()

    @property
    def is_newcomer(self) -> bool:
        return self.worker > 0

    @property
    def has_the_result(self) -> bool:
        """Whether this site has been through the run's last exchanges."""
        return self.should_stop and not self.cut_off and not self.was_stopped

    def _from_leader(self, act: Callable[[], Any]) -> Any:
        with self._leaving_on_user_error():
            return self._processes.from_leader(act)

    def _in_strategy_processes(self, act: Callable[[], None]) -> None:
        with self._leaving_on_user_error():
            self._processes.in_strategy_processes(act)

    @contextmanager
    def _leaving_on_user_error(self) -> Iterator[None]:
        try:
            yield
        except UserError as error:
            self.leave()
            exit_without_traceback(error)
            raise

    def reseed(self) -> None:
        """Reseeds torch on every site but the run's first, so that sites with the same data shuffle them differently."""
        if self.is_newcomer:
            torch.manual_seed(seed_of(torch.initial_seed(), self.worker))

    # --- the start ---------------------------------------------------------------------------------------------------

    def begin(self, model: nn.Module, optimizer: Any, request: Request, processes: World | None = None) -> Account:
        """Unwraps the model and the optimizer, and starts the strategy. A Trainer passes the world of its ``processes``."""
        model, module, optimizers, request = unwrap(model, optimizer, request)
        if isinstance(model, DistributedDataParallel):  # it may have skipped its broadcast, and a run syncs only trained weights
            sync_initial_state(module, processes or connect(model), ignored_by(model))
        elif not fsdp_modules_of(module) and dist.is_initialized() and dist.get_world_size() > 1:
            raise UserError("the processes of a site average their gradients themselves: put the model into torch's DDP")
        return self.attach(module, optimizers, request)

    def attach(self, module: nn.Module, optimizers: Sequence[Optimizer], request: Request) -> Account:
        """Starts the strategy on a module without its DDP. The last of ``optimizers`` steps, and the others wrap it."""
        try:
            if request.steps is None:
                raise UserError("sites must agree on the length of the run: give attach() steps=..., or the Trainer max_steps")
            part = part_of(module, optimizers[-1], request)
        except UserError:
            self.leave()
            raise
        self._steps = request.steps
        self._hooks.append(optimizers[-1].register_step_pre_hook(uncompiled(self._before_step)))

        def begin() -> None:
            world = self.world
            device = exchange_device(next(module.parameters()).device)
            if world is not None:
                world.device = device
            if part is None:
                assert world is not None
                if self._processes.world is not None:
                    world.part = self._processes.changes
                starter = SiteStarter(world, module, request)
            else:
                starter = ShardedSiteStarter(ShardedWorld(part.shard_group, world, device), module, request, part)
            self.account = account_for(starter.start(optimizers), request.strategy.name)
            if not self.is_newcomer:
                self._announce("has started the run")

        self._processes.shards = None if part is None else part.shard_group
        self._in_strategy_processes(begin)
        if self.world is None and part is None:
            self.account = begin_follower(module, optimizers, request)
        self._hooks.append(optimizers[-1].register_step_post_hook(uncompiled(self._after_step)))
        return self.account

    def _announce(self, what: str) -> None:
        strategy = ": ".join(filter(None, [self.account.name, self.attached.strategy.description]))
        logger.info(f"site {self.name} {what}, with {strategy}")
        if self.attached.strategy.warning:
            logger.warning(self.attached.strategy.warning)

    @property
    def attached(self) -> Attachment:
        return self.account.attached

    @property
    def member(self) -> ElasticMember | None:
        """The driver's connection to the run; None in the followers."""
        return member_of(self.account)

    @property
    def _elastic(self) -> ElasticWorker | None:
        """None in the followers of a site under DDP, which run no strategy."""
        return elastic_of(self.account)

    def expect_validation(self) -> None:
        """Keeps the other sites from ending the run early before this site's first validation."""
        if isinstance(self.account, ElasticAccount):
            self.account.expect_validation()

    def vote(self, is_enough: bool) -> None:
        """Votes on stopping early. Only the leader's vote counts."""
        if isinstance(self.account, ElasticAccount):
            self.account.vote(is_enough)

    def set_aside(self, state: Mapping[str, Any], files: Sequence[Path] = ()) -> None:
        """Checks a saved state that a newcomer does not resume. If it has rounds that the run lacks, this warns or raises."""

        def compare() -> None:
            assert self.member is not None
            self.member.lineage.set_aside(state.get("driver", {}), files)

        self._from_leader(compare)

    def start(self, step: int | None = None) -> None:
        """Starts training in the run. ``step`` is the loop's own step, if the loop has resumed a checkpoint.

        A newcomer gets the run's state now. The run's first site may load a checkpoint before, and leave this call to its first
        step.
        """
        if self._has_started:
            raise UserError("a site that trains in a run cannot go back to a saved state: load it before the first step")
        self._has_started = True
        counts = self.attached.counts
        step = self._from_leader(lambda: counted_steps(self.attached.strategy)) if step is None else step
        counts.steps = counts.updates = 0 if self.is_newcomer else step
        self.attached.balancer.restore(None)  # at that step

        def begin() -> None:
            assert isinstance(self.account, ElasticAccount)
            self.account.join()
            if self.is_newcomer:
                self._announce("has joined the run")
            self._skip_missed_steps(before_the_end=1)  # a loop checks whether it should stop only after a step
            self.account.elastic.begin_training()

        self._in_strategy_processes(begin)
        self._jump_to(step, self._update_followers(changed=True))

    # --- steps -------------------------------------------------------------------------------------------------------

    def trains(self) -> bool:
        """Returns whether this site trains in the next step. The leader decides for all processes."""
        if self._trains is None:
            self._trains = bool(*self._processes.broadcast_numbers(self.attached.balancer.trains()))
        return self._trains

    def _before_step(self, *_: Any) -> None:
        """The optimizer's pre-hook. It is registered before the driver's, and so runs first."""
        if self._trains is False:  # only the leader's driver knows that this step is skipped
            self.attached.optimizer.zero_grad(set_to_none=True)
        self._trains = None
        if not self._has_stepped:
            with self._leaving_on_user_error():
                self.before_first_step()
        self._has_stepped = True
        if not self._has_started:
            self.start()
        self.raise_if_cut_off()
        if self.was_stopped and self._result is None:
            self._end_early()
        self._step_before = self.attached.counts.steps
        self._version_before = self.attached.strategy.x._version

    def _after_step(self, *_: Any) -> None:
        """The optimizer's post-hook, which runs after the driver's: catches up with the run, and updates the followers."""
        if self._result is not None:
            self._undo_step(self._result)
            return
        if self._elastic is not None:
            self._end_step(self._elastic)
        step = self._update_followers(
            self.attached.averages_gradients_in_step or self.attached.strategy.x._version != self._version_before
        )
        self._jump_to(self._step_before + 1, step)
        self.should_stop = step >= self._steps or bool(self.cut_off)
        if self.has_the_result:
            self._keep_the_result()
            if self._processes.world is not None:
                self._merge_copies(self._processes.world, takes_mean=False)

    def _end_step(self, elastic: ElasticWorker) -> None:
        self.account.end_step()
        self._skip_missed_steps()
        if elastic.step >= self._steps and not self.account.is_cut_off:
            self.was_stopped = elastic.ask(lambda member: member.step < member.log.total_steps and not member.status.finished)
            if not self.was_stopped:
                self._merge()

    def _skip_missed_steps(self, before_the_end: int = 0) -> None:
        """Skips the steps that the run has made without this site, and learns whether the sites have agreed to end earlier."""
        assert isinstance(self.account, ElasticAccount)
        elastic = self.account.elastic

        def has_steps_left() -> bool:
            self._steps = min(self._steps, elastic.ask(lambda member: member.status.last_step) or self._steps)
            return elastic.step < self._steps - before_the_end

        for _ in self.account.catch_up(has_steps_left):
            pass

    def _update_followers(self, changed: bool) -> int:
        """Broadcasts the leader's state to the followers, and its weights if they have ``changed``. Returns the run's step."""
        attached, member = self.attached, self.member
        if member is not None and self._result is None:
            may_load = member.step < self._steps and not member.log.connection.given_up  # it may recover by a snapshot
            self.cut_off = "" if may_load else member.cut_off
            self.count, self._recoveries = member.world.num_parts, member.recovery.count
            self._has_diverged = bool(member.recovery.failure)
        if self._processes.world is None:
            return attached.counts.steps
        flags = changed, self.cut_off != "", attached.counts.consecutive_skips > 0 and attached.awaits_recovery()
        own = LeaderState(
            attached.counts.steps, attached.fresh_steps, self._steps, self.count, self._recoveries, *flags, self.was_stopped
        )
        leader = LeaderState(*self._processes.broadcast_numbers(*own))
        if leader.has_changed:
            self._processes.broadcast_weights(attached)
        is_follower = self._elastic is None
        if leader.recoveries != self._recoveries and is_follower:  # only now, because that copies the weights
            attached.reset_optimizer_state()
        attached.counts.steps, attached.fresh_steps = leader.step, leader.fresh_steps
        self._steps, self.count, self._recoveries = leader.last_step, leader.num_sites, leader.recoveries
        self.was_stopped = bool(leader.was_stopped)
        if leader.is_cut_off:
            self.cut_off, self._has_diverged = self._from_leader(lambda: [self.cut_off, self._has_diverged])
        if leader.has_changed:
            self._processes.broadcast_momenta(attached)
        if leader.awaits_recovery and is_follower:  # a follower's driver knows of no guard, and would give up
            attached.counts.consecutive_skips = 0
        return attached.counts.steps

    def _jump_to(self, own_step: int, step: int) -> None:
        """Advances the schedulers from the loop's ``own_step`` to the run's ``step``, and notes the jump for a Trainer."""
        self._jump += step - own_step
        missed_before = self._missed_steps
        self._missed_steps += max(0, step - own_step)
        for place, scheduler in enumerate(self.schedulers if step != own_step else ()):
            each = self.steps_each.get(place, 1)
            advance(scheduler, self._missed_steps // each - missed_before // each)  # the loop counts its own steps

    def take_jump(self) -> int:
        """Returns how many steps the run has made without this site since the last call."""
        jump, self._jump = self._jump, 0
        return jump

    # --- the end -----------------------------------------------------------------------------------------------------

    def _merge(self) -> None:
        """Runs the last exchanges inside the last step, because the other sites wait for them."""
        if not self.account.merge(self.attached.merge):
            return
        self._keep_the_result()
        self._merge_copies(self.account.world, takes_mean=True)
        self.account.finalize_buffers()
        self._has_merged = True
        if not self.stays_after_end:
            self.leave()

    def exchange_at_the_end(self, metadata: dict[str, Any]) -> list[dict[str, Any]]:
        """Returns the ``metadata`` of all sites that stay after the end. Each of these sites must make the same calls."""
        everybody: list[dict[str, Any]] = self._from_leader(lambda: self.world and self.world.exchange_metadata(metadata))
        return everybody

    def leaders_flag(self, value: bool) -> bool:
        return bool(self._from_leader(lambda: value))

    def share_best_weights(self, tensors: Mapping[str, Tensor], has_them: bool) -> None:
        """Overwrites ``tensors`` on all sites that stay after the end, with the values of the first site that ``has_them``."""
        with gathered_in_leader(tensors, self.world is not None) as wholes:
            self._from_leader(lambda: self.world and make_equal(wholes, self.world, what="best weights", is_trusted=has_them))
        self._processes.broadcast_unsharded(tensors, "best weights")

    def _merge_copies(self, world: World, takes_mean: bool) -> None:
        """Merges the copies of the weights, such as an EMA, over ``world``.

        Clamps and masks on the weights need no such care: the script applies them to the result when the last step returns.
        """
        for average in self._averages:
            merge_average(average, world, buffer_policy(self.attached.strategy) == "average", takes_mean)
        self.attached.weights.merge_copies(world, takes_mean)

    def merge_at_the_end(self, average: nn.Module) -> None:
        """Registers a copy of the model, which the last step merges. Sites are not in the same step at any other time."""
        if any(each is average for each in self._averages):
            return
        if self.should_stop or self._has_left:
            logger.warning("this site has left the run, so merge_average() cannot merge the average: call it once before "
                           "the loop, and the run's last step merges it")  # fmt: skip
        elif self._has_stepped:
            logger.info("sites are not in the same step at the same time, so the run's last step merges this average")
        self._averages.append(average)

    def _keep_the_result(self) -> None:
        if self._result is None:
            self._result = self.attached.weights.copy()

    def _undo_step(self, result: Tensor) -> None:
        """Restores the run's ``result`` after a step that the loop has made beyond the run's end."""
        self.attached.weights.put_back(result, self.attached.overwrite_weights)
        self.attached.counts.steps = self._steps
        if not self._has_warned and self.member is not None:
            self._has_warned = True
            logger.warning("the run has made its %d steps, and further ones change nothing: end the loop once "
                           "exchange.should_stop is true", self._steps)  # fmt: skip

    def finish(self) -> None:
        """Detaches from the model. A site that ends before the run does leaves it, with the last weights that all have shared."""
        if (not self.should_stop and self._has_started) or (self.was_stopped and self._result is None):
            self._end_early()
        if not (self.stays_after_end and self.has_the_result):
            self.leave()
        self._remove_hooks()
        self.attached.detach()

    def _end_early(self) -> None:
        if self._elastic is not None:
            self._leave_early(self._elastic)
        self._update_followers(changed=True)
        if self.was_stopped:
            self._keep_the_result()

    def _leave_early(self, elastic: ElasticWorker) -> None:
        strategy = self.attached.strategy
        others = elastic.ask(lambda member: bool(set(member.log.run_state.present) - {self.worker}))
        self.leave()
        self.attached.end_with(strategy.evaluation if others or self.was_stopped else strategy.finish)
        if others and not self.was_stopped:
            logger.warning("this site has ended at step %d of %d, and the others go on", elastic.step, self._steps)
        self._keep_the_result()

    def close(self) -> None:
        """Leaves the run and removes the optimizer's hooks, without a last exchange."""
        self.leave()
        self._remove_hooks()

    def _remove_hooks(self) -> None:
        for hook in self._hooks:
            hook.remove()
        self._result = None

    def leave(self) -> None:
        atexit.unregister(self.leave)
        self._has_left = True
        if self.world is not None:
            self.world.leave(is_done=self._has_merged or self.was_stopped)

    def raise_if_cut_off(self) -> None:
        if self._has_diverged:
            raise SiteDiverged(f"{self.cut_off}. This site has left the run, and holds its last sound model")
        if self.cut_off:
            raise CutOff(
                f"this site has lost the run at step {self.attached.counts.steps}: {self.cut_off}. Start the script again to "
                "come back. Only if no other site trains any more, resume a checkpoint with a new line"
            )
