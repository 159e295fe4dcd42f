import multiprocessing

import pytest

IMPORTS_THE_COMPILER = "deepspeed.runtime.zero.muon.muon_optimizer"
"""Each engine imports this, which would be half of a worker's time. The server passes over it where DeepSpeed has no Muon."""


@pytest.fixture(scope="session")
def server():
    """The kit's server, which has imported DeepSpeed too."""
    context = multiprocessing.get_context("forkserver")
    context.set_forkserver_preload(
        ["tests.routes.deepspeed.with_deepspeed.on_cpus", IMPORTS_THE_COMPILER, "tests.preloaded", "tests.preloaded_trainers"]
    )
    first = context.Process(target=int)
    first.start()
    first.join()
    return context


@pytest.fixture
def kept():
    """DeepSpeed remembers its process groups, so no worker gets a second case."""
    return None
