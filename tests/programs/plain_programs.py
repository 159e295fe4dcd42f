"""Training programs that know nothing of disttrain. Words on their command line switch their habits on."""

import sys
from concurrent.futures import ThreadPoolExecutor

from tests.hub.store.servers import free_port
from tests.launch.launchers import finished

DISTTRAIN = [sys.executable, "-m", "disttrain"]
TORCHRUN = [sys.executable, "-m", "torch.distributed.run"]
ONE_HOST = [*TORCHRUN, "--standalone", "--nproc-per-node", "2"]
LOOP = """
import os, shutil, sys, torch, torch.distributed as dist
from torch import nn
from torch.distributed.algorithms.ddp_comm_hooks.default_hooks import fp16_compress_hook

words, rank = set(sys.argv[2:]), int(os.environ["RANK"])
torch.manual_seed(0)
models = [nn.Sequential(nn.Linear(64, 128), nn.BatchNorm1d(128), nn.Linear(128, 64)) for _ in range(2)]
new_optimizer = lambda: torch.optim.AdamW([p for each in models for p in each.parameters()], 0.01)
scaler = torch.amp.GradScaler("cpu", growth_interval=2, enabled="scaler" in words)
backward = lambda loss: scaler.scale(loss).backward()
if "accelerate" in words:
    import accelerate
    accelerator = accelerate.Accelerator(cpu=True)
    *models, optimizer = accelerator.prepare(*models, new_optimizer())
    backward = accelerator.backward
elif "fabric" in words:
    import lightning
    fabric = lightning.Fabric(accelerator="cpu", devices=2, strategy="ddp")
    fabric.launch()
    models = [fabric.setup_module(each) for each in models]
    optimizer, backward = fabric.setup_optimizers(new_optimizer()), lambda loss: fabric.backward(loss)
else:
    dist.init_process_group("gloo")
    if "fsdp" in words:
        from torch.distributed.fsdp import fully_shard
        for each in models:
            fully_shard(each[0]), fully_shard(each)
    elif "fsdp1" in words:
        from torch.distributed.fsdp import FullyShardedDataParallel
        FullyShardedDataParallel(models[0])
    else:
        models = [nn.parallel.DistributedDataParallel(each) for each in models]
    optimizer = new_optimizer()
if "fp16_hook" in words:
    models[0].register_comm_hook(None, fp16_compress_hook)
if "own_hook" in words:
    models[0].register_comm_hook(None, lambda state, bucket: fp16_compress_hook(state, bucket))
if "edited" in words:
    import disttrain
    for each in models:
        each.register_comm_hook(disttrain.CommHookState(each, "econtrol", scaler=scaler), disttrain.comm_hook)
if "compiled" in words:
    models = [torch.compile(each, backend="eager") for each in models]
torch.save(torch.zeros(1), f"{sys.argv[1]}-first.pt")
torch.manual_seed(1 + rank)
rows = torch.randn(8 * (200 if "long" in words else 8), 64)
loading = {"num_workers": 1, "multiprocessing_context": "fork"} if "loader" in words else {}
for step, x in enumerate(torch.utils.data.DataLoader(rows, 8, **loading)):
    for half in x.chunk(2) if "two_passes" in words else [x]:
        backward((models[1](models[0](half)) - half).square().mean())
    scaler.step(optimizer), scaler.update(), optimizer.zero_grad()
    if f"fail_at_{step}" in words and rank == 1:
        raise ArithmeticError("the moon is in the seventh house")
    if step == 5 and rank == 0 and "rmtree" in words:
        shutil.rmtree("old")
    if step == 5 and rank == 0 and "truncate" in words:
        open("old/model", "w").close()
    if step == 5 and rank == 0 and "replace" in words:
        os.replace(f"{sys.argv[1]}-first.pt", "old/model")
    if f"save_at_{step}" in words and rank == 0:
        torch.save(models[0].state_dict(), f"{sys.argv[1]}-{step}-steps.pt")
whole = lambda p: p.full_tensor() if hasattr(p, "full_tensor") else p
torch.save([whole(p).detach() for each in models for p in each.parameters()], f"{sys.argv[1]}-{rank}.pt")
dist.barrier()
dist.destroy_process_group()
"""


def on_two_hosts(before, *program, workers=1):
    """Runs two launchers side by side, which count as two hosts. ``before`` has the words before each."""
    options = ["--nnodes=2", f"--nproc-per-node={workers}", "--master-addr=127.0.0.1", f"--master-port={free_port()}"]
    with ThreadPoolExecutor() as threads:
        return list(threads.map(finished, [[*before, *TORCHRUN, *options, f"--node-rank={n}", *program] for n in range(2)]))
