"""The pools that run a comparison's jobs."""

import pytest

from disttrain.cli.comparing.pools import RayPool
from disttrain.core.errors import UserError
from disttrain.worlds.process.ray_cluster import Cluster


def test_a_cluster_with_a_bare_head_is_told_to_start_its_workers(tmp_path):
    with pytest.raises(UserError, match=r"has no node with CPUs at present.*scales by itself, start its workers first"):
        RayPool(Cluster("the Ray cluster at auto", cpus=0), 1, [], tmp_path / "log")
