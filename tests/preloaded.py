"""The modules that the kit's server imports once, so that no worker has to."""

from disttrain.core.import_path import preload
from disttrain.strategies import strategies

preload(
    "tests.kit",
    "tests.parity",
    "tests.elastic",
    "tests.training.small_run",
    "hypothesis.strategies",
    "torch._dynamo",
    "torch.distributed.checkpoint",
    "torch.distributed.fsdp",
    "torch.distributed.tensor",
    "torch.testing",
    "torch.utils.serialization",
    "disttrain.cli",
    "disttrain.training.script.run",
    "disttrain.integrations.attach",
    "disttrain.integrations.meshes",
    "disttrain.elastic_runs.sites.joining",
    *strategies.modules.values(),
    "disttrain.recording.report",
    "disttrain.training.worker.group_process",
    "disttrain.driver.optimizers.zero",
    "disttrain.launch.worker",
    "disttrain.training.federated.consortium.owner_command",
    "disttrain.training.federated.federating.federate",
    "disttrain.hub.store.joining",
    "disttrain.training.worker.resolving",
    "jinja2",
    "matplotlib.figure",
    "matplotlib.backends.backend_agg",
)
