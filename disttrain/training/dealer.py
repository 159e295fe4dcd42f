"""One worker's side of dealing the data by speed.

The driver's pace measures the workers, and tells all of them the same speeds after the same step. From these every worker
computes the same shares. A worker that is too slow even for the least share also passes some steps.
"""

from collections.abc import Callable, Mapping, Sequence
from typing import Any

from disttrain.config import RunConfig
from disttrain.data.shares import Change, Deal, Shares, divide
from disttrain.driver.attachment import Attachment
from disttrain.driver.speeds import Speed
from disttrain.recording.output import RunFolder
from disttrain.recording.shares import write_shares
from disttrain.strategies.auto.messages import rounded_time
from disttrain.training.dealing import deal_of, given_pace, given_shares, least_in_a_pass, share_facts, weigh_gradients, why_equal
from disttrain.training.passes import PassSize

LEAST_GAIN_PERCENT = 101
"""Shares change only if steps take at least so many percent of the time that they would take afterwards."""
PASSING_PERCENT = 115
"""A worker passes steps if the least share takes it so many percent of the others' time."""
MOST_AHEAD = 4
"""Steps for which a script may have taken batches in advance. With more, its batches are no steps."""


class Dealer:
    """Knows every worker's share. Until a loop calls :meth:`take_over`, the batches are a script's own.

    Attributes:
        deal: that of the next step, from :meth:`prepare` on.
        weight: by how much this worker's loss of that step counts; 1 with equal shares.
        sizes: returns the numbers over which the workers' losses are the mean, given the step and its deal.
        dealt: returns the number of steps whose batches the loop has taken.
    """

    def __init__(self, config: RunConfig, attached: Attachment, folder: RunFolder, say: Callable[[str], None]) -> None:
        self._config, self._attached, self._folder, self._say = config, attached, folder, say
        self._strategy, self._world, self._pace = attached.strategy, attached.strategy.world, attached.pace
        self.shares = given_shares(config, attached.module, self._world)
        self.least = least_in_a_pass(config, attached.module, self._world.size)
        self.pass_size = PassSize()
        self.deal, self.weight = Deal(self.shares.slot, {}), 1.0
        self.sizes: Callable[[int, Deal], Sequence[float]] = lambda _, deal: [deal.of(each) for each in range(self._world.size)]
        self.dealt: Callable[[], int] = lambda: 0
        self.is_dealing = self._fills_gaps = self._has_told_why = False
        self._unit = 1
        self._tokens_per_sample = 0.0
        self._written: object = None
        self._pace.say = say
        self._pace.trusts_clock = bool(config.launch.emulated_speeds or config.launch.emulated_sample_time)
        self._pace.begin(given_pace(config), section="training.")

    def take_over(self, unit: int = 1, fills_gaps: bool = False) -> None:
        """Lets shares follow the speeds, in multiples of ``unit``. All workers must call it after the same step.

        With ``fills_gaps``, the others train on the samples of a worker that passes a step.
        """
        self.is_dealing, self._unit, self._fills_gaps = True, unit, fills_gaps
        self._pace.decide = self.decide
        self._follow_the_config()
        self.prepare()

    def leave_alone(self, reason: str) -> None:
        """Raises a UserError if shares were set by hand, for a loop that cannot keep them."""
        if self.shares.changes and not self.is_dealing:
            given_shares(self._config, self._attached.module, self._world, obstacle=reason)

    @property
    def _step(self) -> int:
        return self._attached.counts.steps

    def _follow_the_config(self) -> None:
        if self._config.training.shares != "auto":
            self.shares.follow(given_shares(self._config, self._attached.module, self._world, self._unit), self._step + 1)
        elif self.is_dealing:
            self.decide(self._step, self._pace.speeds)

    # --- a step ------------------------------------------------------------------------------------------------------

    def prepare(self) -> None:
        """Deals the next step, and tells the strategy by how much this worker counts in it."""
        step, world = self._step + 1, self._world
        shares = self.shares if self.is_dealing else Shares(self.shares.slot)
        deal = deal_of(step, shares, self._pace.plan, self._strategy, range(world.size))
        self.deal = deal.without_gaps() if self._fills_gaps else deal
        sizes = self.sizes(step, self.deal) if self._strategy.gradients_due and not self.deal.is_even else None
        weigh_gradients(self._strategy, sizes)
        self.weight = (
            sizes[world.rank] * world.size / sum(sizes) if sizes and any(sizes) else self.deal.of(world.rank) / deal.slot
        )
        if self.is_dealing:
            usual = shares.at(step).of(world.rank)
            self._pace.set_work(self.deal.of(world.rank) or usual, differs=bool(shares.changes), tokens=usual)
        self._record()

    def _record(self) -> None:
        changes, counts = self.shares.changes, self._pace.plan.record
        if (state := (len(changes), changes[-1:], len(counts), self._world.leads)) != self._written:
            self._written = state
            if self._world.leads:
                write_shares(self._folder, changes, counts)

    def tokens_of_all(self, own: int) -> int:
        """Estimates all workers' tokens in the step that was dealt last, from this worker's ``own``."""
        deal, members = self.deal, self._world.members
        if deal.is_even and not deal.idle:
            self._tokens_per_sample = own / deal.slot
            return own * len(members)
        if samples := deal.of(self._world.rank):
            self._tokens_per_sample = own / samples
        return round(self._tokens_per_sample * sum(map(deal.of, members)))

    # --- a change of speeds ------------------------------------------------------------------------------------------

    def decide(self, step: int, speeds: Mapping[int, Speed] | None) -> None:
        """Changes the shares of the steps that the loop has not begun. ``speeds`` are None if workers are about equal."""
        first = max(step, self.dealt()) + 1
        if obstacle := self._obstacle(first - step - 1):
            self._tell_why_not(step, speeds, obstacle)
            return
        before = self.shares.at(first)
        self.shares.change(first, {} if speeds is None else self._best(before, speeds))
        now = self.shares.at(first)
        self._tell(step, before, now, speeds)
        self._pace.count_by(step, self._times_to_pass_by(now, speeds) if speeds else None, keeps_total=self._fills_gaps)

    def _obstacle(self, steps_ahead: int) -> str:
        if self._config.training.shares != "auto":
            return "training.shares is not auto"
        if steps_ahead > MOST_AHEAD:
            return "the script takes several batches of run.shard() for a step: use training.gradient_accumulation"
        return why_equal(self._config, self._attached.module)

    def _best(self, before: Deal, speeds: Mapping[int, Speed]) -> Mapping[int, int]:
        workers = sorted(speeds)
        costs, most = [speeds[each].cost for each in workers], [speeds[each].most for each in workers]
        shares = divide(before.slot * len(workers), costs, self._unit, self._unit * self.least, most)
        best = dict(zip(workers, shares, strict=True))
        if before.samples and sorted(before.samples) != workers:
            return best
        then, now = (max(speeds[each].cost * of(each) for each in workers) for of in (before.of, best.__getitem__))
        fits = all(not speeds[each].most or before.of(each) <= max(speeds[each].most, best[each]) for each in workers)
        return before.samples if fits and 100 * then < LEAST_GAIN_PERCENT * now else best

    def _times_to_pass_by(self, deal: Deal, speeds: Mapping[int, Speed]) -> dict[int, int] | None:
        """Returns the workers' times for a step if the least share is too much for some. All others then count as equal."""
        times = {worker: speed.cost * deal.of(worker) for worker, speed in speeds.items()}
        others = [time for worker, time in times.items() if deal.of(worker) > self._unit * self.least]
        usual = max(others, default=min(times.values()))
        times = {worker: time if 100 * time >= PASSING_PERCENT * usual else usual for worker, time in times.items()}
        return times if max(times.values()) > usual else None

    def _tell(self, step: int, before: Deal, now: Deal, speeds: Mapping[int, Speed] | None) -> None:
        """The leading worker tells of every change, and another one if its own share has fallen."""
        if before == now:
            return
        rank = self._world.rank
        has_fallen = now.of(rank) < before.of(rank)
        if not (has_fallen or self._world.leads):
            return
        if speeds is None:
            self._say(f"step {step}: workers are about equally fast again, and get {now.slot} samples each")
            return
        if len(speeds) == 1:
            (worker,) = speeds
            self._say(f"step {step}: worker {worker} trains alone now, on {now.of(worker)} samples in a step")
            return
        worker = rank if has_fallen and rank in speeds else min(speeds, key=lambda each: now.of(each) / before.of(each))
        name = f"this worker ({worker})" if worker == rank else f"worker {worker}"
        is_full = 0 < speeds[worker].most < before.of(worker)
        reason = f"has memory for {speeds[worker].most} samples" if is_full else _slowness(worker, speeds)
        if before.samples and before.samples.keys() != speeds.keys():
            reason = f"is one of {len(speeds)} workers now, in place of {len(before.samples)}"
        shares = " : ".join(str(now.of(each)) for each in sorted(speeds))
        self._say(f"step {step}: {name} {reason}, so its share goes from {before.of(worker)} to {now.of(worker)} samples; "
                  f"the shares are {shares} now")  # fmt: skip

    def _tell_why_not(self, step: int, speeds: Mapping[int, Speed] | None, obstacle: str) -> None:
        if speeds is None or self._has_told_why or not self._world.leads:
            return
        deal = self.shares.at(step + 1)
        times = {worker: speed.cost * deal.of(worker) for worker, speed in speeds.items()}
        slowest = max(times, key=times.__getitem__)
        if 100 * times[slowest] >= PASSING_PERCENT * min(times.values()):
            self._has_told_why = True
            ratio = times[slowest] / min(times.values())
            self._say(f"step {step}: worker {slowest} takes {ratio:.1f} times as long for a step as the fastest, and all wait "
                      f"for it. Its share stays, because {obstacle}")  # fmt: skip

    # --- state and records -------------------------------------------------------------------------------------------

    def adopt(self, changes: Sequence[Change]) -> None:
        self.shares = Shares(self.shares.slot, changes)

    def restore(self, shared: Mapping[str, Any], own: Mapping[str, Any]) -> None:
        """Goes on with a checkpoint's shares, unless workers or batch have changed."""
        same_batch = shared["config"]["training"]["batch_size"] == self._config.training.batch_size
        are_same = same_batch and shared["workers"] == self._world.size
        self.adopt(shared.get("shares", ()) if are_same else ())
        if self._world.elastic:  # workers are numbered and measured anew
            self.shares.change(self._step + 1, {})
        self.pass_size.most = own.get("pass_size", 0) if are_same else 0
        self._follow_the_config()
        self.prepare()

    def facts(self) -> dict[str, Any]:
        """Returns the summary's entries on speeds and shares."""
        facts = self._pace.facts()
        is_known = self.is_dealing and ("worker_speeds" in facts or self.shares.changes)
        return facts | share_facts(self.shares, self._step, self._world.members if is_known else ())


def _slowness(worker: int, speeds: Mapping[int, Speed]) -> str:
    own, least = speeds[worker].cost, min(speed.cost for speed in speeds.values())
    if own == least:
        return f"takes {rounded_time(own / 1e3)} for a sample, and its lead has shrunk"
    return f"takes {rounded_time(own / 1e3)} for a sample, {own / least:.1f} times as long as the fastest"
