"""DDP for a model on a fake GPU, which torch's reducer in C++ cannot reach. The driver builds it in place of torch's."""

from contextlib import contextmanager
from types import SimpleNamespace
from unittest.mock import patch

import torch
from torch import nn
from torch.autograd import Variable
from torch.distributed.algorithms.join import Joinable
from torch.nn.parallel import DistributedDataParallel

from disttrain.driver import routing


class OneBucket(DistributedDataParallel):
    """Gives the communication hook all gradients in one bucket at the end of backward, and takes its result as the gradients."""

    require_backward_grad_sync = require_forward_param_sync = True
    broadcast_buffers = static_graph = skip_all_reduce_unused_params = _use_python_reducer = False
    parameters_to_ignore = ()

    def __init__(self, module, process_group):
        nn.Module.__init__(self)
        Joinable.__init__(self)
        self.module, self.process_group = module, process_group

    def register_comm_hook(self, state, hook):
        self._state, self._hook = state, hook

    def forward(self, *inputs):
        output = self.module(*inputs)
        self.require_forward_param_sync = output.requires_grad and self.require_backward_grad_sync
        if self.require_forward_param_sync:
            output.register_hook(lambda _: Variable._execution_engine.queue_callback(self._reduce))
        return output

    def _reduce(self):
        parameters = [each for each in self.module.parameters() if each.requires_grad][::-1]
        buffer = torch.cat([each.grad.flatten() for each in parameters])

        def views(flat):
            parts = flat.split([each.numel() for each in parameters])
            return [part.view(each.shape) for part, each in zip(parts, parameters, strict=True)]

        bucket = SimpleNamespace(
            buffer=lambda: buffer, gradients=lambda: views(buffer), parameters=lambda: parameters, is_last=lambda: True
        )
        for parameter, mean in zip(parameters, views(self._hook(self._state, bucket).wait()), strict=True):
            parameter.grad = mean


@contextmanager
def ddp_on_fake_gpus():
    """A model on the CPU still gets torch's DDP."""
    in_torchs = routing.in_ddp

    def in_ddp(module, strategy, world):
        return OneBucket(module, world.group) if strategy.x.is_cuda else in_torchs(module, strategy, world)

    with patch.object(routing, "in_ddp", in_ddp):
        yield
