"""Refuses a pass that is recorded as a CUDA graph. Its replays run no Python, so neither a strategy nor a trial would see them.

The graphs of ``torch.compile`` lie between a model's hooks, and never come here.
"""

import torch

from disttrain.core.errors import UserError, ending_with_the_message

CAPTURED = (
    "the program records a whole pass as a CUDA graph, and disttrain cannot take part in its replays: switch that off, as by "
    "torchtitan's --training.disable_cuda_graphs. The graphs of torch.compile may stay"
)


def refuse_graph_capture() -> None:
    """Raises a UserError if the present stream is being captured."""
    if torch.cuda.is_initialized() and torch.cuda.is_current_stream_capturing():  # type: ignore[no-untyped-call]
        with ending_with_the_message():
            raise UserError(CAPTURED)
