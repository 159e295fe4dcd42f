"""Refuses what no route can serve: strategies that need the optimizer's step, compiled autograd, and accelerators without CUDA.

For a model on an accelerator such as ``xpu`` or ``npu``, a strategy has its state and its lanes on the host. Rounds copy the
weights there, and ``ddp`` uses the script's own process group, so both work.
"""

import torch

from disttrain.core.errors import UserError
from disttrain.core.parameters import exchange_device
from disttrain.strategies import StrategyConfig
from disttrain.strategies.every_step import DDPConfig, InGroupsConfig

COMPILED_AUTOGRAD = (
    "compiled autograd traces the hooks by which FSDP2 and disttrain reduce gradients, and loses some of them: set "
    "torch._dynamo.config.compiled_autograd to False. torch.compile still compiles the backward pass of each block"
)
WITH_AN_OPTIMIZER = "a Trainer, or a call of disttrain.attach(model, optimizer, STRATEGY) in your loop"


def refuse_compiled_autograd() -> None:
    """Raises a UserError if backward passes are traced whole. It is for sharded models: DDP's reducer refuses that itself."""
    if torch._dynamo.config.compiled_autograd:
        raise UserError(COMPILED_AUTOGRAD)


def refuse_other_accelerators(device: torch.device) -> None:
    """Raises a UserError unless a lane can send the gradients of a model on ``device``."""
    if exchange_device(device).type != device.type:
        raise UserError(
            f"the model is on {device.type}, and this strategy can send gradients only from cuda or the CPU: use co2 with "
            "group_size=1, which sends through the host's memory, or ddp"
        )


def needs_no_optimizer(config: StrategyConfig) -> bool:
    """Returns whether a strategy averages gradients during each backward.

    ``InGroupsConfig`` is the base of those that compress.
    """
    return isinstance(config, DDPConfig) or (isinstance(config, InGroupsConfig) and not config.delay)


def refuse_what_needs_an_optimizer(config: StrategyConfig) -> None:
    """Raises a UserError unless the strategy does all of its work during backward."""
    if needs_no_optimizer(config):
        return
    if isinstance(config, InGroupsConfig):
        raise UserError(f"delay=1 works in the optimizer's step, so it needs {WITH_AN_OPTIMIZER}. Or remove it")
    raise UserError(f"{config.name} works in the optimizer's step, as all rounds do, so it needs {WITH_AN_OPTIMIZER}. "
                    "Or use one that averages gradients in every step: quantized, econtrol, ef21 or ddp_cast")  # fmt: skip
