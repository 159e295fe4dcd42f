"""Keeps the tests that start Ray off the network. They have the marker ``ray``, and run only under `make test-ray`.

That gives pytest a network namespace with only the loopback, and takes out the call by which a head asks the clouds' metadata
addresses: see our `ray_startup/`. Anywhere else they are skipped, and a test without the marker cannot start a head.
"""

import os
import socket
import subprocess
import sys
from functools import cache

import pytest

from disttrain.worlds.process.ray_cluster import STARTUP

HEADS_PORT = "RAY_GCS_SERVER_PORT"
"""Ray reads this variable as a number before it starts any process of a head."""
NO_PORT = "a test that starts Ray needs the marker ray"
COUNT_REQUESTS = """
import requests
from unittest.mock import Mock
requests.Session.send = send = Mock()
from ray.dashboard.modules.usage_stats.usage_stats_head import ray_usage_lib
ray_usage_lib.get_cluster_config_to_report("no such file")
print(send.call_count)
"""
"""A program that does what a head does at its start. It sends nothing, and prints how many requests it would have sent."""


def has_only_the_loopback():
    return [name for _, name in socket.if_nameindex()] == ["lo"]


def metadata_requests(environment):
    """Returns the number of requests that a head with this environment would make."""
    return int(subprocess.run([sys.executable, "-c", COUNT_REQUESTS], env=environment, capture_output=True, check=True).stdout)


@cache
def is_safe():
    has_the_startup = STARTUP in os.environ.get("PYTHONPATH", "").split(os.pathsep)
    return has_the_startup and has_only_the_loopback() and metadata_requests(os.environ) == 0


def pytest_configure():
    if not is_safe():
        os.environ[HEADS_PORT] = NO_PORT


@pytest.hookimpl(tryfirst=True)  # before any fixture starts a cluster
def pytest_runtest_setup(item):
    if item.get_closest_marker("ray") and not is_safe():
        is_meant_to_run = item.config.getoption("markexpr") == "ray"
        (pytest.fail if is_meant_to_run else pytest.skip)("Ray is not kept off the network here: run `make test-ray` on Linux")
