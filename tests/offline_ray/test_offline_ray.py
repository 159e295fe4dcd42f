"""Under `make test-ray`, a head asks no metadata address and has no way out. Elsewhere, no head can start."""

import os
import subprocess
import sys
from unittest.mock import patch

import psutil
import pytest

from disttrain.worlds.process import ray_cluster
from tests.offline_ray import HEADS_PORT, NO_PORT, is_safe, metadata_requests


def test_the_environment_lets_a_head_start_only_where_that_is_safe():
    assert os.environ.get(HEADS_PORT) == (None if is_safe() else NO_PORT)


@pytest.mark.ray
def test_the_count_sees_the_requests_that_the_startup_takes_out():
    assert metadata_requests(os.environ | {"PYTHONPATH": ""}) > 0
    assert metadata_requests(os.environ) == 0


def test_our_own_head_would_ask_no_address_and_keeps_the_users_sitecustomize(monkeypatch, tmp_path):
    """No head starts here: the environment that it would get is tried on a program that sends nothing."""
    ray = pytest.importorskip("ray")
    (tmp_path / "sitecustomize.py").write_text(f"open({str(tmp_path / 'ran')!r}, 'w')")
    environments = []
    monkeypatch.setattr(ray, "init", lambda **_: environments.append(dict(os.environ)))
    monkeypatch.setattr(ray, "cluster_resources", dict)
    with patch.dict(os.environ, PYTHONPATH=str(tmp_path)):
        with ray_cluster.joined(None, "--address", timeout=1):
            pass
        assert os.environ["PYTHONPATH"] == str(tmp_path)
    assert metadata_requests(environments[0]) == 0
    assert (tmp_path / "ran").exists()


@pytest.mark.ray
def test_no_head_starts_with_the_environment_of_other_tests():
    before = {each.pid for each in psutil.process_iter(["name"]) if each.info["name"] == "gcs_server"}
    command = [sys.executable, "-c", "import ray; ray.init('local', include_dashboard=False)"]
    done = subprocess.run(command, env=os.environ | {HEADS_PORT: NO_PORT}, capture_output=True, text=True)
    assert done.returncode == 1
    assert NO_PORT in done.stderr
    assert {each.pid for each in psutil.process_iter(["name"]) if each.info["name"] == "gcs_server"} <= before
