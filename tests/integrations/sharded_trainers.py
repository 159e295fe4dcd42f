"""Lets Trainers shard on CPUs, and hashes their weights."""

import os
from importlib.metadata import version

import pytest
from packaging.version import Version

from disttrain.core.dtensors import gathered
from disttrain.core.hashes import sha256_of
from tests.integrations.hosts import quiet, rank

needs_a_trainer_with_fsdp2 = pytest.mark.skipif(
    Version(version("transformers")) < Version("5.10"), reason="a Trainer's fsdp=True means FSDP2 from transformers 5.10 on"
)


def let_accelerate_shard_on_cpus():
    """Accelerate chooses FSDP only among accelerators. All that follows from this choice works on CPUs too."""
    from accelerate.state import AcceleratorState, DistributedType, PartialState

    begin = AcceleratorState.__init__

    def begin_with_fsdp(self, *args, fsdp_plugin=None, **kwargs):
        begin(self, *args, fsdp_plugin=fsdp_plugin, **kwargs)
        if fsdp_plugin is not None:
            self.fsdp_plugin = fsdp_plugin
            self.distributed_type = PartialState._shared_state["distributed_type"] = DistributedType.FSDP

    AcceleratorState.__init__ = begin_with_fsdp


def on_hosts_of(size):
    quiet()
    os.environ |= {"LOCAL_RANK": str(rank() % size), "LOCAL_WORLD_SIZE": str(size), "GLOO_SOCKET_IFNAME": "lo"}
    let_accelerate_shard_on_cpus()


def digest(module):
    return sha256_of({name: gathered(each.detach()) for name, each in module.named_parameters()})
