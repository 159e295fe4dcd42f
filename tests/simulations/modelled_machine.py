"""Runs a test's code on the imitated machine of `simulations/benchmarks/gpu_step`."""

import pickle

import torch
import torch.distributed as dist

from simulations.benchmarks.gpu_step import machine
from simulations.benchmarks.gpu_step.machine.recorder import RECORDER
from simulations.benchmarks.gpu_step.machine.routes import Cluster
from simulations.benchmarks.gpu_step.server import in_a_fork


def on_the_machine(act):
    """Returns the result of ``act`` in the first process of 2 × 2 GPUs."""

    def run():
        machine.install(Cluster(hosts=2, gpus=2))
        RECORDER.begin_step(0)
        return act()

    result = pickle.loads(in_a_fork(run))
    if isinstance(result, Exception):
        raise result
    return result


def connect():
    dist.init_process_group("cpu:gloo,cuda:nccl", store=dist.HashStore(), rank=0, world_size=4)


def entries_of(act):
    before = len(RECORDER.entries)
    act()
    return RECORDER.entries[before:]


def on_gpu(*shape, **options):
    return torch.empty(shape, device="cuda", **options)
