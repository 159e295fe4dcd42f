"""Refuses to be recorded in a CUDA graph. Its replays run no Python, so they would leave disttrain out.

The graphs of ``torch.compile`` lie between a model's hooks, and never come here.
"""

import torch

from disttrain.core.errors import UserError, ending_with_the_message

A_PASS = (
    "the program records a whole pass as a CUDA graph, and disttrain cannot take part in its replays: switch that off, as by "
    "torchtitan's --training.disable_accelerator_graphs, which was --training.disable_cuda_graphs before its 0.5.0. The graphs "
    "of torch.compile may stay"
)
A_STEP = (
    "the program records its optimizer's step as a CUDA graph, and {who} cannot take part in its replays: call optimizer.step() "
    "outside of the graph"
)


def is_capturing() -> bool:
    return torch.cuda.is_initialized() and torch.cuda.is_current_stream_capturing()


def refuse_a_captured_pass() -> None:
    _refuse_a_capture(A_PASS)


def refuse_a_captured_step(who: str) -> None:
    _refuse_a_capture(A_STEP.format(who=who))


def _refuse_a_capture(message: str) -> None:
    if is_capturing():
        with ending_with_the_message():
            raise UserError(message)
