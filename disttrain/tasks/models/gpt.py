"""GPT-2, a decoder-only transformer ("Language Models are Unsupervised Multitask Learners", 2019).

The model has learned positions, LayerNorm before each layer, GELU in its tanh form, and tied embeddings. Weights are drawn from
N(0, 0.02²). The 2 · layers matrices that write to the residual stream add up, so they are drawn from N(0, 0.02² / (2 · layers)).
"""

import math
from collections.abc import Mapping
from functools import partial
from typing import ClassVar, Literal

import torch
import torch.nn.functional as F
from pydantic import Field
from torch import Tensor, nn

from disttrain.tasks.data.base import Task
from disttrain.tasks.models.base import Size, at_least, models, token_task
from disttrain.tasks.models.transformer import Decoder, Sizes, TiedOutput, TransformerBlock, TransformerConfig, causal_attention
from disttrain.tasks.models.transformers_layout import Layout, Weights, gpt2


@models.register
class GptConfig(TransformerConfig):
    """GPT-2: attention and a GELU feed-forward layer of four times the width."""

    presets: ClassVar[Mapping[str, Sizes]] = {"tiny": Sizes(128, 4, 4), "gpt2": Sizes(768, 12, 12, 50_257, 1024)}
    name: Literal["gpt"] = "gpt"
    preset: Literal["tiny", "gpt2"] = "tiny"
    """The sizes for settings that are null. tiny has 0.79 M parameters without embeddings, gpt2 is GPT-2 with 124 M."""
    context: Size | None = None
    """The longest sequence that the model can take. null: the data's sequence_length, or 1,024 with preset gpt2."""
    bias: bool = True
    """Whether linear layers and norms have biases."""
    dropout: float = Field(0.0, ge=0, lt=1)
    """The share of embeddings, attention weights and layer outputs that is set to zero in training. GPT-2 used 0.1."""

    def check_settings(self) -> None:
        sizes = self.sizes()
        if sizes.width % sizes.heads:
            raise ValueError(f"width={sizes.width} is not a multiple of heads={sizes.heads}")

    @property
    def most_tokens(self) -> int | None:
        return self.sizes().context or None

    @property
    def length_setting(self) -> tuple[str, str] | None:
        return None if self.most_tokens else ("model", "context")

    def build(self, task: Task) -> "Gpt":
        data, sizes = token_task(self.name, task), self.sizes()
        vocabulary_size = at_least("vocabulary_size", sizes.vocabulary_size, data.vocabulary_size)
        context = at_least("context", sizes.context, data.sequence_length)
        return Gpt(sizes._replace(vocabulary_size=vocabulary_size, context=context), self.bias, self.dropout)

    def in_transformers(self, weights: Weights) -> Layout:
        return gpt2(weights, self.sizes().heads, self.dropout)


class Attention(nn.Module):
    def __init__(self, width: int, heads: int, bias: bool, dropout: float) -> None:
        super().__init__()
        self.heads, self.dropout = heads, dropout
        self.qkv = nn.Linear(width, 3 * width, bias=bias)
        self.output = nn.Linear(width, width, bias=bias)

    def forward(self, x: Tensor) -> Tensor:
        query, key, value = self.qkv(x).view(*x.shape[:2], 3, self.heads, -1).permute(2, 0, 3, 1, 4)
        mixed = causal_attention(query, key, value, dropout=self.dropout if self.training else 0.0)
        return self.output(mixed.transpose(1, 2).flatten(2))


class FeedForward(nn.Module):
    def __init__(self, width: int, bias: bool) -> None:
        super().__init__()
        self.up = nn.Linear(width, 4 * width, bias=bias)
        self.output = nn.Linear(4 * width, width, bias=bias)

    def forward(self, x: Tensor) -> Tensor:
        return self.output(F.gelu(self.up(x), approximate="tanh"))


class Gpt(Decoder):
    def __init__(self, sizes: Sizes, bias: bool, dropout: float) -> None:
        super().__init__()
        width, norm = sizes.width, partial(nn.LayerNorm, sizes.width, bias=bias)
        self.embedding = nn.Embedding(sizes.vocabulary_size, width)
        self.positions = nn.Embedding(sizes.context, width)
        self.dropout = nn.Dropout(dropout)
        self.blocks = nn.ModuleList(
            TransformerBlock(norm, Attention(width, sizes.heads, bias, dropout), FeedForward(width, bias), dropout)
            for _ in range(sizes.layers)
        )
        self.norm, self.output = norm(), TiedOutput(self.embedding)
        self.output_divisor = math.sqrt(2 * sizes.layers)
        self.initialize()

    def forward(self, tokens: Tensor) -> Tensor:
        places = torch.arange(tokens.shape[1], device=tokens.device)
        return self.logits(self.dropout(self.embedding(tokens) + self.positions(places)))
