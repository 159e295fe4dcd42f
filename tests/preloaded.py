"""The modules that the kit's server imports once, so that no worker has to."""

import gc

from disttrain.import_path import preload

preload(
    "tests.kit",
    "hypothesis.strategies",
    "torch._dynamo",
    "torch.distributed.tensor",
    "torch.testing",
    "disttrain.cli",
    "disttrain.driver.fsdp",
    "disttrain.driver.zero",
    "disttrain.launch.worker",
    "disttrain.elastic.store.joining",
    "disttrain.planning.at_start",
    "sklearn.datasets",
    "matplotlib.figure",
    "matplotlib.backends.backend_agg",
)
gc.set_threshold(50_000)  # as in conftest.py
