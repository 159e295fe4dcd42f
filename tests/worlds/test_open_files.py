"""Workers raise their limit of open files before they connect, and say so if the system does not allow enough."""

import resource

import psutil
import pytest
import torch

from disttrain.core.errors import UserError
from disttrain.core.open_files import allow_open_files
from disttrain.worlds.process.rank_info import RankInfo
from disttrain.worlds.process.start import start_world
from disttrain.worlds.process_groups import FILES_BESIDE_PEERS, new_group

pytestmark = pytest.mark.new_processes


def leave_room_for(num_files, is_hard=False):
    limit = psutil.Process().num_fds() + num_files
    resource.setrlimit(resource.RLIMIT_NOFILE, (limit, limit if is_hard else resource.getrlimit(resource.RLIMIT_NOFILE)[1]))


def under_a_low_limit():
    leave_room_for(4)
    world = start_world(RankInfo.from_environment(), "gloo", "cpu", None, 60.0)
    leave_room_for(1)
    before = psutil.Process().num_fds()
    lane = world.lane("rounds")
    assert psutil.Process().num_fds() - before <= world.size + FILES_BESIDE_PEERS
    assert allow_open_files(1) > before  # it is not lowered
    mean = lane.mean(torch.tensor([[float(world.rank)]]))

    leave_room_for(2, is_hard=True)
    with pytest.raises(UserError, match=r"connecting 2 workers needs at least \d+ open files.*ulimit -Hn"):
        new_group(None, None)
    return float(mean)


def test_a_soft_limit_is_raised_and_a_hard_one_is_explained(launched):
    assert launched(2, under_a_low_limit) == [0.5, 0.5]
