"""Compares tensors that hosts hold in different dtypes, such as a frozen base model in bfloat16 here and float32 there.

Rounding to another dtype changes any hash. So a sample of the entries has to agree within the precision of 16 bits.
`same_start.py` compares the workers' models like this before training, and so does a worker that enters an elastic run.
"""

from collections.abc import Mapping

import torch
from torch import Tensor, nn

from disttrain.worlds.world import World

DTYPES = (torch.float16, torch.bfloat16, torch.float32)
"""The dtypes in which hosts may hold the same frozen tensor."""
RELATIVE = 2.0**-7
"""The relative tolerance: twice the largest rounding error of bfloat16."""
ABSOLUTE = 2.0**-23
"""The absolute tolerance: twice the smallest number of float16."""
SAMPLED_OF_A_MODEL = 512
"""The number of entries that are sampled from all frozen tensors together."""


def sample_of(tensor: Tensor, size: int) -> Tensor:
    """Returns ``size`` evenly spaced entries, as float32 on the CPU."""
    if not tensor.numel():
        return torch.zeros(size, dtype=torch.float32, device="cpu")
    indices = torch.linspace(0, tensor.numel() - 1, size, dtype=torch.float64, device="cpu").long()
    return tensor.data.reshape(-1)[indices.to(tensor.device)].to("cpu", torch.float32)


def equal_up_to_rounding(one: Tensor, other: Tensor) -> Tensor:
    """Returns whether samples ``[..., size]`` may be roundings of the same values."""
    return torch.isclose(one, other, rtol=RELATIVE, atol=ABSOLUTE).all(-1)


def is_frozen(tensor: Tensor) -> bool:
    return isinstance(tensor, nn.Parameter) and not tensor.requires_grad


def has_same_frozen_weights(frozen: Mapping[str, Tensor], world: World) -> bool:
    """Returns whether this worker's frozen weights are worker 0's, rounded to other dtypes. All workers must call it.

    With equal dtypes it returns False, because rounding then explains no difference.
    """
    size = max(2, SAMPLED_OF_A_MODEL // max(1, len(frozen)))
    dtypes = set()
    sample: list[float] = []
    for tensor in frozen.values():  # only once, because a sharded model gathers each tensor when it is read
        dtypes.add(str(tensor.dtype))
        sample += sample_of(tensor, size).nan_to_num().tolist()
    own = {"frozen_dtypes": sorted(dtypes), "frozen_sample": [f"{entry:.4g}" for entry in sample]}
    first = world.exchange_metadata(own)[0]
    if first["frozen_dtypes"] == own["frozen_dtypes"] or len(first["frozen_sample"]) != len(sample):
        return False
    theirs = [float(text) for text in first["frozen_sample"]]
    return bool(equal_up_to_rounding(*torch.tensor([theirs, sample], dtype=torch.float32, device="cpu")))
