"""The parts that GPT-2 and PLM share: sizes, causal attention, a residual block, and the decoder around it."""

from collections.abc import Callable, Mapping
from typing import Any, ClassVar, NamedTuple

import torch
import torch.nn.functional as F
from torch import Tensor, nn

from disttrain.tasks.models.base import ModelConfig, Size

INITIAL_DEVIATION = 0.02
LONGEST_EXPLICIT = 512  # tokens; beyond, writing all scores to memory costs a CPU more than the fused kernel saves


class Sizes(NamedTuple):
    width: int
    layers: int
    heads: int
    vocabulary_size: int = 0
    """0: taken from the data, like ``context``."""
    context: int = 0


class TransformerConfig(ModelConfig):
    presets: ClassVar[Mapping[str, Sizes]]
    preset: str
    vocabulary_size: Size | None = None
    """Rows of the embedding. null: the preset's, or else the number of tokens in the data."""
    width: Size | None = None
    """The size of a token's vector, a multiple of heads."""
    layers: Size | None = None
    """The number of transformer blocks."""
    heads: Size | None = None
    """Attention heads."""

    def sizes(self) -> Sizes:
        return self.presets[self.preset]._replace(**self.model_dump(include=set(Sizes._fields), exclude_none=True))


class TransformerBlock(nn.Module):
    """Attention and feed-forward layer, each behind a norm and added to the residual stream ``[batch, time, width]``."""

    def __init__(self, norm: Callable[[], nn.Module], attention: nn.Module, feedforward: nn.Module, dropout: float = 0.0) -> None:
        super().__init__()
        self.attention_norm = norm()
        self.attention = attention
        self.feedforward_norm = norm()
        self.feedforward = feedforward
        self.dropout = nn.Dropout(dropout)

    def forward(self, x: Tensor, *context: Any) -> Tensor:
        attended = x + self.dropout(self.attention(self.attention_norm(x), *context))
        return attended + self.dropout(self.feedforward(self.feedforward_norm(attended)))


class TiedOutput(nn.Module):
    """The output layer, which uses the embedding's weight."""

    def __init__(self, embedding: nn.Embedding) -> None:
        super().__init__()
        self.tied_to = (embedding,)  # in a tuple, or else the weight would be in state dicts twice

    def forward(self, hidden: Tensor) -> Tensor:
        return F.linear(hidden, self.tied_to[0].weight)


class Decoder(nn.Module):
    """Base of language models: tokens, int64 ``[batch, time]``, to logits ``[batch, time, vocabulary]``, with tied embeddings.

    Constructors draw all weights. On the meta device nothing is drawn: call ``initialize`` after ``to_empty``.
    """

    embedding: nn.Embedding
    blocks: nn.ModuleList
    norm: nn.Module
    output: TiedOutput
    output_divisor = 1.0
    """The divisor of the initial standard deviation of matrices that write to the residual stream."""

    @torch.no_grad()
    def initialize(self) -> None:
        for name, parameter in self.named_parameters():
            if parameter.ndim == 2:
                divisor = self.output_divisor if name.endswith("output.weight") else 1.0
                nn.init.normal_(parameter, std=INITIAL_DEVIATION / divisor)
            else:
                nn.init.constant_(parameter, 0.0 if name.endswith("bias") else 1.0)

    def logits(self, x: Tensor, *context: Any) -> Tensor:
        for block in self.blocks:
            x = block(x, *context)
        return self.output(self.norm(x))

    def get_output_embeddings(self) -> nn.Module:
        """The output layer, by the name that it has in ``transformers``."""
        return self.output


def causal_attention(query: Tensor, key: Tensor, value: Tensor, dropout: float = 0.0) -> Tensor:
    """Softmax attention to the positions up to one's own, ``softmax(Q Kᵀ / √d + mask) V`` (arXiv 1706.03762, equation 1).

    All are ``[batch, heads, time, width]``. Values may be narrower than queries and keys, and the result is as wide as they are.
    """
    if query.device.type != "cpu":
        return F.scaled_dot_product_attention(query, key, value, dropout_p=dropout, is_causal=True)
    if query.shape[-2] <= LONGEST_EXPLICIT:
        return _explicit(query, key, value, dropout)
    # On a CPU the fused kernel, whose memory is linear in time, runs only if values are as wide as keys. Wider values are rare,
    # and fall back to torch's unfused arithmetic.
    width = value.shape[-1]
    padded = F.pad(value, (0, max(0, key.shape[-1] - width)))
    return F.scaled_dot_product_attention(query, key, padded, dropout_p=dropout, is_causal=True)[..., :width]


def _explicit(query: Tensor, key: Tensor, value: Tensor, dropout: float) -> Tensor:
    """Attention by two matrix products and a softmax, for short sequences on a CPU.

    On a CPU, scaled_dot_product_attention has three drawbacks. It falls back to fp32 arithmetic for bf16 whenever the widths
    differ. It takes up to three times as long where they are padded to be equal (8 × 4 heads × 128 tokens). And it has no
    batching rule for vmap, which would loop over workers.

    baddbmm is avoided too: vmap scales and adds after the product, some processors do so inside it, and the last bits differ.
    """
    time, width = query.shape[-2:]
    mask = torch.full((time, time), -torch.inf, dtype=query.dtype, device=query.device).triu(1)
    scores = torch.bmm((query * width**-0.5).flatten(0, 1), key.flatten(0, 1).mT).add_(mask)
    weights = F.dropout(scores.softmax(-1), dropout)
    return torch.bmm(weights, value.flatten(0, 1)).view(*query.shape[:2], time, -1)


def rotary_table(time: int, width: int, base: float, device: torch.device) -> tuple[Tensor, Tensor]:
    """Cosines and sines for :func:`rotate`, each float32 ``[time, width / 2]``: angles t · base^(−2i / width).

    They are computed in every forward pass, which costs microseconds: a buffer that is not in the state dict holds garbage
    after ``to_empty`` and loses its precision in ``module.bfloat16()``.
    """
    frequencies = base ** (-torch.arange(0, width, 2, dtype=torch.float32, device=device) / width)
    angles = torch.outer(torch.arange(time, dtype=torch.float32, device=device), frequencies)
    return angles.cos(), angles.sin()


def rotate(x: Tensor, table: tuple[Tensor, Tensor]) -> Tensor:
    """Rotates pair i of ``x [..., time, width]`` at position t by its angle; computed in float32, returned in ``x``'s dtype.

    RoFormer (arXiv 2104.09864), section 3.2.2: a product of two rotated vectors depends only on the difference of their
    positions. Pairs are interleaved, entries (2i, 2i + 1), as in the paper; Llama's half-split pairs (i, i + width/2) are the
    same after a permutation of the entries.
    """
    cosine, sine = table
    even, odd = x.view(*x.shape[:-1], -1, 2).unbind(-1)
    rotated = torch.stack([even * cosine - odd * sine, even * sine + odd * cosine], dim=-1)
    return rotated.flatten(-2).to(x.dtype)
