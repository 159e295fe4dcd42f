"""Importing this file lets DeepSpeed and the Trainers run on CPUs with gloo. It holds all stand-ins for their checks of a GPU."""

import os

os.environ |= {"DS_ACCELERATOR": "cpu", "HF_HUB_OFFLINE": "1"}

import deepspeed
import torch
from torch.torch_version import TorchVersion

deepspeed.ops.__compatible_ops__ = {"deepspeed_shm_comm": False}  # its extension for shared memory would be compiled first
deepspeed.get_accelerator().is_fp16_supported = lambda: True  # slowly, any CPU computes in it
deepspeed.utils.logger.setLevel("ERROR")
if deepspeed.__version__.startswith("0.18."):  # with free memory, the last of these make flat groups that gloo cannot write to
    deepspeed.get_accelerator().available_memory = lambda *_: 0


def gather_one_by_one(partitioner, parameters, *args, gather=deepspeed.zero.Init._allgather_params_coalesced, **kwargs):
    """Before 0.19, DeepSpeed waits only for the last of several gathers. That suffices on nccl's stream, but not under gloo."""
    for parameter in parameters:
        gather(partitioner, [parameter], *args, **kwargs)


if TorchVersion(deepspeed.__version__) < "0.19":
    deepspeed.zero.Init._allgather_params_coalesced = gather_one_by_one


def let_trainers_take_cpus_for_gpus():
    """``use_cpu`` would switch DeepSpeed off. Without it, each process believes that it is alone."""
    import accelerate
    import transformers

    accelerate.PartialState._prepare_backend = lambda *_: ("gloo", accelerate.DistributedType.MULTI_CPU)
    transformers.training_args.is_torch_bf16_gpu_available = lambda: True


def let_lightning_take_cpus_for_gpus():
    """Returns its strategy for DeepSpeed."""
    from lightning.pytorch.accelerators import CPUAccelerator
    from lightning.pytorch.strategies import deepspeed as strategies

    strategies.CUDAAccelerator = CPUAccelerator
    CPUAccelerator.get_parallel_devices = staticmethod(lambda number: [torch.device("cpu", each) for each in range(number)])
    return strategies.DeepSpeedStrategy
