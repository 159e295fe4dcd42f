"""The duties of a worker of an elastic run between its steps, in anybody's loop.

It follows the run's common step. If rounds have closed without it, it passes their steps without training, so that the strategy
replays them. If their payloads are gone, or it is new, it loads a snapshot. And it writes the snapshots that are ordered from it.
"""

import hashlib
import math
import threading
import time
from collections import deque
from collections.abc import Callable
from dataclasses import asdict
from typing import Any, Literal

from rich.filesize import decimal
from torch import Tensor

from disttrain.driver.attachment import Attachment, StepCounts
from disttrain.driver.packing import pack, unpack
from disttrain.driver.speeds import Effort
from disttrain.driver.step_counts import gap_of
from disttrain.elastic.protocol import rules, snapshots
from disttrain.elastic.protocol.connection import Cancelled
from disttrain.elastic.protocol.messages import Progress, Record
from disttrain.errors import UserError
from disttrain.log import logger
from disttrain.parameters import first_difference, sha256_of
from disttrain.process.differences import refuse_differences
from disttrain.worlds.elastic_world import LEFT, ElasticWorld
from disttrain.worlds.same_start import sha256_of_frozen

SILENCES_TO_AGREE = 2
"""The time for agreeing on a step at which all stop, in units of ``Patience.silence``. Batch systems kill after 30 seconds."""


class TooLate(UserError):
    """The run has ended before this worker could join it."""


class Member:
    """Keeps ``attached``, whose strategy has begun in ``world``, in step with the run.

    Attributes:
        has_trained: whether this worker has trained in the last step that it has ended.
        wish: that the run stops or is finished, at a step that all agree on. It rides with the next round.
        capture_more: returns what the loop adds to a snapshot.
        restore_more: takes that on a worker that has loaded one.
    """

    def __init__(self, attached: Attachment, world: ElasticWorld) -> None:
        self.attached, self.world, self.log = attached, world, world.log
        self.wish: Literal["stop", "finish"] | None = None
        self.capture_more: Callable[[], Any] = lambda: None
        self.restore_more: Callable[[Any], None] = lambda _: None
        self.has_trained = False
        self._strategy = attached.strategy
        self._trained_step = -1
        self._steps = self._tokens = 0  # since the last round
        self._losses: list[Tensor | float] = []
        self._tokens_under_way: dict[int, int] = {}  # by the step of their round
        self._steps_with_order = 0
        self._has_left = threading.Event()
        self._is_asked: Callable[[], bool] = lambda: False
        world.step = lambda: attached.counts.steps
        world.take_progress = self._take_progress
        world.anchor = lambda: self._strategy.shared.get("anchor")
        self._efforts: deque[tuple[int, dict[int, Effort]]] = deque()  # not heard yet, with the step at which they are due
        self._note_record = self.log.on_record
        self.log.on_record = self._note_efforts

    @property
    def step(self) -> int:
        return self.attached.counts.steps

    # --- the start ---------------------------------------------------------------------------------------------------

    def begin(self) -> None:
        """Compares the model with the run's. A newcomer then gets the run's state. Raises a UserError if it cannot."""
        log, world, x = self.log, self.world, self._strategy.x
        log.state_bytes = sum(each.nbytes for each in self._strategy.shared.values()) + x.nbytes * (not self._has_anchor)
        refuse_differences(world, "model", self._model_facts(), "Load the same model on every host, and train the same part")
        origins = world.exchange_facts({"origin": sha256_of({"x": x}) if self.step == 0 else ""})
        if not log.is_founder:
            self._join(has_origin=len(origins) > 1 and origins[0] == origins[-1])
        log.note_progress()

    def _model_facts(self) -> dict[str, str]:
        units = self._strategy.layout.units
        shapes = hashlib.sha256(" ".join(f"{unit.name} {list(unit.shape)}" for unit in units).encode()).hexdigest()
        return {
            "the trained parameters": f"{len(units)} with {self._strategy.layout.numel:,} entries, hash {shapes[:8]}",
            "the frozen weights": f"hash {sha256_of_frozen(self.attached.module)[:16]}",
        }

    def _join(self, has_origin: bool) -> None:
        """Replays the run from its beginning, if this worker has the first weights and that is cheaper than a snapshot."""
        run_state = self.log.run_state
        if run_state.is_over:
            raise TooLate("the run has ended before this worker could join it")
        replay_bytes = run_state.newest.number * sum(each.size for each in run_state.newest.contributions)
        if has_origin and run_state.newest.kept_from == 1 and replay_bytes < self.log.state_bytes and run_state.present:
            if run_state.newest.number:
                self.attached.fresh_steps = 0
            self.log.go_on_after(rules.first_record(run_state.spec))
            logger.info(f"worker {self.log.worker} has the run's first weights, and needs no snapshot")
            return
        self._load()
        if reason := self.log.connection.given_up:
            raise (TooLate if run_state.is_over else UserError)(f"this worker could not join: {reason}")

    # --- between steps -----------------------------------------------------------------------------------------------

    def count(self, loss: Tensor | float | None = None, tokens: int = 0) -> None:
        """Counts a step in which this worker has trained."""
        self._trained_step = self.step
        self._steps += 1
        self._tokens += tokens
        if loss is not None:
            self._losses.append(loss)

    def end_step(self) -> None:
        """Runs after every step, passed ones too. If it loads a snapshot, :attr:`step` jumps."""
        self.log.note_progress()
        if self.world.rounds is not None:
            self.world.rounds.wait_for_due_rounds(self.step)  # they may have named this step as the last
        while self._efforts and self._efforts[0][0] <= self.step:  # all have these by now, and perhaps no later one
            self.attached.pace.hear(self._efforts.popleft()[1])
        if self.log.has_lost_track and not self.log.connection.given_up:
            self._load()
        elif self.log.orders and not self.log.is_cut_off and self.step != self._strategy.total_steps:
            self._write_snapshot()
        self.has_trained = self.step == self._trained_step
        self.world.end_step()

    @property
    def is_behind(self) -> bool:
        """Whether the next step is to be passed: a later round has closed, or this worker is slow and its loop does not ask."""
        is_behind = self.log.run_state.newest.step > self.step or self.attached.pace.passes_unasked
        return is_behind and not self.log.connection.given_up

    @property
    def must_stop(self) -> bool:
        """Whether all have agreed to stop after this step, or this worker is cut off for good."""
        stop_at = self.log.last.stop_at
        return bool(self.log.connection.given_up) or (stop_at is not None and self.step >= stop_at)

    @property
    def tokens(self) -> int:
        """The tokens of all workers since the run was last started. For rounds that are still open, it is an estimate."""
        last = self.log.last
        self._tokens_under_way = {step: tokens for step, tokens in self._tokens_under_way.items() if step > last.step}
        return last.tokens + (self._tokens + sum(self._tokens_under_way.values())) * len(self.world.members)

    @property
    def _lag(self) -> int:
        """The most steps from the start of an exchange to its landing."""
        strategy = self._strategy
        return int(getattr(strategy, "delay", strategy.period * (1 + getattr(strategy.config, "delay", 0))))

    def _take_progress(self) -> Progress:
        loss = float(sum(self._losses)) / len(self._losses) if self._losses else math.nan
        progress = Progress(
            steps=self._steps,
            tokens=self._tokens,
            loss=loss if math.isfinite(loss) else None,
            wish=self.wish,
            lag=self._lag,
            effort=self.attached.pace.take_effort(self.log.worker in self.log.last.members),
        )
        if self._tokens:
            self._tokens_under_way[self.step] = self._tokens
        self._steps, self._tokens, self._losses = 0, 0, []
        return progress

    def _note_efforts(self, record: Record) -> None:
        """Runs on the lane, for every record that this worker goes through."""
        efforts = {each.worker: each.progress.effort for each in record.contributions}
        if any(efforts.values()):
            due = record.step + max(each.progress.lag for each in record.contributions)
            self._efforts.append((due, {worker: Effort(*each or ()) for worker, each in efforts.items()}))
        self._note_record(record)

    # --- snapshots ---------------------------------------------------------------------------------------------------

    @property
    def _has_anchor(self) -> bool:
        """Whether the strategy's shared state holds the model. Otherwise a newcomer copies a member's own."""
        return self._strategy.one_result

    def _state(self) -> dict[str, Tensor]:
        """Returns the live tensors that a newcomer needs, after all exchanges in flight have arrived."""
        strategy, module = self._strategy, self.attached.module
        strategy.settle()
        if self.world.rounds is not None:
            self.world.rounds.wait_for_rounds(self.step)
        persistent = module.state_dict(keep_vars=True).keys()
        buffers = {f"buffer {name}": buffer for name, buffer in module.named_buffers() if name in persistent}
        return strategy.shared | buffers | ({} if self._has_anchor else strategy.local | {"parameters": strategy.x})

    def _write_snapshot(self) -> None:
        """Prefers a step without an exchange in flight, for whose result it would have to wait and send one more copy."""
        self._steps_with_order += 1
        patience = gap_of(self._strategy)  # fragments may always be in flight
        if self.world.rounds is not None and not self.world.rounds.is_idle and self._steps_with_order < patience:
            return
        self._steps_with_order = 0
        with self.attached.live():
            state = self._state()
            speeds = {"pace": self.attached.pace.state(), "efforts": list(self._efforts)}
            data = pack({"state": state, "counts": asdict(self.attached.counts), "more": self.capture_more()} | speeds)
        if not self.log.is_cut_off:
            snapshots.write(self.log, data)

    def _load(self) -> None:
        live = self._state()
        logger.info(f"worker {self.log.worker} asks the others for the state of the run")
        try:
            data = snapshots.load(self.log)
        except snapshots.NobodyLeft as error:
            self.log.connection.give_up(str(error))
            return
        except Cancelled:
            return
        self.world.note_members(self.log.last)
        received = unpack(bytes(data))
        if found := first_difference(live, received["state"]):
            raise UserError("the run has another model or strategy: {0} is {2} there, and {1} here".format(*found))

        def restore() -> Tensor:
            for name, tensor in live.items():
                tensor.copy_(received["state"][name])
            self._strategy.join()
            return self._strategy.x

        self.attached.take(restore)
        self.attached.counts = StepCounts(**received["counts"])
        self.attached.fresh_steps = 0
        self._steps, self._tokens, self._losses = 0, 0, []
        self.attached.pace.restore(received["pace"], of_this_run=True)
        self._efforts = deque((step, {w: Effort(*each) for w, each in heard.items()}) for step, heard in received["efforts"])
        self.restore_more(received["more"])
        logger.info(f"step {self.step}: worker {self.log.worker} has loaded the state of the run ({decimal(len(data))})")

    # --- the end -----------------------------------------------------------------------------------------------------

    def listen(self, is_asked: Callable[[], bool], stops_all: bool) -> None:
        """Acts on a request to stop, also while this worker waits. With ``stops_all`` the run stops; otherwise it is left."""
        self._is_asked = is_asked
        self.world.is_leaving = lambda: is_asked() and not stops_all
        self.log.connection.spawn(self._watch, is_asked, stops_all)

    def _watch(self, is_asked: Callable[[], bool], stops_all: bool) -> None:
        run_state, connection = self.log.run_state, self.log.connection
        deadline = math.inf
        while not self._has_left.wait(0.05) and not connection.given_up:
            if any(notice.kind == "halt" for notice in run_state.notices):
                connection.give_up("the run was stopped on its first host")
            elif is_asked() and not stops_all:
                self.leave("gone", LEFT)
            elif is_asked():
                self.wish = self.wish or "stop"
                deadline = min(deadline, time.monotonic() + SILENCES_TO_AGREE * connection.patience.silence)
                if time.monotonic() > deadline and not self.must_stop:
                    self.leave("halt")

    def say_goodbye(self, is_done: bool) -> None:
        """Leaves after the last step. Unless that was the end for all, the others go on."""
        if is_done and not self.log.is_cut_off:
            self.leave("done")
        else:
            self.leave("gone", LEFT)
        self.log.run_state.close()

    def leave(self, kind: Literal["gone", "done", "halt"], reason: str = "") -> None:
        """Tells the others, and ends this worker's part in the run."""
        if not self._has_left.is_set():
            self._has_left.set()
            self.log.run_state.post_briefly(kind, self.log.worker, reason)
            self.log.connection.give_up("this worker was asked to stop" if self._is_asked() else "this worker has left")
