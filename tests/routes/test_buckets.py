"""The views of a bucket are those through which DDP itself writes and reads the gradients."""

import torch
from torch import nn
from torch.nn.parallel import DistributedDataParallel

from disttrain.routes.ddp.route import gradients_in


class Formats(nn.Module):
    """Each parameter's gradient is its own value."""

    def __init__(self):
        super().__init__()
        self.plain = nn.Parameter(torch.randn(3, 5))
        self.channels_last = nn.Parameter(torch.randn(4, 3, 2, 2).to(memory_format=torch.channels_last))
        self.channels_last_3d = nn.Parameter(torch.randn(4, 3, 2, 1, 2).to(memory_format=torch.channels_last_3d))
        self.transposed = nn.Parameter(torch.randn(3, 5).T)
        self.with_gaps = nn.Parameter(torch.randn(6, 5)[::2].T)
        self.scalar = nn.Parameter(torch.randn(()))

    def forward(self, factor):
        return factor * sum(each.square().sum() for each in self.parameters()) / 2


def read_and_overwrite(world, as_bucket_view):
    module, seen = Formats(), []
    model = DistributedDataParallel(module, process_group=world.group, gradient_as_bucket_view=as_bucket_view)

    def hook(_, bucket):
        for view, parameter in zip(gradients_in(bucket), bucket.parameters(), strict=True):
            seen.append(torch.equal(view, parameter))
            view.copy_(-parameter.detach())
        future = torch.futures.Future()
        future.set_result(bucket.buffer())
        return future

    model.register_comm_hook(None, hook)
    for _ in range(2):  # DDP rebuilds its buckets after the first pass
        model.zero_grad()
        model(1.0).backward()
        assert all(torch.equal(each.grad, -each) for each in module.parameters())
    return seen


def test_a_view_has_its_parameters_gradient_and_takes_the_mean(workers):
    for as_bucket_view in (False, True):
        assert workers(1, read_and_overwrite, as_bucket_view) == [[True] * 12]
