"""Refuses passes that torch records whole, so that neither a strategy nor a trial would see them.

The replays of a CUDA graph run no Python. The graphs of ``torch.compile`` lie between a model's hooks, and never come here.
"""

import torch

from disttrain.core.errors import UserError, ending_with_the_message

CAPTURED = (
    "the program records a whole pass as a CUDA graph, and disttrain cannot take part in its replays: switch that off, as by "
    "torchtitan's --training.disable_cuda_graphs. The graphs of torch.compile may stay"
)
COMPILED_AUTOGRAD = (
    "compiled autograd traces the hooks by which FSDP2 and disttrain reduce gradients, and loses some of them: set "
    "torch._dynamo.config.compiled_autograd to False. torch.compile still compiles the backward pass of each block"
)


def refuse_compiled_autograd() -> None:
    """Raises a UserError if backward passes are traced whole. It is for sharded models: DDP's reducer refuses that itself."""
    if torch._dynamo.config.compiled_autograd:
        raise UserError(COMPILED_AUTOGRAD)


def refuse_graph_capture() -> None:
    """Raises a UserError if the present stream is being captured."""
    if torch.cuda.is_initialized() and torch.cuda.is_current_stream_capturing():  # type: ignore[no-untyped-call]
        with ending_with_the_message():
            raise UserError(CAPTURED)
