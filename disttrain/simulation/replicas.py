"""N replicas of a module as rows ``[N, d]`` of one tensor, and the validation of their models and of their mean."""

from collections.abc import Callable

import torch
from torch import Tensor, nn

from disttrain.config.schema import TrainingConfig
from disttrain.core.admission import admit
from disttrain.core.complex_pairs import complex_if
from disttrain.core.errors import UserError
from disttrain.core.frozen_base import copy_sharing_base
from disttrain.core.modules import training_mode
from disttrain.core.parameters import FlatParameters, Layout
from disttrain.core.tensors import to_device
from disttrain.tasks.data import Dataset
from disttrain.tasks.objectives import Objective
from disttrain.worlds.weighing import rank_ordered_mean
from disttrain.worlds.world import CPU


class Replicas:
    """N workers' copies of one module.

    Attributes:
        template: the initial module. It stays usable, and :meth:`load` puts results into it for evaluation.
        x: ``[N, d]``, the live parameters.
        g: ``[N, d]``, the workers' gradients.
        buffers: the workers' buffers by name, each ``[N, ...]``.
    """

    def __init__(self, module: nn.Module, num_workers: int, alignment: int | None = None) -> None:
        admit(module)
        self.complex_names = [name for name, each in module.named_parameters() if each.requires_grad and each.is_complex()]
        if self.complex_names and alignment == 1:  # torch views only pairs that begin at an even place
            raise UserError(f"the trained parameter {self.complex_names[0]} is complex, which a config's federated run cannot "
                            "train: store torch.view_as_real() of it, or call disttrain.federate()")  # fmt: skip
        self.template, self.num_workers = module, num_workers
        self._pristine = copy_sharing_base(module)  # after a forward pass, a module may hold tensors that cannot be copied
        self._modules: dict[int, nn.Module] = {}
        self._flat = FlatParameters(module, alignment)
        self.layout: Layout = self._flat.layout
        self.x = self._flat.x.repeat(num_workers, 1)
        self.g = torch.zeros_like(self.x)
        self.buffers = {name: b.repeat(num_workers, *[1] * b.ndim) for name, b in module.named_buffers()}

    def __len__(self) -> int:
        return self.num_workers

    def module(self, worker: int) -> nn.Module:
        """Returns a module whose parameters, gradients and buffers are views of a worker's rows. Frozen weights are shared."""
        if worker not in self._modules:
            self._modules[worker] = self._build_module(worker)
        return self._modules[worker]

    def fresh_module(self) -> nn.Module:
        return copy_sharing_base(self._pristine)

    def _build_module(self, worker: int) -> nn.Module:
        module = self.fresh_module()
        for parameter, shared in zip(module.parameters(), self.template.parameters(), strict=True):
            parameter.data = shared.data
        parameters, buffers = dict(module.named_parameters()), dict(module.named_buffers())
        for param in self.layout.params:
            parameter = parameters[param.name]
            parameter.data = complex_if(parameter, param.of(self.x[worker]))
            parameter.grad = complex_if(parameter, param.of(self.g[worker]))
        for name, stacked in self.buffers.items():
            buffers[name].data = stacked[worker]
        return module

    def take_assigned_buffers(self, worker: int) -> None:
        """Moves the tensors that a worker's module has assigned to its buffers into their rows, unless their shapes are new."""
        for name, buffer in self.module(worker).named_buffers() if self.buffers else ():
            row = self.buffers[name][worker] if name in self.buffers else None
            if row is not None and row.data_ptr() != buffer.data_ptr() and (row.shape, row.dtype) == (buffer.shape, buffer.dtype):
                buffer.data = row.copy_(buffer.detach())

    def load(self, parameters: Tensor, worker: int = 0) -> nn.Module:
        """Returns the template with ``parameters [1, d]`` and the buffers of ``worker``."""
        self._flat.x.copy_(parameters)
        for name, buffer in self.template.named_buffers():
            buffer.copy_(self.buffers[name][worker])
        return self.template


Evaluate = Callable[[nn.Module], dict[str, float]]
SAMPLED_WORKERS = 32
"""Number of workers, evenly spread, whose models are validated one by one."""


@torch.no_grad()
def measure(
    training: TrainingConfig, dataset: Dataset, objective: Objective, module: nn.Module, device: torch.device = CPU
) -> dict[str, float]:
    """Measures a module on the validation batches that `disttrain train` would use, or as many as there are."""
    batch_size = min(training.batch_size, len(dataset))
    batches = min(training.validation_batches, len(dataset) // batch_size)
    indices = torch.arange(batches * batch_size).split(batch_size)
    with training_mode(module, False), training.autocast(device.type):
        return objective.evaluate_all(module, (to_device(device, dataset.batch(each)) for each in indices))


def validate_model(replicas: Replicas, exported: Tensor, evaluate: Evaluate) -> dict[str, float]:
    """Validates the exported model ``[1, d]``, and returns the metrics for a record."""
    return {f"validation_{name}": value for name, value in evaluate(replicas.load(exported)).items()}


def validate(replicas: Replicas, exported: Tensor, evaluate: Evaluate) -> tuple[dict[str, float], dict[int, float]]:
    """Validates the exported model ``[1, d]``, the mean of all workers' models, and a sample of single workers' models.

    Returns the metrics for a record, and the loss of each sampled worker.
    """
    record = validate_model(replicas, exported, evaluate)
    mean = evaluate(replicas.load(rank_ordered_mean(replicas.x)[None]))
    record |= {f"mean_model_{name}": value for name, value in mean.items()}
    sample = range(0, len(replicas), -(-len(replicas) // SAMPLED_WORKERS))
    single = {r: evaluate(replicas.load(replicas.x[r : r + 1], r)) for r in sample}
    for name in mean:
        values = torch.tensor([each[name] for each in single.values()], dtype=torch.float64)
        record |= {
            f"worker_validation_{name}_mean": float(values.mean()),
            f"worker_validation_{name}_min": float(values.min()),
            f"worker_validation_{name}_max": float(values.max()),
        }
    return record, {r: each["loss"] for r, each in single.items()}
