"""The trained parameters of eight public architectures, with the shapes and the order that transformers and diffusers give them.

Most have many small shapes and a short step, unlike a large Llama. The times of their steps on an H100 are assumptions.
"""

from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from itertools import accumulate
from math import prod
from typing import NamedTuple

IMAGE_CLASSES = 1000
TOKENS = 128


class Weight(NamedTuple):
    """A parameter, and the multiplications that one sample needs with it."""

    shape: tuple[int, ...]
    products: int


class Layers(NamedTuple):
    """The ``weights`` in the order of ``parameters()``. ``calls`` has their indices in the order in which forward uses them."""

    weights: tuple[Weight, ...]
    calls: tuple[int, ...]


@dataclass(frozen=True)
class Architecture:
    """A model, and the time for which its step computes."""

    step_seconds: float
    layers: Layers

    @property
    def shapes(self) -> list[tuple[int, ...]]:
        return [weight.shape for weight in self.layers.weights]


def _chain(*parts: Layers, order: Iterable[int] | None = None) -> Layers:
    """Joins ``parts``. Forward calls them one after another, or in the given ``order``."""
    starts = [0, *accumulate(len(part.weights) for part in parts)]
    calls = [starts[number] + call for number in order or range(len(parts)) for call in parts[number].calls]
    return Layers(tuple(weight for part in parts for weight in part.weights), tuple(calls))


def _weight(*shape: int, uses: int = 0) -> Layers:
    """Returns a parameter that a sample ``uses`` so many times: once for each token or pixel."""
    return Layers((Weight(shape, uses * prod(shape)),), (0,))


def _norm(width: int) -> Layers:
    return _chain(_weight(width), _weight(width))


def _linear(inputs: int, outputs: int, tokens: int = 1) -> Layers:
    return _chain(_weight(outputs, inputs, uses=tokens), _weight(outputs))


def _conv(inputs: int, outputs: int, kernel: int, side: int) -> Layers:
    """Returns a convolution with a bias, whose output has ``side`` × ``side`` pixels."""
    return _chain(_weight(outputs, inputs, kernel, kernel, uses=side**2), _weight(outputs))


def _normed_conv(inputs: int, outputs: int, kernel: int, side: int) -> Layers:
    return _chain(_weight(outputs, inputs, kernel, kernel, uses=side**2), _norm(outputs))


# --- classifiers of images with 224 × 224 pixels -----------------------------------------------------------------------------


def _efficientnet_b0() -> Layers:
    stages = [(1, 16, 3, 112), (2, 24, 3, 56), (2, 40, 5, 28), (3, 80, 3, 14), (3, 112, 5, 14), (4, 192, 5, 7), (1, 320, 3, 7)]
    inputs = 32
    side_before = 112
    parts = [_normed_conv(3, inputs, 3, side_before)]
    for stage, (blocks, outputs, kernel, side) in enumerate(stages):
        for _ in range(blocks):
            inner = 6 * inputs if stage else inputs
            if stage:
                parts.append(_normed_conv(inputs, inner, 1, side_before))
            excitation = _chain(_conv(inner, inputs // 4, 1, 1), _conv(inputs // 4, inner, 1, 1))
            parts += [_normed_conv(1, inner, kernel, side), excitation, _normed_conv(inner, outputs, 1, side)]
            inputs = outputs
            side_before = side
    return _chain(*parts, _normed_conv(inputs, 1280, 1, side_before), _linear(1280, IMAGE_CLASSES))


def _resnet50() -> Layers:
    inputs = 64
    side_before = 56
    parts = [_normed_conv(3, inputs, 7, 112)]
    for blocks, inner, side in [(3, 64, 56), (4, 128, 28), (6, 256, 14), (3, 512, 7)]:
        outputs = 4 * inner
        for _ in range(blocks):
            narrowing = _normed_conv(inputs, inner, 1, side_before)
            block = _chain(narrowing, _normed_conv(inner, inner, 3, side), _normed_conv(inner, outputs, 1, side))
            if inputs != outputs:
                block = _chain(_normed_conv(inputs, outputs, 1, side), block, order=(1, 0))
            parts.append(block)
            inputs = outputs
            side_before = side
    return _chain(*parts, _linear(inputs, IMAGE_CLASSES))


# --- transformers ------------------------------------------------------------------------------------------------------------


def _attention(width: int, tokens: int) -> Layers:
    return _chain(*4 * [_linear(width, width, tokens)])


def _mlp(width: int, tokens: int) -> Layers:
    return _chain(_linear(width, 4 * width, tokens), _linear(4 * width, width, tokens))


def _vit_b(width: int = 768, tokens: int = 197) -> Layers:
    embeddings = _chain(_weight(1, 1, width), _weight(1, tokens, width), _conv(3, width, 16, 14))
    block = _chain(_attention(width, tokens), _norm(width), _norm(width), _mlp(width, tokens), order=(1, 0, 2, 3))
    return _chain(embeddings, *12 * [block], _norm(width), _linear(width, IMAGE_CLASSES))


def _bert_base(width: int = 768) -> Layers:
    embeddings = _chain(_weight(30522, width), _weight(512, width), _weight(2, width), order=(0, 2, 1))
    block = _chain(_attention(width, TOKENS), _norm(width), _mlp(width, TOKENS), _norm(width))
    return _chain(embeddings, _norm(width), *12 * [block], _linear(width, width), _linear(width, 2))


def _esm2_35m(width: int = 480, vocabulary: int = 33) -> Layers:
    tied_embedding = _weight(vocabulary, width, uses=TOKENS)
    block = _chain(_attention(width, TOKENS), _norm(width), _mlp(width, TOKENS), _norm(width), order=(1, 0, 3, 2))
    contact_head = _linear(240, 1, tokens=0)
    head = _chain(_weight(vocabulary), _linear(width, width, TOKENS), _norm(width))
    return _chain(tied_embedding, *12 * [block], _norm(width), contact_head, head)


def _lora_7b(width: int = 4096, inner: int = 11008, rank: int = 16) -> Layers:
    """Returns the adapters of Llama-2-7B. The first matrix of each also stands for the products of the frozen one."""
    projections = [*4 * [(width, width)], (width, inner), (width, inner), (inner, width)]
    adapters = [
        _chain(_weight(rank, inputs, uses=outputs // rank), _weight(outputs, rank, uses=1)) for inputs, outputs in projections
    ]
    return _chain(*32 * adapters)


# --- U-Nets for diffusion ----------------------------------------------------------------------------------------------------


def _spatial_attention(width: int, side: int) -> Layers:
    return _chain(_norm(width), _attention(width, side**2))


def _spatial_transformer(width: int, side: int) -> Layers:
    """Returns Stable Diffusion's block, which attends to the image, and then to 77 tokens of text."""
    pixels = side**2
    of_the_image = _weight(width, width, uses=pixels)
    of_the_text = _weight(width, 768, uses=77)
    parts = [_norm(width), _conv(width, width, 1, side)]
    for keys in (of_the_image, of_the_text):
        parts += [_norm(width), of_the_image, keys, keys, _linear(width, width, pixels)]
    parts += [_norm(width), _linear(width, 8 * width, pixels), _linear(4 * width, width, pixels)]
    return _chain(*parts, _conv(width, width, 1, side))


@dataclass(frozen=True)
class _UNet:
    """A U-Net with a level for each of the ``widths``, each at half the ``side`` of the one before."""

    channels: int
    side: int
    widths: Sequence[int]
    attention: Callable[[int, int], Layers]
    attending_levels: Sequence[int]

    def layers(self) -> Layers:
        first = self.widths[0]
        time = _chain(_linear(first, 4 * first), _linear(4 * first, 4 * first))
        levels = range(len(self.widths))
        down = _chain(*map(self._down, levels))
        up = _chain(*map(self._up, reversed(levels)))
        end = _chain(_norm(first), _conv(first, self.channels, 3, self.side))
        return _chain(_conv(self.channels, first, 3, self.side), time, down, up, self._middle(), end, order=(1, 0, 2, 4, 3, 5))

    def _down(self, level: int) -> Layers:
        width = self.widths[level]
        blocks = self._blocks(level, [self._width_at(level - 1), width])
        if level == len(self.widths) - 1:
            return blocks
        return _chain(blocks, _conv(width, width, 3, self.side >> (level + 1)))

    def _middle(self) -> Layers:
        level = len(self.widths) - 1
        residual = self._residual(level, self.widths[level])
        return _chain(self.attention(self.widths[level], self.side >> level), residual, residual, order=(1, 0, 2))

    def _up(self, level: int) -> Layers:
        width = self.widths[level]
        blocks = self._blocks(level, [self._width_at(level + 1) + width, 2 * width, width + self._width_at(level - 1)])
        if level == 0:
            return blocks
        return _chain(blocks, _conv(width, width, 3, self.side >> (level - 1)))

    def _width_at(self, level: int) -> int:
        return self.widths[min(max(level, 0), len(self.widths) - 1)]

    def _blocks(self, level: int, inputs: Sequence[int]) -> Layers:
        """Returns a residual block for each of the ``inputs``. Attention is registered before them, and called after each."""
        residuals = [self._residual(level, each) for each in inputs]
        if level not in self.attending_levels:
            return _chain(*residuals)
        attentions = len(inputs) * [self.attention(self.widths[level], self.side >> level)]
        order = [index for block in range(len(inputs)) for index in (len(inputs) + block, block)]
        return _chain(*attentions, *residuals, order=order)

    def _residual(self, level: int, inputs: int) -> Layers:
        width = self.widths[level]
        side = self.side >> level
        time = _linear(4 * self.widths[0], width)
        block = _chain(_norm(inputs), _conv(inputs, width, 3, side), time, _norm(width), _conv(width, width, 3, side))
        return block if inputs == width else _chain(block, _conv(inputs, width, 1, side))


ARCHITECTURES = {
    "efficientnet-b0": Architecture(0.04, _efficientnet_b0()),
    "resnet50": Architecture(0.05, _resnet50()),
    "esm2-35m": Architecture(0.06, _esm2_35m()),
    "ddpm-unet": Architecture(0.06, _UNet(3, 32, (128, 256, 256, 256), _spatial_attention, (1,)).layers()),
    "vit-b": Architecture(0.1, _vit_b()),
    "bert-base": Architecture(0.06, _bert_base()),
    "sd15-unet": Architecture(0.3, _UNet(4, 64, (320, 640, 1280, 1280), _spatial_transformer, (0, 1, 2)).layers()),
    "lora-7b": Architecture(0.3, _lora_7b()),
}
