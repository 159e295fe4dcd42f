import time
from unittest.mock import patch

import torch.distributed as dist

from disttrain.zero import meeting
from disttrain.zero.meeting import StoreMeetings


def alone_and_then_together(world):
    with patch.object(meeting, "FIRST_WAIT_SECONDS", 0.01):
        meetings = StoreMeetings(world)
        alone = [meetings.all_turn_up(7)] if world.rank == 1 else []
    dist.barrier()
    meetings._patience = 20.0
    return [*alone, meetings.all_turn_up(7)]


def test_a_process_that_was_alone_can_meet_the_others_later(workers):
    assert workers(3, alone_and_then_together) == [[True], [False, True], [True]]


def at_the_deadline(world):
    """The last process comes about when the others give up."""
    meetings = StoreMeetings(world)
    verdicts = []
    for occasion in range(40):
        meetings._patience = 0.01
        dist.barrier()
        time.sleep(0.001 * occasion * (world.rank == 2))
        verdicts.append(meetings.all_turn_up(occasion))
    return verdicts


def test_all_processes_come_to_the_same_verdict(workers):
    first, *others = workers(3, at_the_deadline)
    assert others == [first, first]


def always_alone(world):
    with patch.object(meeting, "FIRST_WAIT_SECONDS", 0.5), patch.object(meeting, "time", wraps=time) as clock:
        meetings = StoreMeetings(world)
        assert not any(meetings.all_turn_up(occasion) for occasion in range(30 * world.rank))
    return clock.sleep.call_count * meeting.POLL_SECONDS


def test_a_process_that_is_alone_in_every_step_stops_waiting(workers):
    assert 0 < workers(2, always_alone)[1] < 2 * 0.5 + 30 * meeting.POLL_SECONDS
