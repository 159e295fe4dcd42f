"""Refuses to exchange gradients in place on an accelerator without CUDA, such as ``xpu`` or ``npu``.

For such a model, a strategy has its state and its lanes on the host. Rounds copy the weights there, and ``ddp`` uses the script's
own process group, so both work.
"""

import torch

from disttrain.core.errors import UserError
from disttrain.core.parameters import exchange_device


def refuse_other_accelerators(device: torch.device) -> None:
    """Raises a UserError unless a lane can send the gradients of a model on ``device``."""
    if exchange_device(device).type != device.type:
        raise UserError(
            f"the model is on {device.type}, and this strategy can send gradients only from cuda or the CPU: use co2 with "
            "group_size=1, which sends through the host's memory, or ddp"
        )
