"""The duties of a worker of an elastic run between its steps, in anybody's loop.

It follows the run's common step. If rounds have closed without it, it skips their steps without training, so that the strategy
replays them. If their payloads are gone, or it is new, it loads a snapshot. And it writes the snapshots that are ordered from it.
"""

import hashlib
import math
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from dataclasses import asdict
from typing import Any, Literal, Protocol

from rich.filesize import decimal
from torch import Tensor

from disttrain.driver.attachment import Attachment
from disttrain.driver.bucket_bill import BucketBill
from disttrain.driver.lineage import CommonRound, Lineage
from disttrain.driver.packing import pack, unpack
from disttrain.driver.rates import WARM_UP_STEPS
from disttrain.driver.recovery import Recovery
from disttrain.driver.riding_status import RidingStatus
from disttrain.driver.ticks import Ticks
from disttrain.elastic.protocol import rules, snapshots
from disttrain.elastic.protocol.connection import Cancelled
from disttrain.elastic.protocol.entering import TOO_LATE
from disttrain.elastic.protocol.messages import Progress, Record, Validation
from disttrain.errors import UserError, users_mistakes
from disttrain.frozen import sha256_of_values
from disttrain.log import logger
from disttrain.parameters import first_difference, in_dtypes_of
from disttrain.process.differences import refuse_differences
from disttrain.recording.output import RunFolder
from disttrain.recording.rounds import RoundsFile
from disttrain.recording.timeline import Head, Jump, Step, TimelineFile
from disttrain.strategies.base import Strategy, StrategyConfig
from disttrain.strategies.needs import ONLY_MEANS, Facility, Need, refuse_unmet
from disttrain.strategies.rounds import InRounds
from disttrain.waits import Cause
from disttrain.worlds.by_value import has_the_first_ones_base
from disttrain.worlds.elastic_world import LEFT, ElasticWorld
from disttrain.worlds.gathering_world import Participant, sampled_places
from disttrain.worlds.world import CPU

SILENCES_TO_AGREE = 2
"""The time for agreeing on a step at which all stop, in units of ``Patience.silence``. Batch systems kill after 30 seconds."""


class TooLate(UserError):
    """The run has ended before this worker could join it."""


class Diverged(RuntimeError):
    """The guards have left out this site's deltas again and again, so it has left the run. It holds the last common model."""


class Extras(Protocol):
    """The part of a snapshot that a loop adds."""

    def capture_extras(self) -> Any: ...

    def restore_extras(self, extras: Any, is_ahead: bool) -> None: ...


class ElasticMember(Participant):
    """Keeps ``attached``, whose strategy has begun in ``world``, in step with the run."""

    def __init__(self, attached: Attachment, world: ElasticWorld) -> None:
        assert isinstance(attached.status, RidingStatus)
        self.attached, self.world, self.log = attached, world, world.log
        self.status = attached.status
        self.recovery = Recovery(attached)
        self.lineage = attached.lineage = Lineage(self.log)
        self.figures: dict[int, Validation] = {}  # each site's latest
        self._strategy = attached.strategy
        if world.is_private:
            _refuse_what_needs_more_than_means(self._strategy)
        self._bill = BucketBill(attached.strategy, world)
        self._extras: Extras | None = None
        self._rounds_file: RoundsFile | None = None
        self._steps_with_order = 0
        self._has_left = threading.Event()
        self._is_asked: Callable[[], bool] = lambda: False
        self._stops_all = False
        self._timeline: TimelineFile | None = None
        if attached.strategy.backlog is not None:
            attached.ticks = Ticks(attached.strategy, attached.balancer, self.status, world)
        self.ticks = attached.ticks
        world.participant = self

    # --- what the world asks -----------------------------------------------------------------------------------------

    @property
    def step(self) -> int:
        return self.attached.counts.steps

    @property
    def tick(self) -> int:
        return self.attached.balancer.tick

    @property
    def meeting_step(self) -> int:
        """A worker that was left out of the last rounds may have gone beyond the last step."""
        return min(self.step, self.status.last_step or self.step)

    @property
    def may_miss_meetings(self) -> bool:
        return self.ticks is not None and self.status.last_step is None

    @property
    def anchor(self) -> Tensor | None:
        return self._strategy.shared.get("anchor")

    def sample_of_the_anchor(self) -> Tensor | None:
        return self.attached.sample_of_the_anchor(sampled_places(self._strategy.layout.d, self.tick))

    @property
    def is_leaving(self) -> bool:
        return self._is_asked() and not self._stops_all

    def take_progress(self) -> Progress:
        return self.status.take_progress(self.tick)

    def take_back(self, progress: Progress) -> None:
        self.status.take_back(progress)

    def note_record(self, record: Record) -> None:
        self.status.note_record(record)
        self._bill.note_record(record)
        if self._rounds_file is not None and self.world.leads:
            self._rounds_file.note(record, self.log.run_state.seats)
        for each in record.contributions:
            if each.progress.validation is not None and each.progress.validation.samples:
                self.figures[self.world.site_of(each.worker)] = each.progress.validation
        if epochs := [each.progress.epochs for each in record.contributions if each.progress.epochs]:
            self.attached.balancer.compare_epochs(min(epochs))

    def fail(self, reason: str) -> None:
        self.leave("gone", reason)

    def write_rounds_to(self, folder: RunFolder) -> None:
        self._rounds_file = RoundsFile(folder)

    def write_timeline_to(self, folder: RunFolder) -> None:
        """Serves a loop that a simulation can repeat."""
        if self.ticks is not None:
            head = Head(worker=self.log.worker, site=self.world.rank, founders=self.world.size, run=self.log.run_state.spec.place)
            self._timeline = self.ticks.timeline = TimelineFile(folder.timelines, head)

    # --- the start ---------------------------------------------------------------------------------------------------

    def begin(self, extras: Extras | None = None) -> None:
        """Compares the model with the run's. A newcomer then gets the run's state. Raises a UserError if it cannot."""
        self._extras = extras
        log, world, x = self.log, self.world, self._strategy.x
        log.total_steps = self._strategy.total_steps or 0
        log.state_bytes = self.attached.shared_bytes + x.nbytes * (not self._strategy.one_result)
        refuse_differences(world, "model", self._model_facts(), "Load the same model on every host, and train the same part")
        origin = self.attached.sha256_of_the_vector() if self.step == 0 else ""
        starts = world.exchange_facts({"origin": origin, "common": list(self.lineage.start or (self.tick, self.step))})
        has_heard_the_first = log.is_founder or len(starts) > 1
        if has_heard_the_first:
            self.lineage.begin(CommonRound(*starts[0]["common"]))
        if not log.is_founder:
            self._join(has_origin=has_heard_the_first and starts[0]["origin"] == origin)
        elif self.step and self._timeline is not None:
            self._timeline.end_with("it was resumed from a checkpoint")
        if log.worker == 0 and snapshots.awaits_newcomers(log):
            self._offer_the_first_state()
        if self.ticks is not None:
            self.ticks.follow_the_runs_step()
        self._bill.begin()
        log.note_progress()

    def _offer_the_first_state(self) -> None:
        strategy = self._strategy

        def open_the_first_round() -> Tensor:
            if isinstance(strategy, InRounds) and not strategy.steps:  # a script may have loaded weights since it has begun
                strategy.open()
            return strategy.x

        self.attached.take(open_the_first_round)
        snapshots.offer_first_state(self.log, self._packed_state())

    def _model_facts(self) -> dict[str, str]:
        units = self._strategy.layout.units
        shapes = hashlib.sha256(" ".join(f"{unit.name} {list(unit.shape)}" for unit in units).encode()).hexdigest()
        frozen = sha256_of_values(self.attached.frozen())
        first = self.world.exchange_facts({"frozen": frozen})[0]["frozen"]
        frozen = first if has_the_first_ones_base(self.attached.frozen(), self.world) else frozen
        return {
            "the trained parameters": f"{len(units)} with {self._strategy.layout.numel:,} entries, hash {shapes[:8]}",
            "the frozen weights": f"hash {frozen[:16]}",
        }

    def _join(self, has_origin: bool) -> None:
        """Replays the run from its beginning, if this worker has the first weights and that is cheaper than a snapshot."""
        run_state = self.log.run_state
        if run_state.is_over:
            raise TooLate(TOO_LATE)
        replay_bytes = run_state.newest.number * run_state.newest.replay_bytes
        has_company = bool(run_state.present) or not run_state.newest.number  # before the first round, nobody has more
        if has_origin and run_state.newest.kept_from == 1 and replay_bytes < self.log.state_bytes and has_company:
            if run_state.newest.number:
                self.attached.fresh_steps = 0
            self.log.go_on_after(rules.first_record(run_state.spec))
            logger.info(f"{self.world.own_label} has the run's first weights, and needs no snapshot")
            return
        self._load()
        if reason := self.log.connection.given_up:
            raise TooLate(TOO_LATE) if run_state.is_over else UserError(f"this worker could not join: {reason}")

    # --- between steps -----------------------------------------------------------------------------------------------

    def end_step(self) -> None:
        """Runs after the status of every step, skipped ones too. If it loads a snapshot, :attr:`step` jumps."""
        self._note_step()
        self.world.pass_meetings()
        self.recovery.after_step()
        if self.recovery.failure:
            self.fail(rules.UNSOUND)
        self._make_pressing_ticks()
        if self.log.has_lost_track and not self.log.connection.given_up:
            self._load()
            self._make_pressing_ticks()
        elif self.log.orders and not self.log.is_cut_off and self._is_time_for_a_snapshot():
            self._write_snapshot()
        if self.ticks is not None:
            self.ticks.agree_on_the_last_step()
            self.ticks.follow_the_runs_step()
        self._bill.end_step(self.step)
        self.world.end_step()

    def _make_pressing_ticks(self) -> None:
        if (ticks := self.ticks) is None or not ticks.is_pressed:
            return

        def make_them() -> Tensor:
            ticks.make_pressing_ones()
            return self._strategy.x

        self.attached.take(make_them)

    @property
    def is_behind(self) -> bool:
        """Whether the next step is to be skipped: the run is beyond it, or this worker is slow and its loop does not ask."""
        is_behind = self.log.run_state.newest.step > self.step if self.ticks is None else self.ticks.jumps
        return (is_behind or self.attached.balancer.skips_unasked) and not self.log.connection.given_up

    def _note_step(self) -> None:
        if (timeline := self._timeline) is None:
            return
        attached, balancer = self.attached, self.attached.balancer
        if self._strategy.soundness.non_finite or self._strategy.soundness.refusal or self.log.has_strayed:
            timeline.end_with("its gradients or updates were not all sound")
        entry = Step(
            does="misses" if balancer.has_missed else "skips" if balancer.has_skipped else "trains",
            samples=dict(balancer.last_row.samples),
            lacks_founders=self.world.lacks_founders,
            warm_up=attached.fresh_steps / WARM_UP_STEPS,
        )
        timeline.note_step(self.step, entry)

    # --- snapshots ---------------------------------------------------------------------------------------------------

    def _state(self) -> dict[str, Tensor]:
        """Returns the live tensors that a newcomer needs, after all exchanges in flight have arrived."""
        strategy, module = self._strategy, self.attached.module
        if self.world.rounds is not None:
            self.world.rounds.wait_for_rounds(self.tick)
        strategy.settle()
        persistent = () if self.world.is_private else module.state_dict(keep_vars=True).keys()  # they follow from its data
        buffers = {f"buffer {name}": buffer for name, buffer in module.named_buffers() if name in persistent}
        own = {} if strategy.one_result else strategy.local | {"parameters": strategy.x}  # without an anchor, it copies ours
        return self.attached.shared_state() | buffers | own

    def _is_time_for_a_snapshot(self) -> bool:
        """Prefers a step without an exchange in flight, for whose result it would have to wait and send one more copy."""
        if self.ticks is not None:
            return self.ticks.may_write_a_snapshot()
        self._steps_with_order += 1
        patience = self._strategy.cadence.gap  # fragments may always be in flight
        is_good = self.world.rounds is None or self.world.rounds.is_idle or self._steps_with_order >= patience
        return is_good and self.step != self._strategy.total_steps

    def _write_snapshot(self) -> None:
        self._steps_with_order = 0
        data = self._packed_state()
        if not self.log.is_cut_off:
            snapshots.write(self.log, data)

    def _packed_state(self) -> bytes:
        with self.attached.live():
            state = self._state()
            speeds = {"pace": self.attached.balancer.state(), "efforts": list(self.status.efforts)}
            more = None if self._extras is None else self._extras.capture_extras()
            return pack({"state": state, "counts": asdict(self.attached.counts), "tick": self.tick, "more": more} | speeds)

    def _load(self) -> None:
        live, traffic = self._state(), self.world.traffic
        may_keep, tick, step = not self.log.has_strayed, self.tick, self.step
        logger.info(f"{self.world.own_label} asks the others for the state of the run")
        try:
            with traffic.because_of(Cause.CATCHING_UP), traffic.waiting(CPU, "snapshot"):
                data = snapshots.load(self.log)
        except snapshots.NobodyLeft as error:
            self.log.connection.give_up(str(error))
            return
        except Cancelled:
            return
        self.world.note_members(self.log.last)
        received = unpack(bytes(data))
        received["state"] = in_dtypes_of({name: live[name] for name in live if name.startswith("buffer ")}, received["state"])
        if found := first_difference(live, received["state"]):
            raise UserError("the run has another model or strategy: {0} is {2} there, and {1} here".format(*found))

        def restore() -> Tensor:
            for name, tensor in live.items():
                tensor.copy_(received["state"][name])
            self.attached.keep_shared_state(live)
            if not (may_keep and self._strategy.rejoin()):
                self._strategy.join()
                if received["counts"]["steps"]:  # before the first step, all optimizers are fresh
                    self.attached.fresh_steps = 0
                self.status.forget()
            return self._strategy.x

        self.attached.take(restore)
        backlog = self._strategy.backlog
        if not (is_ahead := backlog is not None and step > received["counts"]["steps"]):
            self.attached.counts.restore(received["counts"])
        if backlog is not None:
            backlog.late = self.step - received["tick"]
        if self._timeline is not None and self.step:
            self._timeline.note_jump(Jump(from_tick=tick, from_step=step, to_tick=self.tick, to_step=self.step))
        self._strategy.soundness.forget_steps()
        self.attached.balancer.restore(received["pace"], of_this_run=True)
        self.status.restore_efforts(received["efforts"])
        if self._extras is not None:
            self._extras.restore_extras(received["more"], is_ahead)
        logger.info(f"step {self.step}: {self.world.own_label} has loaded the state of the run ({decimal(len(data))})")

    # --- the end -----------------------------------------------------------------------------------------------------

    def listen(self, is_asked: Callable[[], bool], stops_all: bool) -> None:
        """Acts on a request to stop, also while this worker waits. With ``stops_all`` the run stops; otherwise it is left."""
        self._is_asked, self._stops_all = is_asked, stops_all and not self.world.is_private
        self.log.connection.spawn(self._watch)

    def _watch(self) -> None:
        run_state, connection = self.log.run_state, self.log.connection
        deadline = math.inf
        while not self._has_left.wait(0.05) and not connection.given_up:
            if any(notice.kind == "halt" for notice in run_state.notices):
                connection.give_up("the run was stopped on its first host")
            elif self.is_leaving:
                self.leave("gone", LEFT)
            elif self._is_asked():
                self.status.wish = self.status.wish or "stop"
                deadline = min(deadline, time.monotonic() + SILENCES_TO_AGREE * connection.patience.silence)
                if time.monotonic() > deadline and not self.status.stop:
                    self.leave("halt")

    @property
    def cut_off(self) -> str:
        """Why this worker cannot end with the others; empty if it can."""
        missed = "it has missed the last rounds" if self.log.has_lost_track else ""
        return self.recovery.failure or self.log.connection.given_up or missed

    @property
    def is_trusted(self) -> bool:
        """Whether this site's buffers may become the run's."""
        return not self.recovery.count and self._strategy.soundness.refusal is None

    def facts(self, completed: bool) -> dict[str, Any]:
        """Returns the summary's entries on the sites, and on why this one has ended apart from the others, if it has."""
        run_state, seats = self.log.run_state, self.world.seats
        lost = {site: f"on {seats[site].host}, {reason}" for site, reason in self.world.lost.items()}
        cut_off = {"reason": self.cut_off, "others_may_go_on": not (run_state.is_abandoned or run_state.is_over)}
        return {
            "sites": {site: seat.name for site, seat in seats.items() if seat.name},
            "lost_workers": lost,
            "cut_off": None if completed or not self.cut_off else cut_off,
            "recoveries": self.recovery.count,
            "waits": dict(self.world.traffic.causes),
            "late_steps": self._strategy.steps_late,
            **({"discarded_steps": steps} if (steps := self.log.last.discarded.steps) else {}),
        }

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


def _refuse_what_needs_more_than_means(strategy: Strategy) -> None:
    needs = list(strategy.config.needs()) if isinstance(strategy.config, StrategyConfig) else []
    if not strategy.one_result:
        needs.append(Need(Facility.OTHERS_UPDATES, "this strategy", "without a common model, a newcomer copies a site's own"))
    with users_mistakes("strategy: "):
        refuse_unmet(needs, ONLY_MEANS)


def wait_for_the_summary(world: ElasticWorld) -> None:
    """Waits until this host's leading worker has written it. If that one dies, another one leads, perhaps this one."""
    log = world.log
    with suppress(Cancelled):
        log.connection.wait_for(lambda: world.leads or world.leader_has_ended, log.connection.patience.stuck)
