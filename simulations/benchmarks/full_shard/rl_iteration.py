"""The bits that leave a host in an iteration of online RL, by the kernel's count. It needs DeepSpeed on PYTHONPATH.

    disttrain attach torchrun --nproc-per-node 4 -m simulations.benchmarks.full_shard.rl_iteration

Without `disttrain attach`, it measures the libraries alone. Four processes stand for two hosts. In each iteration, they gather
the policy for an inference engine, score with a frozen reference, and make a step of two passes at the rate 1e-6, in bfloat16.
"""

import os
from collections.abc import Callable

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.distributed.fsdp import MixedPrecisionPolicy, fully_shard

from simulations.benchmarks.full_shard.fsdp_program import Linear
from tests.routes.deepspeed.with_deepspeed.on_cpus import deepspeed
from tests.sockets import bytes_leaving_the_host

PER_HOST, WIDTH, LAYERS, PASSES = 2, 512, 4, 2
FIRST_ITERATIONS, ITERATIONS = 8, 4
RATE = 1e-6


def network() -> nn.Sequential:
    torch.manual_seed(0)
    layers = nn.Sequential(*(Linear(WIDTH, WIDTH) for _ in range(LAYERS)))
    for layer in layers:
        nn.init.normal_(layer.weight, std=0.018)  # as in a large model
    torch.manual_seed(1 + dist.get_rank())
    return layers


def loss_of(policy: nn.Module, reference: nn.Module) -> Tensor:
    inputs = torch.randn(8, WIDTH).bfloat16()
    with torch.no_grad():
        targets = reference(inputs) + torch.randn(8, WIDTH)
    return (policy(inputs).float() - targets).square().mean()


def under_fsdp2(unshards: bool) -> Callable[[], None]:
    policy, reference = network(), network().requires_grad_(False)
    for model in (policy, reference):
        for part in (*model, model):
            fully_shard(part, mp_policy=MixedPrecisionPolicy(torch.bfloat16))
    optimizer = torch.optim.AdamW(policy.parameters(), lr=RATE)

    def iteration() -> None:
        for layer in policy:
            if unshards:
                layer.unshard()
                layer.reshard()
            else:
                layer.weight.full_tensor()
        for _ in range(PASSES):
            loss_of(policy, reference).backward()
        optimizer.step()
        optimizer.zero_grad()

    return iteration


def under_zero3() -> Callable[[], None]:
    zero = {"stage": 3, "stage3_param_persistence_threshold": 0, "stage3_max_reuse_distance": 0}
    config = {"train_micro_batch_size_per_gpu": 8, "gradient_accumulation_steps": PASSES}
    config |= {"bf16": {"enabled": True}, "zero_optimization": zero}
    model = network()
    policy = deepspeed.initialize(model=model, optimizer=torch.optim.AdamW(model.parameters(), lr=RATE), config=config)[0]
    reference = deepspeed.initialize(model=network(), config=config)[0]

    def iteration() -> None:
        for parameter in policy.parameters():
            with deepspeed.zero.GatheredParameters([parameter]):
                pass
        for _ in range(PASSES):
            policy.backward(loss_of(policy, reference))
            policy.step()

    return iteration


def bits_of(iteration: Callable[[], None]) -> float:
    for _ in range(FIRST_ITERATIONS):
        iteration()
    before = bytes_leaving_the_host(PER_HOST)
    for _ in range(ITERATIONS):
        iteration()
    return 8 * (bytes_leaving_the_host(PER_HOST) - before) / ITERATIONS / (LAYERS * WIDTH**2)


def main() -> None:
    os.environ |= {"LOCAL_RANK": str(int(os.environ["RANK"]) % PER_HOST), "LOCAL_WORLD_SIZE": str(PER_HOST)}
    dist.init_process_group("gloo")
    programs = {
        "FSDP2, unshard()": lambda: under_fsdp2(unshards=True),
        "FSDP2, full_tensor()": lambda: under_fsdp2(unshards=False),
        "ZeRO-3, GatheredParameters": under_zero3,
    }
    for name, build in programs.items():
        bits = bits_of(build())
        if dist.get_rank() == 0:
            print(f"{name}: {bits:.1f} bits for each parameter and iteration", flush=True)
    dist.barrier()


if __name__ == "__main__":
    main()
