"""A user's training program in each layout. It knows nothing of disttrain, and connects as such programs do."""

import os
from datetime import timedelta
from functools import cache
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.nn.parallel import DistributedDataParallel

WIDTH, HIDDEN, BLOCKS, ROWS = 128, 256, 2, 256
LR = 3e-3
TIMEOUT = timedelta(seconds=120)


class Regression(nn.Module):
    """Every instance has the same first weights. Its forward returns the loss."""

    def __init__(self) -> None:
        super().__init__()
        torch.manual_seed(0)
        block = (nn.Sequential(nn.Linear(WIDTH, HIDDEN), nn.Tanh(), nn.Linear(HIDDEN, WIDTH, bias=False)) for _ in range(BLOCKS))
        self.blocks = nn.ModuleList(block)
        self.head = nn.Linear(WIDTH, WIDTH, bias=False)

    def forward(self, inputs: Tensor) -> Tensor:
        x = inputs.to(self.head.weight.dtype)
        for block in self.blocks:
            x = x + block(x)
        return (self.head(x).float() - inputs @ _teacher(inputs.device)).square().mean()


@cache
def _teacher(device: torch.device) -> Tensor:
    return torch.randn(WIDTH, WIDTH, generator=torch.Generator().manual_seed(1), device="cpu").div(WIDTH**0.5).to(device)


def batch_of(step: int, rank: int, device: torch.device) -> Tensor:
    """Ranks get unlike data, so that a gradient which lacks one of them is far from the mean."""
    inputs = torch.randn(ROWS, WIDTH, generator=torch.Generator().manual_seed(1000 * step + rank), device="cpu")
    inputs[:, rank % 4 :: 4] *= 3
    return inputs.to(device)


def adamw(model: nn.Module) -> torch.optim.AdamW:
    return torch.optim.AdamW(model.parameters(), LR, betas=(0.9, 0.95))


def connect(device: torch.device) -> None:
    if not dist.is_initialized():
        dist.init_process_group("nccl" if device.type == "cuda" else "gloo", timeout=TIMEOUT)


def of_all_workers(own: Tensor) -> list[Tensor]:
    everybodys = [torch.empty_like(own) for _ in range(dist.get_world_size())]
    dist.all_gather(everybodys, own)
    return everybodys


class Program:
    """Trains under DDP, in float32. ``dtype`` is the one in which a subclass computes."""

    def __init__(self, device: torch.device, dtype: torch.dtype) -> None:
        self.dtype = torch.float32
        self.module = Regression().to(device)
        self.model: Any = DistributedDataParallel(self.module)
        self.optimizer = adamw(self.module)

    def backward(self, inputs: Tensor) -> Tensor:
        loss = self.model(inputs)
        loss.backward()
        return loss.detach()

    def step(self) -> None:
        self.optimizer.step()
        self.optimizer.zero_grad()

    def weights(self) -> Tensor:
        """Returns all weights as one vector, by the library's own collectives."""
        return torch.cat([self._weight_of(each).detach().flatten().float() for each in self.module.parameters()])

    def gradients(self) -> Tensor:
        return torch.cat([self._gradient_of(each).flatten().float() for each in self.module.parameters()])

    def _weight_of(self, parameter: Any) -> Tensor:
        return parameter

    def _gradient_of(self, parameter: Any) -> Tensor:
        return parameter.grad


class ShardedProgram(Program):
    """Trains under FSDP2: over all hosts, or with ``is_hybrid`` inside each."""

    def __init__(self, device: torch.device, dtype: torch.dtype, is_hybrid: bool) -> None:
        from torch.distributed.device_mesh import init_device_mesh
        from torch.distributed.fsdp import MixedPrecisionPolicy, fully_shard

        size, per_host = dist.get_world_size(), int(os.environ["LOCAL_WORLD_SIZE"])
        axes = {"hosts": size // per_host, "shards": per_host} if is_hybrid else {"shards": size}
        mesh = init_device_mesh(device.type, tuple(axes.values()), mesh_dim_names=tuple(axes))
        self.dtype = dtype
        self.model = self.module = Regression().to(device)
        policy = MixedPrecisionPolicy(dtype, torch.float32, cast_forward_inputs=False)
        for part in (*self.module.blocks, self.module):
            fully_shard(part, mesh=mesh, mp_policy=policy)
        self.optimizer = adamw(self.module)

    def _weight_of(self, parameter: Any) -> Tensor:
        return parameter.full_tensor()

    def _gradient_of(self, parameter: Any) -> Tensor:
        return parameter.grad.full_tensor()


class ZeroProgram(Program):
    """Trains under a ``stage`` of DeepSpeed's ZeRO."""

    def __init__(self, device: torch.device, dtype: torch.dtype, stage: int) -> None:
        import deepspeed

        self.dtype = dtype
        self.module = Regression().to(device)
        self.optimizer = adamw(self.module)
        sizes = {"reduce_bucket_size": 10**5, "stage3_prefetch_bucket_size": 10**5, "stage3_param_persistence_threshold": 10**3}
        config = {
            "train_micro_batch_size_per_gpu": ROWS,
            "gradient_clipping": 0.0,
            "bf16": {"enabled": dtype == torch.bfloat16},
            "zero_optimization": {"stage": stage, "overlap_comm": device.type == "cuda", **sizes},
        }
        self.model, *_ = deepspeed.initialize(model=self.module, optimizer=self.optimizer, config=config)
        self._tools = deepspeed.utils

    def backward(self, inputs: Tensor) -> Tensor:
        loss = self.model(inputs)
        self.model.backward(loss)
        return loss.detach()

    def step(self) -> None:
        self.model.step()

    def _weight_of(self, parameter: Any) -> Tensor:
        return self._tools.safe_get_full_fp32_param(parameter)

    def _gradient_of(self, parameter: Any) -> Tensor:
        return self._tools.safe_get_full_grad(parameter)


def program_in(layout: str, device: torch.device, dtype: torch.dtype) -> Program:
    """Returns the program in a ``layout``: ddp, full, hybrid, zero1, zero2 or zero3. All workers must call it."""
    connect(device)
    if layout.startswith("zero"):
        return ZeroProgram(device, dtype, stage=int(layout[-1]))
    return Program(device, dtype) if layout == "ddp" else ShardedProgram(device, dtype, is_hybrid=layout == "hybrid")
