"""Settings of all tests: one thread each (the machine's cores are for the workers), and no deadline on a noisy machine."""

import gc
import os
import shutil
import signal
import sys
import tempfile
import threading
from collections.abc import Generator
from pathlib import Path

import pytest
import torch
from hypothesis import HealthCheck, settings

from disttrain.compression.row_column import kernels
from disttrain.worlds.process.start import avoid_broken_amx, keep_freed_memory, round_alike_at_any_address

SLOW_TEST_SECONDS = 1200  # the limit of other tests is in pyproject.toml

if int(os.environ.get("HF_HUB_ETAG_TIMEOUT", "0")) > SLOW_TEST_SECONDS:  # Hugging Face's client overflows at some weeks
    os.environ["HF_HUB_ETAG_TIMEOUT"] = str(SLOW_TEST_SECONDS)

os.environ["TORCHINDUCTOR_COMPILE_THREADS"] = "1"  # else torch 2.6 starts a pool of processes wherever its compiler is imported

settings.register_profile("disttrain", deadline=None, derandomize=True, suppress_health_check=[HealthCheck.too_slow])
settings.load_profile("disttrain")
torch.set_num_threads(1)
keep_freed_memory()
round_alike_at_any_address()
avoid_broken_amx()
if hasattr(os, "SCHED_BATCH"):  # else gloo's thread takes the core from a sender as it wakes, and spins on that sender's lock
    os.sched_setscheduler(0, os.SCHED_BATCH, os.sched_param(0))

for number, handler in ((signal.SIGINT, signal.default_int_handler), (signal.SIGQUIT, signal.SIG_DFL)):
    if signal.getsignal(number) is signal.SIG_IGN:  # as in a shell's background job, whose children would ignore Ctrl-C too
        signal.signal(number, handler)

pytest.register_assert_rewrite(  # so that the assertions of helpers show their values too
    "tests.failed_workers", *(f"tests.{path.parent.name}" for path in Path(__file__).parent.glob("*/__init__.py"))
)
pytest_plugins = [
    "tests.durations", "tests.tiers", "tests.kit", "tests.parity", "tests.elastic", "tests.releases.archives", "tests.offline_ray"
]  # fmt: skip


@pytest.fixture
def downloads(monkeypatch: pytest.MonkeyPatch) -> None:
    """Lets a slow test download a model, although the tests of Trainers switch their whole process offline."""
    monkeypatch.setattr("huggingface_hub.constants.HF_HUB_OFFLINE", False)
    monkeypatch.delenv("HF_HUB_OFFLINE", raising=False)


@pytest.fixture(scope="module", autouse=True)
def lasting_objects_frozen() -> None:
    """Hides what earlier files have imported from the garbage collector, and from ``finish()``, which searches all objects."""
    gc.collect()
    gc.freeze()


@pytest.hookimpl(trylast=True)
def pytest_runtest_teardown() -> None:
    torch.set_num_threads(1)  # a command that has run in this process may have set more, which also changes the last bits


def pytest_configure(config: pytest.Config) -> None:
    """Keeps encoded examples out of the user's cache. Downloaded models and the list of fonts stay where they are."""
    if hasattr(config, "workerinput"):  # xdist's workers inherit all this
        return
    real = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache")
    os.environ.setdefault("HF_HOME", str(real / "huggingface"))
    os.environ.setdefault("MPLCONFIGDIR", str(real / "matplotlib"))
    os.environ["LOCAL_KERNELS"] = "none"  # an invalid value, so that bitsandbytes cannot fetch a kernel when TRL imports it
    folder = os.environ["XDG_CACHE_HOME"] = tempfile.mkdtemp(prefix="disttrain-cache-")
    config.add_cleanup(lambda: shutil.rmtree(folder, ignore_errors=True))


@pytest.hookimpl(optionalhook=True)
def pytest_xdist_setupnodes() -> None:
    """Compiles the C kernels into the cache once. Otherwise all processes of the first tests would each spend seconds on that."""
    threading.Thread(target=kernels.library, daemon=True).start()


@pytest.hookimpl(tryfirst=True)  # before pytest selects by marker
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    gc.freeze()
    for item in items:
        if {"workers", "launched", "elastic"} & set(getattr(item, "fixturenames", ())):
            item.add_marker(pytest.mark.multiprocess)
        if item.get_closest_marker("ray"):
            item.add_marker(pytest.mark.slow)
        is_slow = item.get_closest_marker("slow") or config.getoption("--all-examples")  # four times as many as usual
        if is_slow and not item.get_closest_marker("timeout"):
            item.add_marker(pytest.mark.timeout(SLOW_TEST_SECONDS))


WITHOUT_FSDP2 = ("a model that FSDP2 shards needs torch", "in foreach_all_gather")
"""disttrain's refusal, and the place where such a torch's own FSDP2 fails on a CPU."""


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item: pytest.Item) -> Generator[None, pytest.TestReport, pytest.TestReport]:
    """Skips a test in which disttrain has refused to shard by an older torch, as under ``make test-oldest``."""
    report = yield
    is_refused = report.failed and "or train without sharding" in report.longreprtext + report.capstdout + report.capstderr
    if is_refused and torch.__version__ < "2.13":
        report.outcome = "skipped"
        report.longrepr = (str(item.path), item.location[1] or 0, "disttrain shards only by torch 2.13 or newer")
    elif report.failed and torch.__version__ < "2.9" and any(each in report.longreprtext for each in WITHOUT_FSDP2):
        report.outcome = "skipped"
        report.longrepr = (str(item.path), item.location[1] or 0, "FSDP2 needs torch 2.9 or newer")
    return report


@pytest.fixture(autouse=True)
def _without_kept_noise():
    """Keeps the tensors of one test's fake GPU from reaching the next test."""
    yield
    if subspace := sys.modules.get("disttrain.optim.subspace"):
        subspace._kept_noise.cache_clear()
