"""``disttrain stop`` ends a run at one tick, and says what has come of its request."""

import pytest

from disttrain.core.errors import UserError
from disttrain.hub.protocol.connection import Timeouts
from disttrain.hub.protocol.messages import Notice, Progress
from disttrain.hub.protocol.stopping import stop
from disttrain.hub.store.base import NobodyListens
from disttrain.hub.store.joining import OwnHub, new_line, open_store
from tests.hub.protocol.workers import QUICK, BucketRun, Run
from tests.hub.store.memory import MemoryStore

ENDLESS = 10**6


def endless(founders, kind=Run, **terms):
    run = kind(founders, ENDLESS, **terms)
    for worker in run.workers:
        worker.before_round = lambda _: run.clock.sleep(0.01)
        worker.progress = lambda _: Progress(tokens=1, span=1, lag=2)
    return run


def stopped(run, store=None):
    return stop(store or run.new_store(), QUICK, run.clock)


def kinds(run):
    return [Notice.decode(data).kind for name, data in run.shared.objects.items() if name.startswith("notice/")]


@pytest.mark.parametrize("kind", [Run, BucketRun])
def test_all_stop_at_one_step_and_hear_who_has_asked(kind, caplog):
    run = endless(3, kind).start()
    run.wait_until(lambda: len(run.records()) > 5)
    outcome = stopped(run)
    assert kinds(run).count("done") == 3
    last = run.end()[-1]
    assert outcome == (f"The run was stopped at step {last.stop_at}. 3 sites have ended there.", True)
    assert [max(worker.states) for worker in run.workers] == [last.stop_at] * 3
    assert caplog.text.count("has asked all sites to stop") == 1
    assert stopped(run) == (f"The run is over already: it was stopped at step {last.stop_at}.", True)
    assert kinds(run).count("stop") == 1


def test_a_run_that_waits_for_more_workers_stops_too():
    run = endless(1, least=2).start()
    run.clock.sleep(5 * QUICK.silence)
    assert not run.records()
    assert stopped(run) == ("The run was stopped at step 3. 1 site has ended there.", True)
    run.end()


def test_a_site_that_does_not_come_is_named():
    run = endless(2, names=("north", "south"))
    run.workers[0].start()
    assert stopped(run).text == "The run was stopped at step 3. 1 site has ended there, but not site south."
    run.end()


def test_a_finished_run_is_left_as_it_is():
    run = Run(2, 4).start()
    run.end()
    before = dict(run.shared.objects)
    assert stopped(run) == ("The run is over already: it has finished at step 4.", True)
    assert run.shared.objects == before


def test_the_request_stays_for_sites_that_show_no_life():
    run = endless(2)
    for _ in range(2):
        outcome = stopped(run)
        assert outcome.text.startswith("No site shows life, and the run is at step 0. The request stays")
        assert not outcome.is_over
    assert kinds(run) == ["stop"]
    assert run.start().end()[-1].number == 3


def test_a_run_whose_sites_have_all_gone_is_over_afterwards():
    run = endless(1)
    view = run.open(QUICK)
    view.post("gone", 0, "it was killed")
    assert stopped(run).text.startswith("All sites have left the run or failed by step 0")
    run.wait_until(lambda: view.is_over)
    view.close()


def test_an_abandoned_run_is_not_over_because_another_host_may_continue_it():
    run = endless(2, serves_hub=True)
    view = run.open(QUICK)
    view.post("abandoned")
    view.close()
    outcome = stopped(run)
    assert outcome.text.startswith("The run's first host has died.")
    assert not outcome.is_over


def test_a_hub_that_ends_with_the_first_site_does_not_hide_the_result():
    run = endless(2, serves_hub=True).start()

    class Closing(MemoryStore):
        def get(self, name, wait=0.0):
            data = super().get(name, wait)
            if name == "notice/2":
                raise NobodyListens("nobody listens there")
            return data

    outcome = stopped(run, Closing(run.shared))
    assert outcome == (f"The run was stopped at step {run.end()[-1].stop_at}.", True)


def test_a_line_without_a_run_or_without_its_hub_is_refused_at_once(tmp_path):
    with OwnHub("127.0.0.1", tmp_path) as hub:
        line = new_line(hub.address)
        with pytest.raises(UserError, match="no site has begun a run with this line"):
            stop(open_store(line), Timeouts())
        with open_store(line) as store:
            assert store.list("") == []
    with pytest.raises(UserError, match="If the run's first host served it, the run is over"):
        stop(open_store(line), Timeouts())
