"""A policy that trains beside a frozen reference, in Ray's actors or under torchrun. It prints the bits that leave a host.

The actors get the variables that OpenRLHF, verl and open-instruct give theirs. The arguments are the library, and for Ray the
letter of each rank's host.
"""

import os
import sys
import tempfile

STEPS = 3
WIDTH = 512


def train(library, hosts="aabb"):
    import torch
    import torch.distributed as dist
    from torch import nn
    from torch.distributed.fsdp import MixedPrecisionPolicy, fully_shard

    from tests.sockets import bytes_leaving_the_host

    torch.set_num_threads(1)
    if not dist.is_initialized():
        dist.init_process_group("gloo")
    torch.manual_seed(0)
    policy, reference = (nn.Sequential(nn.Linear(WIDTH, WIDTH), nn.Tanh(), nn.Linear(WIDTH, WIDTH)) for _ in range(2))
    reference.requires_grad_(False)
    if library == "fsdp2":
        for model in (policy, reference):
            fully_shard(model, mp_policy=MixedPrecisionPolicy(torch.bfloat16), reshard_after_forward=True)
        optimizer = torch.optim.AdamW(policy.parameters(), lr=1e-5)
    else:
        from tests.routes.deepspeed.with_deepspeed.on_cpus import deepspeed

        zero = {"stage": 3, "stage3_param_persistence_threshold": 1000, "zero_hpz_partition_size": 2}
        config = {"train_micro_batch_size_per_gpu": 8, "bf16": {"enabled": True}, "zero_optimization": zero}
        policy = deepspeed.initialize(model=policy, optimizer=torch.optim.AdamW(policy.parameters(), lr=1e-5), config=config)[0]
        reference = deepspeed.initialize(model=reference, config=config)[0]
    torch.manual_seed(1 + dist.get_rank())
    for step in range(-2, STEPS):
        if step == 0:
            before = bytes_leaving_the_host(hosts)
        inputs = torch.randn(8, WIDTH).bfloat16()
        with torch.no_grad():
            expected = reference(inputs)
        loss = (policy(inputs) - expected).float().square().mean()
        if library == "fsdp2":
            loss.backward()
            optimizer.step()
            optimizer.zero_grad()
        else:
            policy.backward(loss)
            policy.step()
    sent = bytes_leaving_the_host(hosts) - before
    dist.barrier()
    return 8 * sent / STEPS / (2 * WIDTH**2)


class Learner:
    def train(self, library, hosts, rank, meeting):
        import torch.distributed as dist

        os.environ |= {"RANK": str(rank), "WORLD_SIZE": str(len(hosts)), "LOCAL_RANK": "0", "LOCAL_WORLD_SIZE": "1"}
        dist.init_process_group("gloo", f"file://{meeting}", rank=rank, world_size=len(hosts))
        return train(library, hosts)


def drive(library, hosts, own_path=True, **options):
    import ray

    ray.init(runtime_env={"env_vars": {"TOKENIZERS_PARALLELISM": "true"}}, **options)
    variables = {"PYTHONPATH": os.environ["PROGRAMS_PATH"]} if own_path else {}  # as a program may give some of its actors
    learner = ray.remote(Learner)
    actors = [
        learner.options(num_cpus=0, resources={host: 1}, runtime_env={"env_vars": variables} if rank % 2 else {}).remote()
        for rank, host in enumerate(hosts)
    ]
    with tempfile.TemporaryDirectory() as folder:
        return ray.get([actor.train.remote(library, hosts, rank, f"{folder}/meeting") for rank, actor in enumerate(actors)])[0]


if __name__ == "__main__":
    bits = drive(*sys.argv[1:]) if sys.argv[2:] else train(sys.argv[1])
    if os.environ.get("RANK", "0") == "0":
        print(f"bits: {bits}", flush=True)
