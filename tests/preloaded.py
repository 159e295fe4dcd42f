"""The modules that the kit's server imports once, so that no worker has to."""

from disttrain.import_path import preload

preload(
    "tests.kit",
    "tests.parity",
    "tests.elastic",
    "tests.training.small_run",
    "hypothesis.strategies",
    "torch._dynamo",
    "torch.distributed.tensor",
    "torch.testing",
    "torch.utils.serialization",
    "disttrain.cli",
    "disttrain.run",
    "disttrain.integrations.attach",
    "disttrain.recording.report",
    "disttrain.driver.sharded.in_groups",
    "disttrain.driver.zero",
    "disttrain.launch.worker",
    "disttrain.launch.federated",
    "disttrain.elastic.store.joining",
    "disttrain.training.settling",
    "sklearn.datasets",
    "jinja2",
    "matplotlib.figure",
    "matplotlib.backends.backend_agg",
)
