"""The reference of a preference run that version 0.1 began.

That version rounded the weights at ``model.path`` to the dtype which their ``config.json`` named. Its own exports named that of
their base, though they were float32. A run that began with such a reference keeps it.
"""

import torch
from torch import nn

from disttrain.core.frozen_base import base_of
from disttrain.core.hashes import sha256_of

HASH_LENGTH = 64
"""The digits of the reference's hash. Those of an origin's follow them."""


def was_rounded(reference: object, sha256: str, saved: str) -> bool:
    """Whether the run that ``saved`` its hash began with this reference, but rounded. If so, it is rounded again."""
    if not isinstance(reference, nn.Module) or base_of(reference).adapter:
        return False
    same_origin = saved[HASH_LENGTH:] == sha256[HASH_LENGTH:]
    return same_origin and round_to_fit(reference, saved[:HASH_LENGTH])


def round_to_fit(reference: nn.Module, sha256: str) -> bool:
    """Rounds the reference's weights if that gives them this hash. Returns whether it does."""
    for dtype in (torch.bfloat16, torch.float16):
        rounded = {name: parameter.detach().cpu().to(dtype).float() for name, parameter in reference.named_parameters()}
        if sha256_of(rounded) == sha256:
            for name, parameter in reference.named_parameters():
                parameter.data = rounded[name].to(parameter.device)  # not in place: the model may share its memory
            return True
    return False
