"""``auto`` makes its workers equal in pieces, and sends a broadcast to each host once."""

from types import SimpleNamespace
from unittest.mock import patch

import pytest
import torch
import torch.distributed as dist

from disttrain.strategies.auto import peers
from disttrain.worlds import TorchWorld
from tests.fake_cuda import CUDA
from tests.fake_nccl import gpus_with_nccl

ENTRIES = 3004
PIECE = 1001  # two workers cannot divide it, and the last piece has a single entry


def made_equal(world):
    world.note_hosts("aabb")
    x = (torch.arange(ENTRIES, dtype=torch.float32)[None] + world.rank).to(world.device)
    replicas = peers.ReplicaPeers(SimpleNamespace(x=x, world=world, lane=world.lane("deltas")))
    state = {"momentum": x.clone().view(4, -1).T, "step": torch.tensor(world.rank + 7.0)}
    replicas.optimizers = [SimpleNamespace(param_groups=[{"params": ["weight"]}], state={"weight": state})]
    with patch.object(peers, "CHUNK_ENTRIES", PIECE):
        replicas.broadcast_optimizer_state()
        sent = world.traffic.host_bytes
        replicas.average_weights()
    assert replicas.lane._pinned._buffer.nbytes <= 4 * PIECE
    return x.cpu()[0], state["momentum"].cpu().T.flatten(), state["step"].item(), sent


def made_equal_on_gpus():
    with gpus_with_nccl():
        dist.init_process_group("nccl")
        return made_equal(TorchWorld(device=CUDA))


@pytest.mark.parametrize("on_gpus", [False, True])
def test_the_optimizers_state_crosses_the_link_once(workers, launched, on_gpus):
    results = launched(4, made_equal_on_gpus) if on_gpus else workers(4, made_equal)
    first = torch.arange(ENTRIES, dtype=torch.float32)
    for weights, momentum, step, _ in results:
        assert torch.equal(weights, first + 1.5)
        assert torch.equal(momentum, first)
        assert step == 7
    assert [sent / ENTRIES for *_, sent in results] == pytest.approx([4, 4, 0, 0], rel=0.01)
