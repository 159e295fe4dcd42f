"""ZeRO-1 inside a replica group: each member keeps and steps a part of the optimizer's state.

A *replica group* is some workers that average their gradients in every step. In this file, the members are these workers.

"ZeRO: Memory Optimizations Toward Training Trillion Parameter Models" (arXiv 1910.02054), stage 1, by torch's
``ZeroRedundancyOptimizer``, which assigns whole parameters to members. We replace the exchange after its step: it would broadcast
the parameters one by one, and their bytes would not be counted.
"""

from functools import reduce
from inspect import signature

import torch
from torch import Tensor
from torch._utils import _unflatten_dense_tensors
from torch.distributed.optim import ZeroRedundancyOptimizer
from torch.optim import Optimizer

from disttrain.optim.base import refuse_closures
from disttrain.worlds.torch_world import TorchWorld


class ZeroOptimizer(ZeroRedundancyOptimizer):  # type: ignore[misc]
    """An optimizer over all parameters whose state is divided among the members of a lane.

    ``optimizer`` must treat every parameter separately, and must not have stepped; only its class and settings are taken over.
    A step uses ``lane`` directly from the training loop's thread, so no job may run on that lane meanwhile.
    """

    def __init__(self, optimizer: Optimizer, lane: TorchWorld) -> None:
        refuse_closures(optimizer)  # raises for a class such as LBFGS
        self._lane = lane
        kind = type(optimizer)
        accepted = signature(kind).parameters
        defaults = {key: value for key, value in optimizer.defaults.items() if key in accepted}
        groups = [{key: value for key, value in group.items() if key != "param_names"} for group in optimizer.param_groups]
        try:
            super().__init__(groups, kind, process_group=lane.group, **defaults)
        except TypeError as error:
            raise ValueError(f"strategy.inner=zero1 cannot build {kind.__name__} anew ({error}): set inner=ddp") from error

    @property
    def members_part(self) -> Optimizer:
        """The optimizer that holds this member's part of the state."""
        return self.optim

    @torch.no_grad()
    def _sync_params(self) -> None:
        """Sends every member's new parameters to all members, in one gather. Torch's class calls it after each step."""
        groups_by_member = self._partition_parameters()  # type: ignore[attr-defined]
        parts: list[list[Tensor]] = [[p for group in groups for p in group["params"]] for groups in groups_by_member]
        max_entries = max(sum(p.numel() for p in part) for part in parts)
        own = parts[self._lane.rank]
        common_dtype = reduce(torch.promote_types, {p.dtype for part in parts for p in part})
        any_parameter = next(p for part in parts for p in part)  # this member's own part may be empty
        row = any_parameter.new_zeros(1, max_entries, dtype=common_dtype)  # a gather needs rows of equal length
        for view, p in zip(_unflatten_dense_tensors(row[0], own), own, strict=True):
            view.copy_(p)
        for rank, theirs in enumerate(self._lane.gather(row)[0]):
            if rank != self._lane.rank:
                for view, p in zip(_unflatten_dense_tensors(theirs, parts[rank]), parts[rank], strict=True):
                    p.copy_(view)
