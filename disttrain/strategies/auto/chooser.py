"""Decides when ``auto`` changes between rounds and gradients, and fits the rounds to the link.

Workers make their first steps alone, and time them. Then they probe the link with messages that grow only while they are quick,
and choose. So a thin link never has to carry a whole gradient. An elastic run has only rounds to choose from, and needs no probe:
it begins with the shortest rounds, and its first exchanges show the link's speed.

Once in a round, each worker reports how long its steps and an exchange have taken. The reports are integers, and travel on the
lane of the exchanges. The median of the last three decides, so one slow round changes nothing. All inputs of a decision are the
same on all workers, and are saved in checkpoints.

Workers that average gradients *review* their way: after its first reports, when their times change, and whenever the run has
become twice as old. They then tell compressing from waiting, probe the link, and may take fewer bits or more.
"""

from collections.abc import Sequence

import torch
from torch import Tensor

from disttrain.strategies.auto.announcements import ChoiceAnnouncer, Chosen
from disttrain.strategies.auto.choice import FIRST_STEPS, Choice, ExchangeMode
from disttrain.strategies.auto.compressing import Senders
from disttrain.strategies.auto.decision import (
    MOST_WAITING_PERCENT,
    SHORTEST_ROUND,
    LinkLoad,
    RoundSettings,
    Timing,
    adapted,
    are_even,
)
from disttrain.strategies.auto.estimates import REMEMBERED, SpeedEstimates
from disttrain.strategies.auto.gradients import Gradients, allowed_ways, has_room_for_the_delay
from disttrain.strategies.auto.measuring import CompressingShare, LinkSpeed, Measures, probe, summarize_reports
from disttrain.strategies.auto.peers import ReplicaPeers
from disttrain.strategies.auto.speedup import NEARLY, Speedup
from disttrain.strategies.auto.step_time import StepModel, StepTime
from disttrain.strategies.base import Strategy
from disttrain.strategies.local_updates.cost_saving import CostSaving
from disttrain.strategies.local_updates.reports import Reporter
from disttrain.strategies.pending import Pending
from disttrain.strategies.roles import late_gradients_of
from disttrain.strategies.thin_link.defaults import delay_for_skips
from disttrain.strategies.thin_link.strategy import ThinLink
from disttrain.worlds.world import CPU, InFlight

LEAST_PROBE = 2**18
"""The bytes up to which a probe's messages may grow, even for a tiny model."""
LOCAL_NETWORK = 125_000_000
"""The bytes per second from which the GPUs may have a faster interconnect than the hosts' network."""


class Chooser:
    """Measures the steps and the link of a ``strategy`` with an ``AutoConfig``, and chooses for it.

    The strategy carries out what :meth:`choose` returns. This class makes only the changes that keep the mode: it retimes the
    ``rounds``, and makes ``peers`` equal whose reports show that they have drifted apart.

    Threads: the gather of reports and the probe of the link run as jobs on the lane of the rounds. All else runs in the training
    loop's thread, and so does the second probe, over the GPUs' interconnect. Workers decide only by gathered reports, so all of
    them make the same change in the same step.

    Attributes:
        may_compress: whether gradients may be averaged in fewer bits; :meth:`allow` changes it.
        may_delay: whether they may be applied a step late.
    """

    def __init__(self, strategy: Strategy, rounds: ThinLink, peers: ReplicaPeers, estimates: SpeedEstimates) -> None:
        self._strategy = strategy
        self._config = strategy.config
        self._rounds = rounds
        self._peers = peers
        self._estimates = estimates
        self._choice = torch.tensor([Choice()], device=CPU)  # a tensor, so that it is saved with the state
        self._reports = Pending([len(Measures._fields)], self._choice, _summary)  # one slot, number 0, for the reports in flight
        self._has_skips = False  # whether slow workers skip steps, which rules out averaged gradients
        self._delay_for_skips = 0
        self._announcer = ChoiceAnnouncer(strategy, estimates, self._config.link)
        self.may_compress: bool = self._config.compresses_gradients
        self.may_delay = True
        self._measured: StepTime | None = None  # the present way's step, during a review

    def begin(self) -> None:
        """Runs whenever the rounds have begun on a vector."""
        rounds = self._rounds
        world = rounds.world
        self._world = world
        self._lane = rounds.lane
        self._context = rounds.context
        self._reporter = Reporter(self._context.step_timer)
        self._compressing = CompressingShare(self._context.step_timer.traffic)
        rounds.after_exchange = self._reporter.end_exchange
        cost_saving = CostSaving.for_a_bucket(self._context.total_steps) if world.bills_requests else None
        self._estimates.load = LinkLoad.of(rounds.whole_layout, rounds.x.element_size(), world.size, world.elastic, cost_saving)
        self.allow(may_compress=self.may_compress, may_delay=self.may_delay)
        self._never_choose_if_alone()

    def _never_choose_if_alone(self) -> None:
        if not self._world.has_others:
            self._update_choice(mode=ExchangeMode.GRADIENTS, probe_at=0, workers=1)

    def allow(self, *, may_compress: bool, may_delay: bool) -> None:
        """Updates the ways of averaging gradients that the run may choose from, and their load on the link."""
        self.may_compress = may_compress
        self.may_delay = may_delay
        hosts = self._world.hosts
        can_compress = self._strategy.averages_gradients and not self._context.has_sparse_gradients
        self._estimates.ways = allowed_ways(may_compress and can_compress, may_delay)
        group_size = hosts.group_size_in_any_order
        senders = Senders(self._world.size // group_size, group_size)
        if self._peers.shards is not None:
            senders = Senders(self._world.size, shards=self._world.shard_group.size)
        self._estimates.experience.begin(StepModel(self._rounds.whole_layout, self._rounds.x.element_size(), senders))
        crowding = 1.0
        if self._config.link is None and group_size > 1:  # in a probe, the workers of a host share its link
            crowding = max(hosts._replace(own=host).crowding for host in set(hosts.numbers))
        self._estimates.load = self._estimates.load._replace(crowding_percent=round(100 * crowding))

    def allow_for_skips(self, spans: Sequence[int], reach: int) -> None:
        """Learns how many steps of the run one step of each worker spans. The delay will cover those up to ``reach``."""
        self._has_skips = max(spans, default=1) > 1
        self._delay_for_skips = delay_for_skips(spans, reach)

    @property
    def choice(self) -> Choice:
        return Choice(*self._choice[0].tolist())

    def _update_choice(self, **changes: int) -> None:
        self._choice.copy_(torch.tensor([self.choice._replace(**changes)], device=CPU))

    # --- measuring ----------------------------------------------------------------------------------------------------

    def begin_step(self) -> None:
        self._reporter.begin_step()
        self._compressing.begin_step()

    def end_step(self) -> None:
        if self._are_steps_typical:
            self._reporter.end_step(self._world.public_work(self._strategy.work))
            self._compressing.end_step()

    @property
    def _are_steps_typical(self) -> bool:
        """False in the first steps of a delay, which wait on any link."""
        late = late_gradients_of(self._strategy)
        return late is None or not late.waits_left

    def send_reports_if_due(self) -> None:
        """Runs before the rounds count a step."""
        choice = self.choice
        step = self._rounds.steps + 1
        is_before_first_choice = choice.mode == ExchangeMode.UNDECIDED and step + 1 == choice.probe_at
        if self._rounds.backlog is not None and is_before_first_choice:
            self._reports.post(0, self._start_reports())  # a step early, so that the choice need not wait for it
            self._update_choice(read_at=step + 1)
        if choice.reports_in(step) and self._strategy.exchange_due:
            self._reports.post(0, self._start_reports())
            pause = 0
            if self._estimates.is_link_known:  # early reports soon correct a probe's error
                pause = min(self._rounds.period, max(SHORTEST_ROUND, step - choice.since))
            self._update_choice(report_from=step + pause, read_at=step + self._rounds.delay)

    @property
    def flights_due(self) -> list[InFlight]:
        """The reports in flight, if the next step reads them."""
        return self._reports.flights([0]) if self.choice.read_at == self._rounds.steps + 1 else []

    def read_reports_if_due(self) -> None:
        """Runs after the rounds have counted a step."""
        summary = self._reports.take(0) if self._rounds.steps == self.choice.read_at else None
        if summary is not None:
            self._adapt(Measures(*summary[0].tolist()))
            self._announcer.announce_if_workers_changed(self._chosen)

    def _start_reports(self) -> InFlight:
        return self._lane.start(self._reporter.gather_reports, self._lane, self._own_reports())

    def _own_reports(self) -> Tensor:
        """Returns this process's reports ``[L, k]``.

        Their fingerprint is a hash of what must be equal on all workers. That is the weights while gradients are averaged, and
        otherwise the kind of optimizer, without which workers cannot change to gradients. Shards are not hashed: as under other
        strategies, sharded hosts are made equal only at the end.
        """
        report = self._reporter.take_report()
        if self._strategy.gradients_due and self._peers.shards is None:
            hashes = self._rounds.x.view(torch.int32).sum(1, dtype=torch.int32).tolist()
        else:
            hashes = [self._peers.optimizers_fingerprint] * len(self._rounds.x)
        return torch.tensor([report._replace(fingerprint=value) for value in hashes], device=CPU)

    # --- choosing -----------------------------------------------------------------------------------------------------

    def choose(self) -> RoundSettings | Gradients | None:
        """Returns what the strategy is to change to; None if nothing changes. If the link is probed, all workers wait meanwhile.

        Rounds that go on need no change, because the next reports fit them to the link.
        """
        mode = self.choice.mode
        steps = self._rounds.steps
        report = self._reports.take(0)
        if mode == ExchangeMode.UNDECIDED:
            first = _summary(self._start_reports()) if report is None else report
            self._estimates.assume(**Measures(*first[0].tolist())._asdict())
            if not self._estimates.measures.step:  # no step is timed yet, because the run was resumed just now
                self._update_choice(probe_at=steps + FIRST_STEPS)
                return None
        self._measure()
        chosen = self._decide_what_is_feasible()
        if mode == ExchangeMode.GRADIENTS and chosen is self._estimates.way:
            return None
        self._update_choice(since=steps, report_from=steps + 1, workers=self._estimates.measures.workers)
        self._reporter.forget_exchange()
        if mode != ExchangeMode.ROUNDS:
            return chosen
        may_leave_rounds = isinstance(chosen, Gradients) and self._are_optimizers_alike()
        return chosen if may_leave_rounds else None

    def _measure(self) -> None:
        """Measures what a choice needs beside the reports: the present way's compressing, and the link."""
        estimates = self._estimates
        experience = estimates.experience
        is_first_review = not experience.review.is_measured
        self._measured = self._measure_the_way()
        needs_probe = estimates.assumed_link is None
        if self._measured is not None and is_first_review:  # the last probe is recent
            excess = experience.excess_percent(estimates.way, self._measured, estimates.load.link_of_a_host(estimates.link))
            needs_probe = needs_probe and abs(excess) > MOST_WAITING_PERCENT
        if needs_probe:
            estimates.note_probe(self._probe())
        if self._measured is not None:
            experience.remember(estimates.way, self._measured, estimates.load.link_of_a_host(estimates.link), self._rounds.steps)

    def _measure_the_way(self) -> StepTime | None:
        """Gathers the workers' devices and their time for compressing. Returns the present way's step, if that was measured."""
        estimates = self._estimates
        if estimates.is_repeatable or not self._strategy.averages_gradients:
            return None
        x = self._rounds.x if self._peers.shards is None else self._peers.shards.x
        own = torch.tensor([[int(not x.is_cuda), self._compressing.percent]] * len(x), device=CPU)
        has_cpus, percent = map(int, self._lane.gather(own)[0].amax(0))  # the others wait for the slowest one's compressing
        estimates.experience.note_devices(bool(has_cpus))
        if self.choice.mode != ExchangeMode.GRADIENTS or percent < 0:
            return None
        return estimates.experience.measure(estimates.way, estimates.measures, percent)

    def note_change(self, chosen: RoundSettings | Gradients) -> None:
        """Records and logs that the strategy has changed to the result of :meth:`choose`, and assumes the new times."""
        verb = "has chosen" if self.choice.mode == ExchangeMode.UNDECIDED else "changes to"
        estimates = self._estimates
        link = estimates.link
        if isinstance(chosen, Gradients):
            estimates.expect(chosen, self._rounds.steps)
            self._update_choice(mode=ExchangeMode.GRADIENTS, report_from=self._rounds.steps + SHORTEST_ROUND)
        else:
            estimates.expect(None, self._rounds.steps)
            estimates.assume(exchange=estimates.load.exchange_time(link), latency=link.latency)
            self._update_choice(mode=ExchangeMode.ROUNDS)
        self._announce(verb, before=self._measured)

    def _decide(self, link: LinkSpeed) -> RoundSettings | Gradients:
        """Returns the best way to average gradients over a link, or else the rounds that suit it."""
        estimates = self._estimates
        if not self._may_average:
            way = None
        elif self.choice.mode == ExchangeMode.GRADIENTS:
            way = estimates.way_to_go_on(link, self._rounds.steps, self._measured)
        else:
            way = estimates.way_to_begin(link, self._rounds.steps)
        return estimates.load.rounds(link, estimates.computing, self.choice.late) if way is None else way

    @property
    def _may_average(self) -> bool:
        """Whether these workers could average gradients, if the link were fast enough."""
        measures = self._estimates.measures
        is_averaging = self.choice.mode == ExchangeMode.GRADIENTS
        is_possible = self._strategy.averages_gradients and not self._has_skips and (is_averaging or measures.fingerprints == 1)
        return is_possible and (
            self._context.waits_for_the_slowest or are_even(measures.step, measures.fastest_step, is_averaging)
        )

    def _decide_what_is_feasible(self) -> RoundSettings | Gradients:
        """Decides for the present link. If that needs delayed gradients and the run cannot have them, decides without them."""
        chosen = self._decide(self._estimates.link)
        if not self.may_delay or self._estimates.way is Gradients.LATE:
            return chosen
        self.allow(may_compress=self.may_compress, may_delay=False)
        undelayed = self._decide(self._estimates.link)
        obstacle = "" if undelayed == chosen else self._obstacle_to_the_delay()  # may be a collective
        if not obstacle:
            self.allow(may_compress=self.may_compress, may_delay=True)
            return chosen
        self._context.notify(f"note: auto would apply gradients a step later, but {obstacle}")
        return undelayed

    def _obstacle_to_the_delay(self) -> str:
        """Returns why gradients cannot be applied a step late; empty if they can. All workers get the same text."""
        if not self._context.knows_the_loop:
            return "it does not know this loop. If yours decides nothing by its gradients, use quantized with bits=2 and delay=1"
        return "" if self._have_all_room_for_the_delay() else "a GPU lacks the memory for that"

    def _have_all_room_for_the_delay(self) -> bool:
        x = self._rounds.x if self._peers.shards is None else self._peers.shards.x
        is_short = self._world.shard_group.any(not has_room_for_the_delay(x))
        return not self._lane.gather(torch.full((len(self._rounds.x), 1), int(is_short), device=CPU)).any()

    def _are_optimizers_alike(self) -> bool:
        """Compares fresh fingerprints. Since the last reports, a parameter may have got a state on one worker alone."""
        own = torch.full((len(self._rounds.x), 1), self._peers.optimizers_fingerprint, device=CPU)
        fingerprints = self._lane.gather(own)
        return bool(fingerprints.amin() == fingerprints.amax())

    def _probe(self) -> LinkSpeed:
        """Measures the link of the rounds. If that is fast, but too slow for exact gradients, also measures the gradients'."""
        load = self._estimates.load
        enough = max(LEAST_PROBE, load.gradient_bytes if self._strategy.averages_gradients else 2 * load.fragment_bytes)
        flight = self._lane.start(self._lane.once, lambda lane: probe(lane, self._context.step_timer, enough))
        link = LinkSpeed(*flight.take())
        may_be_faster = link.bytes_per_second >= LOCAL_NETWORK and self._strategy.averages_gradients
        if may_be_faster and self._decide(link) is not Gradients.EXACT:
            return self._probe_the_way_of_gradients(enough) or link
        return link

    def _probe_the_way_of_gradients(self, enough_bytes: int) -> LinkSpeed | None:
        """Measures the connection that gradients would take; None if that is the one of the rounds, which is probed already."""
        timer = self._context.step_timer
        shard_group = self._world.shard_group
        if self._peers.shards is not None:  # all processes of a host send at once
            own = probe(self._peers.lane, timer, enough_bytes // shard_group.size, self._rounds.x.device)
            return LinkSpeed(*shard_group.from_leader(lambda: [shard_group.size * own.bytes_per_second, own.latency]))
        if not self._rounds.x.is_cuda:
            return None
        link = probe(self._world, timer, enough_bytes, self._rounds.x.device)
        # nccl's ring gives a worker all of its host's link, so this cancels the factor that LinkLoad applies for sharing it.
        if self._world.has_nccl:
            return link._replace(bytes_per_second=link.bytes_per_second * 100 // self._estimates.load.crowding_percent)
        return link

    # --- adapting -----------------------------------------------------------------------------------------------------

    def _timing(self, measures: Measures) -> Timing:
        return self._estimates.load.timing(measures.step, measures.exchange, measures.latency, self.choice.late)

    def _adapt(self, latest: Measures) -> None:
        """Reads the latest reports. Changes the period and delay if needed, or schedules another probe."""
        was_link_known = self._estimates.is_link_known
        if self.choice.mode == ExchangeMode.GRADIENTS and not latest.step:  # no step was timed, so neither was its waiting
            latest = latest._replace(waiting=self._estimates.measures.waiting)
        self._estimates.add_report(latest)
        if self.choice.mode == ExchangeMode.ROUNDS:
            self._adapt_rounds(is_the_first_measurement=not was_link_known)
        elif self._strategy.averages_gradients:
            if latest.fingerprints > 1:  # the replicas' weights have drifted apart
                self._context.before_undoing_drift()
                with self._rounds.part.live():
                    self._peers.broadcast_weights()
            if self._has_skips or (self._config.adapts and self._is_review_due()):
                self._update_choice(probe_at=self._rounds.steps + 1)
            elif not self._are_steps_typical:
                self._update_choice(probe_at=self._rounds.steps)  # the time until the first review counts from here

    def _is_review_due(self) -> bool:
        estimates = self._estimates
        measures = estimates.measures
        if estimates.is_repeatable:  # a resumed run may have other settings
            return self._decide(estimates.link) is not estimates.way
        if not self._may_average:
            return True
        if not self._are_steps_typical:
            return False
        if estimates.way == Gradients.EXACT and measures.step + measures.waiting < NEARLY * measures.step:
            return False  # no way could be clearly faster
        last = self.choice.probe_at
        due = 2 * last + 4 * SHORTEST_ROUND if estimates.experience.review.is_measured else last + REMEMBERED * SHORTEST_ROUND
        return self._rounds.steps >= due or estimates.experience.is_surprised_by(measures)

    def _adapt_rounds(self, is_the_first_measurement: bool) -> None:
        """Fits the period and the delay to the measured times, and plans a probe if the link may have become faster."""
        choice = self.choice
        measures = self._estimates.measures
        rounds = RoundSettings(self._rounds.period, self._rounds.delay)
        self._update_choice(late=self._delay_for_skips)
        delay = rounds.delay + self.choice.late - choice.late  # replaces the old allowance for a slow worker by the new one
        better = rounds._replace(delay=max(1, min(rounds.period, delay)))
        if self._estimates.is_link_known and (self._config.adapts or is_the_first_measurement):
            better = adapted(better, self._timing(measures), self._timing(self._estimates.worst))
        if better != rounds:
            self._rounds.retime(*better)
            self._update_choice(report_from=min(choice.report_from, self._rounds.steps + better.period))
            if not self._rounds.was_left_out:  # a worker that replays missed rounds does not log their old changes
                self._announce("changes to")
        elif self._estimates.has_steady_workers and measures.workers != choice.workers:
            self._update_choice(workers=measures.workers)
        if self._is_worth_probing():
            self._update_choice(probe_at=self._rounds.steps + 1)

    def _is_worth_probing(self) -> bool:
        """Returns whether another probe might lead to shorter rounds, or to averaged gradients."""
        earliest_step = 2 * self.choice.since + 4 * SHORTEST_ROUND  # ever more rarely, so that the mode cannot keep changing
        if not self._config.adapts or self._rounds.steps < earliest_step:
            return False
        if self._rounds.period > SHORTEST_ROUND and self._estimates.seems_faster:
            return True
        return isinstance(self._decide(self._estimates.optimistic_link), Gradients)

    # --- announcing ---------------------------------------------------------------------------------------------------

    @property
    def _chosen(self) -> Chosen:
        rounds = RoundSettings(self._rounds.period, self._rounds.delay) if self.choice.mode == ExchangeMode.ROUNDS else None
        timing = self._timing(self._estimates.measures)
        optimizers = self._peers.optimizers
        optimizer = type(optimizers[0]).__name__.lower() if optimizers else ""
        return Chosen(rounds, timing, optimizer, self._rounds.step_kind, bool(self._rounds.refines), self._estimates.way)

    @property
    def worth(self) -> Speedup:
        """The estimated speedup over one machine, which the run logs once it has chosen."""
        return self._announcer.worth(self._chosen)

    def announce_a_loaded_choice(self) -> None:
        """Logs the choice that a resumed run, or a newcomer, has loaded. It does nothing once any choice is logged."""
        if self.choice.mode != ExchangeMode.UNDECIDED and not self._announcer.has_announced:
            self._announce("goes on with")

    def _announce(self, verb: str, before: StepTime | None = None) -> None:
        self._announcer.announce(
            verb, self._chosen._replace(before=before), is_by_the_link=self._rounds.steps == self.choice.since
        )

    # --- state --------------------------------------------------------------------------------------------------------

    @property
    def state(self) -> dict[str, Tensor]:
        """The reports, the estimates and the choice, which are equal on all workers."""
        reports = {f"report.{name}": state for name, state in self._reports.state.items()}
        is_learning = self._strategy.averages_gradients and not self._estimates.is_repeatable
        experience = self._estimates.experience.state if is_learning else {}
        return reports | self._estimates.state | experience | {"choice": self._choice}

    def settle(self) -> None:
        self._reports.settle(waits=self._rounds.backlog is None, shard_group=self._world.shard_group)

    def finish(self) -> None:
        self._reports.discard()

    def forget_choice(self) -> None:
        """Begins undecided again, as at the start of a run."""
        steps = self._rounds.steps
        self._reports.drop()
        self._estimates.experience.forget()
        self._choice.copy_(torch.tensor([Choice(since=steps, probe_at=steps + FIRST_STEPS)], device=CPU))
        self._never_choose_if_alone()


def _summary(reports: InFlight) -> Tensor:
    return torch.tensor([summarize_reports(reports.take())], device=CPU)
