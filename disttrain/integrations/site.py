"""A script or Trainer as one site of an elastic run: ``attach(..., join=LINE)``.

The site's loop counts its own steps, and the run's common step may jump ahead of them. A site with several processes averages
their gradients by its own DDP, and is one contributor: its first process takes part in the run, and hands on what that changes.
"""

import atexit
import warnings
from collections.abc import Callable, Sequence
from datetime import timedelta
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.optim import Optimizer

from disttrain.driver.attachment import Attachment
from disttrain.driver.buffers import settle_buffers
from disttrain.driver.copies import merge_average
from disttrain.driver.member import ElasticMember
from disttrain.elastic.protocol.connection import Patience
from disttrain.errors import UserError, users_mistakes
from disttrain.integrations.beginning import Request, begin_alone, begin_among
from disttrain.log import logger
from disttrain.optim import Muon
from disttrain.process.rendezvous import prepare_gloo
from disttrain.process.start import enter_run
from disttrain.strategies import LocalConfig, OneByteConfig, StrategyConfig
from disttrain.training.accounts import Account
from disttrain.training.meeting import told_alike
from disttrain.worlds import ElasticWorld, StackedWorld, TorchWorld, World
from disttrain.worlds.elastic_world import LEFT

WAIT_FOR_THE_FIRST = timedelta(days=1)
"""The first process of a site has limits of its own for its waits."""


class CutOff(RuntimeError):
    """This site has lost the run for good before its end, so its model is not the run's result."""


def check_for_sites(config: StrategyConfig) -> None:
    """Raises a UserError if sites could not come and go under a strategy."""
    with users_mistakes("join=...: strategy: "):
        config.check_elastic()
        if isinstance(config, OneByteConfig):
            raise ValueError("one_byte needs the same learning rate on all sites in every step: use disttrain.Run")


class Site:
    """Enters the run of ``line``, or starts it if nobody has. All processes of a site must make the same calls.

    Attributes:
        number: this site's number as a worker of the run; 0 for the one that has started it.
        world: the run, in the site's first process.
        should_stop: whether the run has made its last step, or this site is cut off.
        cut_off: why this site has lost the run for good; empty if it has not.
        schedulers: are stepped for every step that the run has made without this site.
    """

    _account: Account

    def __init__(self, line: str) -> None:
        several = dist.is_initialized() and dist.get_world_size() > 1
        if several:
            prepare_gloo()
        self._processes = TorchWorld(timeout=WAIT_FOR_THE_FIRST) if several else None
        self._news: World = StackedWorld(1) if self._processes is None else self._processes.lane("site")
        self.world: ElasticWorld | None = None
        self.number: int = self._on_the_first(lambda: self._enter(line))
        self.should_stop = False
        self.cut_off = ""
        self.schedulers: Sequence[Any] = ()
        self._has_started = self._has_stepped = self._has_warned = self._has_left = False
        self._result: Tensor | None = None
        self._jump = 0
        self._trains: bool | None = None  # the answer for the next step, once the loop has asked
        self._averages: list[nn.Module] = []
        self._hooks: list[Any] = []
        atexit.register(self.leave)

    def _enter(self, line: str) -> int:
        self.world = enter_run(line, Patience.stuck)
        if self.world.log.run_state.spec.config:
            raise UserError("this run trains a config, not a script: join it by `disttrain join`")
        return self.world.rank

    def _on_the_first(self, act: Callable[[], Any]) -> Any:
        """Calls ``act`` in the first process, and returns its result in all. If it raises a UserError, all do."""
        try:
            return act() if self._processes is None else told_alike(self._news, act, acts=self._news.rank == 0)
        except UserError:
            self.leave()
            raise

    def reseed(self) -> None:
        """Gives every site but the first other random numbers, so that sites with the same data shuffle them differently."""
        if self.number:
            torch.manual_seed((torch.initial_seed() + 1_000_003 * self.number) % 2**63)

    # --- the start ---------------------------------------------------------------------------------------------------

    def attach(self, module: nn.Module, optimizers: Sequence[Optimizer], request: Request) -> Account:
        """Begins the strategy on a module without its DDP. The last of ``optimizers`` steps, and the others wrap it."""
        if request.steps is None:
            self.leave()
            raise UserError("sites must agree on the length of the run: give attach() steps=..., or the Trainer max_steps")
        self._steps = request.steps
        self._hooks.append(optimizers[-1].register_step_pre_hook(self._before_step))

        def begin() -> None:
            assert self.world is not None
            self.world.device = next(module.parameters()).device
            self._account = begin_among(self.world, module, optimizers, request)
            what = "has joined the run" if self.number else "has started the run"
            description = self.attached.strategy.description
            logger.info("this site %s as worker %d, with %s: %s", what, self.number, request.strategy.name, description)

        self._on_the_first(begin)
        if self.world is None:
            self._account = begin_alone(module, optimizers, LocalConfig(), request.strategy.name)
        self._hooks.append(optimizers[-1].register_step_post_hook(self._after_step))
        return self._account

    @property
    def attached(self) -> Attachment:
        return self._account.attached

    @property
    def _member(self) -> ElasticMember | None:
        """None in a site's further processes."""
        return self._account.member

    def start(self, step: int | None = None) -> None:
        """Takes this site's place in the run. ``step`` is where the loop believes itself, if it has resumed.

        A newcomer gets the run's state now. The first site may leave this to its first step, and load a checkpoint before.
        """
        if self._has_started:
            raise UserError("a site that trains in a run cannot go back to a saved state: load it before the first step")
        self._has_started = True
        counts = self.attached.counts
        step = self.attached.strategy.counted_steps if step is None else step
        counts.steps = counts.updates = 0 if self.number else step
        self.attached.balancer.restore(None)  # at that step

        def begin() -> None:
            assert self.world is not None
            self._account.join()
            self._keep_up(self._steps - 1)  # a loop looks whether it should stop only after a step
            self.world.begin()

        self._on_the_first(begin)
        self._follow(step, self._hand_on(changed=True))

    # --- steps -------------------------------------------------------------------------------------------------------

    def trains(self) -> bool:
        """Returns whether this site trains in the next step. Its first process decides for all."""
        if self._trains is None:
            own = torch.tensor([[self.attached.balancer.trains()]])
            self._trains = bool(own if self._processes is None else self._news.broadcast(own))
        return self._trains

    def _before_step(self, *_: Any) -> None:
        if self._trains is False:  # only the first process's driver knows
            self.attached.optimizer.zero_grad(set_to_none=True)
        self._trains = None
        self._has_stepped = True
        if not self._has_started:
            self.start()
        self.raise_if_cut_off()
        self._step_before = self.attached.counts.steps
        self._version_before = self.attached.strategy.x._version

    def _after_step(self, *_: Any) -> None:
        if self._result is not None:
            self._undo_step(self._result)
            return
        if (member := self._member) is not None:
            self._account.end_step()
            self._keep_up(self._steps)
            if member.step >= self._steps and not member.log.is_cut_off:
                self._merge(member)
        step = self._hand_on(changed=self.attached.strategy.x._version != self._version_before)
        self._follow(self._step_before + 1, step)
        self.should_stop = step >= self._steps or bool(self.cut_off)
        if self.should_stop and not self.cut_off:
            self._keep_the_result()
            if self._processes is not None:
                self._merge_copies(self._processes, takes_mean=False)

    def _keep_up(self, last_step: int) -> None:
        while self._account.is_behind and self._account.step < last_step:
            self._account.skip_step()

    def _hand_on(self, changed: bool) -> int:
        """Gives the site's other processes what the run has changed in the first one; returns the run's step."""
        attached, member = self.attached, self._member
        if member is not None and self._result is None:
            may_load = member.step < self._steps and not member.log.connection.given_up  # a snapshot, in the next step
            self.cut_off = "" if may_load else member.cut_off
        if self._processes is None:
            return attached.counts.steps
        news = torch.tensor([[attached.counts.steps, attached.fresh_steps, changed, bool(self.cut_off)]])
        attached.counts.steps, attached.fresh_steps, has_changed, is_cut_off = self._news.broadcast(news)[0].tolist()
        self.cut_off = self.cut_off or ("its first process has lost the run" if is_cut_off else "")
        if has_changed:
            processes = self._processes
            attached.take(lambda: processes.broadcast(attached.strategy.x))
            for state in _pulled_states(attached.optimizer):
                state.copy_(processes.broadcast(state[None])[0])
        return attached.counts.steps

    def _follow(self, own_step: int, step: int) -> None:
        self._jump += step - own_step
        if step == own_step:
            return
        with warnings.catch_warnings():
            warnings.filterwarnings("ignore", ".*lr_scheduler.step")  # a newcomer's optimizer has made no step yet
            for scheduler in self.schedulers:
                for _ in range(step - own_step):
                    scheduler.step()

    def take_jump(self) -> int:
        """Returns how many steps the run has made without this site since the last call."""
        jump, self._jump = self._jump, 0
        return jump

    # --- the end -----------------------------------------------------------------------------------------------------

    def _merge(self, member: ElasticMember) -> None:
        """Makes the last exchanges at once, because the others wait for them."""
        attached = self.attached
        attached.merge()
        if member.log.is_cut_off:
            return
        self._keep_the_result()
        self._merge_copies(member.world, takes_mean=True)
        settle_buffers(attached.strategy.buffer_policy, attached.module, None, member.world, None, on_all=True)
        member.say_goodbye(is_done=True)

    def _merge_copies(self, world: World, takes_mean: bool) -> None:
        """Bounds and masks need no such care: the script applies them to the result, when the last step returns."""
        for average in self._averages:
            merge_average(average, world, self.attached.strategy.buffer_policy == "average", takes_mean)
        self.attached.merge_copies(world, takes_mean)

    def merge_at_the_end(self, average: nn.Module) -> None:
        """Notes a copy of the model that the last step is to merge. Sites are not in the same step at any other time."""
        if any(each is average for each in self._averages):
            return
        if self.should_stop or self._has_left:
            logger.warning("this site has left the run, so merge_average() leaves the average its own: call it once before "
                           "the loop, and the run's last step merges it")  # fmt: skip
        elif self._has_stepped:
            logger.info("sites are not in the same step at the same time, so the run's last step merges this average")
        self._averages.append(average)

    def _keep_the_result(self) -> None:
        if self._result is None:
            with self.attached.live():
                self._result = self.attached.strategy.x.to("cpu", copy=True)

    def _undo_step(self, result: Tensor) -> None:
        self.attached.take(lambda: result)
        self.attached.counts.steps = self._steps
        if not self._has_warned and self._member is not None:
            self._has_warned = True
            logger.warning("the run has made its %d steps, and further ones change nothing: end the loop once "
                           "exchange.should_stop is true", self._steps)  # fmt: skip

    def finish(self) -> None:
        """Lets go of the model. A site that ends before the run leaves it, with the last weights that all have shared."""
        attached, member = self.attached, self._member
        if not self.should_stop and self._has_started:
            if member is not None:
                others = set(member.log.run_state.present) - {self.number}
                self.leave()
                attached.take(attached.strategy.evaluation if others else attached.strategy.finish)
                if others:
                    logger.warning("this site has ended at step %d of %d, and the others go on", member.step, self._steps)
                self._keep_the_result()
            self._hand_on(changed=True)
        self.close()
        attached.detach()

    def close(self) -> None:
        """Leaves the run and the optimizer, and sends nothing else."""
        self.leave()
        for hook in self._hooks:
            hook.remove()
        self._result = None

    def leave(self) -> None:
        atexit.unregister(self.leave)
        self._has_left = True
        if self.world is not None and not self.world.log.connection.given_up:
            self.world.log.run_state.post_briefly("gone", self.world.rank, LEFT)
        if self.world is not None:
            self.world.log.run_state.close()

    def raise_if_cut_off(self) -> None:
        if self.cut_off:
            raise CutOff(
                f"this site has lost the run at step {self.attached.counts.steps}: {self.cut_off}. Start the script again to "
                "come back. Only if no other site trains any more, resume a checkpoint with a new line"
            )


def _pulled_states(optimizer: Optimizer) -> list[Tensor]:
    """Returns the optimizer's states that a strategy may change."""
    if not isinstance(optimizer, Muon):
        return []
    states = [optimizer.state[parameter] for group in optimizer.param_groups for parameter in group["params"]]
    return [state[key] for state in states for key in sorted(state) if key.startswith("momentum")]
