"""Computes only the logits that a loss needs, a chunk at a time.

With a large vocabulary, the logits of a batch need more memory than all else, and those of prompts and padding are never used. So
rows are cut after the batch's last target, and the model's output layer is replaced for one call. The replacement takes the
hidden states of the positions with a target, computes their logits in chunks, and returns only each position's scores. Backward
recomputes the logits.

This all happens inside the model's ``forward``, where DDP expects every parameter to be used.
"""

import math
import sys
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager, nullcontext, suppress
from dataclasses import dataclass
from functools import cache, partial

import torch
from torch import Tensor, nn
from torch.utils.checkpoint import checkpoint

from disttrain.core.dtensors import fsdp_modules_of, reshard
from disttrain.core.modules import output_layer, training_mode
from disttrain.tasks.data.base import UNSCORED, PairTask, Task, TokenTask

LOGITS_AT_ONCE = 2**24
"""The number of logits in a chunk: 64 MB in float32."""
GPU_FACTOR = 8
"""Chunks on a GPU are this many times larger. With fewer tokens, it would spend its time reading the output layer."""
SMALL_VOCABULARY = 256
"""Up to this size, as for bytes, batches keep their shape: logits cost little, and many workers can be simulated at once."""

Layer = Callable[[Tensor], Tensor]
Batch = tuple[Tensor, Tensor]


@dataclass(frozen=True)
class LogitSavings:
    """Describes which logits one model can skip or compute in chunks, and applies that to batches. The default saves nothing.

    Attributes:
        skips_unscored: whether positions without a target are worth leaving out.
        tokens_at_once: the number of tokens whose logits may exist at a time. It is infinite if the output layer cannot be
            replaced, because the model scales or caps the logits afterwards.
    """

    skips_unscored: bool = False
    tokens_at_once: float = math.inf

    @classmethod
    @torch.no_grad()
    def of(cls, module: nn.Module, logits_at_once: int = LOGITS_AT_ONCE) -> "LogitSavings":
        """Finds the savings that a module allows, by a forward on two tokens. Under FSDP, all processes must call this.

        Only a module that names its output layer, as in transformers, is known to be causal. Any other module saves nothing.
        """
        layer, parameters = output_layer(module), list(module.parameters())
        if layer is None:
            return cls()
        device, shapes = parameters[0].device, []
        marker = torch.linspace(-300, 300, 7, device=device)

        def probe(original: Layer, hidden: Tensor) -> Tensor:
            shapes.append(original(hidden).shape)
            return marker.clone()

        def ignoring_errors(original: Layer, tokens: Tensor) -> Tensor:
            """Lets FSDP's hooks end the forward, without which the parameters would stay whole."""
            with suppress(Exception):
                return original(tokens)
            return marker.new_empty(0)

        unchanged = False
        finish_forward = _replaced_forward(module, ignoring_errors) if fsdp_modules_of(module) else nullcontext()
        with (
            suppress(Exception),
            training_mode(module, False),
            _replaced_forward(layer, probe),
            finish_forward,
        ):  # the marker may not fit
            unchanged = torch.equal(module(torch.zeros(1, 2, dtype=torch.int64, device=device)), marker)
        reshard(module)
        if len(shapes) != 1 or shapes[0][:-1] != (1, 2):
            return cls()
        at_once = logits_at_once * (GPU_FACTOR if device.type == "cuda" else 1) // shapes[0][-1]
        return cls(shapes[0][-1] > SMALL_VOCABULARY, max(1, at_once) if unchanged else math.inf)

    def apply_to(self, targets: Tensor) -> bool:
        """Whether anything is saved on this batch. Never under ``vmap``, where shapes cannot depend on values."""
        if torch._C._are_functorch_transforms_active():
            return False
        return targets.numel() > self.tokens_at_once or (self.skips_unscored and bool((targets == UNSCORED).any()))

    def cut(self, inputs: Tensor, targets: Tensor) -> Batch:
        """Cuts rows ``[..., T]`` after the last target of the longest one."""
        length = max(1, int(lengths_of(targets).max()))
        return inputs[..., :length], targets[..., :length]

    @property
    def replaces_layer(self) -> bool:
        return self.tokens_at_once < math.inf

    def scores(self, score: Callable[..., Tensor], model: Layer, inputs: Tensor, targets: Tensor, *others: Tensor) -> Tensor:
        """Returns the scores of all positions, ``[..., B, T]``, with zeros for positions without a target.

        ``score(layer, hidden, targets, *others)`` returns the scores of n positions, ``[..., n]``. ``others`` are
        ``[B · T, ...]``.
        """
        assert isinstance(model, nn.Module)
        layer = output_layer(model)
        assert layer is not None
        places = (targets.flatten() != UNSCORED).nonzero()[:, 0]
        rows = [each[places] for each in (targets.flatten(), *others)]

        def score_targets(original: Layer, hidden: Tensor) -> Tensor:
            return in_parts(partial(score, original), int(self.tokens_at_once), hidden.flatten(0, -2)[places], *rows)

        with _replaced_forward(layer, score_targets):
            found = model(inputs)
        return found.new_zeros(*found.shape[:-1], targets.numel()).index_copy(-1, places, found).unflatten(-1, targets.shape)

    def by_length(self, batches: Iterable[Batch], last_column: int | None = None) -> Iterable[Batch]:
        """Regroups samples into batches of the same size, each with rows of similar length, which need little padding."""
        if not self.skips_unscored:
            return batches
        every = list(batches)
        if len({batch[0].shape[1:] for batch in every}) > 1:
            return every
        inputs, targets = (torch.cat(side) for side in zip(*every, strict=True))
        order = lengths_of(targets[..., :last_column]).view(len(targets), -1).amax(1).argsort(stable=True)
        return [(inputs[part], targets[part]) for part in order.split(len(every[0][0]))]


def lengths_of(targets: Tensor) -> Tensor:
    """Returns the length of each row ``[..., T]`` up to its last target. What follows is padding."""
    return ((targets != UNSCORED) * torch.arange(1, targets.shape[-1] + 1, device=targets.device)).amax(-1)


def units_in(task: Task, targets: Tensor) -> int:
    """Returns the number of tokens in a batch, without padding; or of its samples, if they have no tokens."""
    if not isinstance(task, TokenTask) or targets.ndim < 2:
        return len(targets) * task.units_per_sample
    return int(lengths_of(targets[..., :-1] if isinstance(task, PairTask) else targets).sum())


def hidden_states(model: Layer, tokens: Tensor) -> tuple[Tensor, nn.Module]:
    """Returns the hidden states of all tokens ``[n, width]``, and the output layer, for a model that has one."""
    assert isinstance(model, nn.Module)
    layer = output_layer(model)
    assert layer is not None
    with _replaced_forward(layer, lambda original, hidden: hidden):
        return model(tokens).flatten(0, -2), layer


def in_parts(function: Callable[..., Tensor], size: int, *tensors: Tensor) -> Tensor:
    """Returns ``function(*tensors)``, ``[…, n]``, computed in chunks of ``size`` of the n rows, and recomputed in backward."""
    if len(tensors[0]) <= size:
        return function(*tensors)
    parts = zip(*(tensor.split(size) for tensor in tensors), strict=True)
    return torch.cat([checkpoint(function, *part, use_reentrant=False) for part in parts], -1)


@contextmanager
def _replaced_forward(layer: nn.Module, forward: Callable[[Layer, Tensor], Tensor]) -> Iterator[None]:
    """Inside this context, the layer calls ``forward`` with its original function and its input."""
    own = vars(layer).get("forward")
    replacement = partial(forward, layer.forward)
    may_be_compiled = "torch._dynamo" in sys.modules  # torch.compiler.disable imports it, which takes seconds
    vars(layer)["forward"] = partial(_uncompiled_call(), replacement) if may_be_compiled else replacement
    try:
        yield
    finally:
        del vars(layer)["forward"]
        if own is not None:
            vars(layer)["forward"] = own


@cache
def _uncompiled_call() -> Callable[[Layer, Tensor], Tensor]:
    """Returns a function that calls another one outside ``torch.compile``, which would compile it anew for every batch."""
    return torch.compiler.disable(lambda function, hidden: function(hidden))  # type: ignore[no-any-return]
