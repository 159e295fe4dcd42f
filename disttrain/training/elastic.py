"""The accounts of a worker in an elastic run. Losses and the wish to stop ride with the rounds, so nothing more is exchanged."""

import json
import math
import sys
from contextlib import suppress
from typing import Any

from torch import Tensor

from disttrain.driver.member import Member
from disttrain.elastic.protocol import rules
from disttrain.elastic.protocol.connection import Cancelled
from disttrain.elastic.protocol.messages import Record
from disttrain.recording.output import RunFolder
from disttrain.training.agreement import LossMean
from disttrain.worlds import ElasticWorld

ROUNDS = "rounds.jsonl"
"""A file in the run folder, with a line for each round: its step, its contributors, and the hosts of those that are new."""


class _OwnLoss(LossMean):
    """This worker's mean loss. If it has only followed the others since the last record, it is theirs."""

    def __init__(self) -> None:
        super().__init__()
        self.others = math.nan

    def take(self) -> float:
        return super().take() if self.count else self.others


class RidingAgreement:
    """Takes the place of ``Agreement``, and has its attributes. The loss is this worker's own, and ``mean_loss`` the round's."""

    def __init__(self, member: Member) -> None:
        self._member = member
        self.own, self.loss = LossMean(), _OwnLoss()
        self.next = sys.maxsize

    def step(
        self, step: int, loss: float | Tensor | None, stop_requested: bool, exchange: bool = False, finished: bool = False
    ) -> None:
        if loss is not None:
            self.loss.add(loss, 1.0)
        if finished:
            self._member.wish = "finish"
        self._member.end_step()
        if (others := self._member.log.last.loss) is not None:
            self.loss.others = others

    @property
    def stop(self) -> bool:
        return self._member.must_stop

    @property
    def finished(self) -> bool:
        return self._member.log.last.finished and not self._member.log.is_cut_off

    @property
    def metrics(self) -> dict[str, float]:
        last = self._member.log.last
        loss = {} if last.loss is None else {"mean_loss": last.loss}
        return loss | ({"contributors": len(last.contributors)} if last.number else {})


class RoundsFile:
    """Notes who has contributed to which round, in the folder of the worker that writes for its host."""

    def __init__(self, world: ElasticWorld, folder: RunFolder) -> None:
        self._world, self._path = world, folder.path / ROUNDS
        self._named: set[int] = set()

    def note(self, record: Record) -> None:
        if not self._world.leads:
            return
        run_state = self._world.log.run_state
        hosts = dict(enumerate(rules.hosts(run_state.spec, run_state.notices)))
        new = {worker: hosts[worker] for worker in record.contributors if worker in hosts and worker not in self._named}
        self._named |= new.keys()
        line = {"round": record.number, "step": record.step, "contributors": record.contributors}
        with suppress(OSError), self._path.open("a") as file:  # a full disk is reported by the records
            file.write(json.dumps(line | ({"hosts": new} if new else {})) + "\n")


def ending_facts(world: ElasticWorld, completed: bool) -> dict[str, Any]:
    """Returns the summary's entries on who was lost, and on why this worker has ended apart from the others, if it has."""
    log, run_state = world.log, world.log.run_state
    hosts = rules.hosts(run_state.spec, run_state.notices)
    lost = {worker: f"on {hosts[worker]}, {reason}" for worker, reason in world.lost.items() if worker < len(hosts)}
    reason = log.connection.given_up or ("it has missed the last rounds" if log.has_lost_track else "")
    all_have_stopped = run_state.is_abandoned or run_state.is_over
    cut_off = None if completed or not reason else {"reason": reason, "others_may_go_on": not all_have_stopped}
    return {"lost_workers": lost, "cut_off": cut_off}


def wait_for_the_summary(world: ElasticWorld) -> None:
    """Waits until this host's leading worker has written it. If that one dies, another one leads, perhaps this one."""
    log = world.log
    with suppress(Cancelled):
        log.connection.wait_for(
            lambda: world.leads or world.neighbours()[0] in log.run_state.ended, log.connection.patience.stuck
        )
