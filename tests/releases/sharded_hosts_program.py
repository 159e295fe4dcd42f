"""Three hosts of two processes: with "save", 0.3.0 trains and stores its states; with "load", today's code checks and resumes.

Each process writes the pieces of the states at the stop, and its last loss.
"""

import sys

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard

import disttrain

HOSTS, STOP, STEPS = 3, 6, 40
dist.init_process_group("gloo")
rank, mode = dist.get_rank(), sys.argv[1]
mesh = init_device_mesh("cpu", (HOSTS, 2), mesh_dim_names=("site", "shard"))
torch.manual_seed(0)
model = fully_shard(nn.Sequential(nn.Linear(64, 193), nn.GELU(), nn.Linear(193, 64), nn.GELU(), nn.Linear(64, 1)), mesh=mesh)
optimizer = torch.optim.SGD(model.parameters(), lr=0.05)
exchange = disttrain.attach(model, optimizer, "econtrol", delay=1, delay_after=2, reducer="two_phase", pace="equal")
shards = [parameter.detach().to_local() for parameter in model.parameters()]


def loss_of(seed, size=16):
    x = torch.randn(size, 64, generator=torch.Generator().manual_seed(seed))
    return (model(x) - x[:, :4].sum(1, keepdim=True)).square().mean()


def train(steps):
    for step in steps:
        loss_of(100 * step + rank).backward()
        optimizer.step()
        optimizer.zero_grad()


def states_of_shard_owners():
    pieces, shapes = exchange.attached.pieces(), {name: parameter.shape for name, parameter in model.named_parameters()}
    for name in [name for name in pieces if name.startswith("server_error")]:
        parts = exchange.attached.strategy.config.compressor.parts(shapes[name.split()[2]], HOSTS)
        by_server = torch.zeros(1, HOSTS, parts.numel)
        by_server[:, rank // 2] = pieces.pop(name)
        pieces[name.replace("server_error", "server_error_spread")] = parts.join(by_server)
    return pieces


if mode == "save":
    train(range(STOP))
    torch.save([shards, exchange.state_dict()], f"state_{rank}.pt")
    pieces = states_of_shard_owners()
else:
    weights, state = torch.load(f"state_{rank}.pt", weights_only=True)
    torch._foreach_copy_(shards, weights)
    exchange.load_state_dict(state)
    pieces = exchange.attached.weights.parameter_states()
pieces = {name: piece.clone() for name, piece in pieces.items()}
train(range(STOP, STEPS))
exchange.finish()
with torch.no_grad():
    torch.save({"pieces": pieces, "loss": float(loss_of(0, 1024))}, f"{mode}_{rank}.pt")
dist.destroy_process_group()
