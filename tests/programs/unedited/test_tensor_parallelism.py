"""Beside tensor parallelism inside each host, the command supports loops and Trainers. A call of ``attach`` is sent there."""

import os

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.distributed import fsdp
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.tensor.parallel import ColwiseParallel, RowwiseParallel, parallelize_module
from torch.utils.data import DataLoader

import disttrain
from disttrain.core.errors import UserError
from disttrain.programs.attaching.in_program import InAttachedProgram
from disttrain.programs.attaching.instructions import Instructions
from tests.programs.unedited.attached import under_attach

EXACT = ("strategy.name=compressed", "strategy.compressor.name=identity", "strategy.feedback.name=none")


def network():
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(64, 64), nn.Tanh(), nn.Linear(64, 64))


def divide(model, mesh):
    parallelize_module(model, mesh["tensor_parallel"], {"0": ColwiseParallel(), "2": RowwiseParallel()})
    fsdp.fully_shard(model, mesh=mesh["data_parallel"])


def lightnings_trainer():
    """Its default has tensor parallelism inside each host, and FSDP2 between the hosts."""
    import lightning
    from lightning.pytorch.strategies import ModelParallelStrategy

    silent = {"logger": False, "enable_progress_bar": False, "enable_model_summary": False, "enable_checkpointing": False}
    return lightning.Trainer(accelerator="cpu", devices=2, num_nodes=2, strategy=ModelParallelStrategy(), max_steps=3, **silent)


def fitted():
    import lightning

    class Model(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.net = network()

        def configure_model(self):
            divide(self.net, self.device_mesh)

        def training_step(self, batch, _):
            return self.net(batch).square().mean()

        def configure_optimizers(self):
            return torch.optim.SGD(self.parameters(), lr=0.5)

    model = Model()
    lightnings_trainer().fit(model, DataLoader(torch.randn(24, 64), 4))
    return [each.full_tensor().detach() for each in model.parameters()]


def alone_and_attached():
    os.environ |= {"LOCAL_RANK": str(int(os.environ["RANK"]) % 2), "LOCAL_WORLD_SIZE": "2"}
    os.environ |= {"GROUP_RANK": str(int(os.environ["RANK"]) // 2), "TORCHELASTIC_RUN_ID": "test"}
    alone = fitted()
    with under_attach(*EXACT, host_size=2, also=("lightning.",)) as said:
        torch.testing.assert_close(fitted(), alone)
    return str(said)


@pytest.mark.new_processes
def test_lightning_ends_as_it_does_alone_if_nothing_is_compressed(launched):
    said = launched(4, alone_and_attached)
    assert "compressed averages the model's gradients" in said[0]
    assert "between hosts" in said[0]


def with_rounds(folder):
    program = InAttachedProgram(Instructions("attach", str(folder), ("strategy.name=diloco",)))
    with pytest.raises(UserError, match="the Trainer uses tensor parallelism"):
        program.train(pytest.fail, lightnings_trainer())


@pytest.mark.new_processes
def test_such_a_trainer_is_refused_what_a_loop_cannot_have(launched, tmp_path):
    launched(1, with_rounds, tmp_path)


def by_a_call(world):
    model = network()
    divide(model, init_device_mesh("cpu", (2, 2), mesh_dim_names=("data_parallel", "tensor_parallel")))
    with pytest.raises(UserError, match="tensor or expert parallelism, which only the command supports"):
        disttrain.attach(model, torch.optim.SGD(model.parameters()), "quantized")
    dist.barrier()


def test_a_call_of_attach_names_the_command(workers):
    workers(4, by_a_call)
