"""Classifiers for samples of numbers: a multilayer perceptron, and a small convolutional network for images.

Weights are drawn as torch draws them. Nothing is changed in place but BatchNorm's running statistics, so many models without them
can be stacked under ``torch.func.vmap``.
"""

from collections import OrderedDict
from itertools import pairwise
from math import gcd, prod
from typing import Literal

from pydantic import Field
from torch import nn

from disttrain.core.errors import UserError
from disttrain.tasks.data.base import ClassificationTask, Task
from disttrain.tasks.models.base import ModelConfig, Size, classification_task, models

ACTIVATIONS: dict[str, type[nn.Module]] = {"relu": nn.ReLU, "tanh": nn.Tanh, "gelu": nn.GELU}
MOST_GROUPS = 8


@models.register
class MlpConfig(ModelConfig):
    """A multilayer perceptron for samples with classes; on digits it has 4,810 parameters."""

    name: Literal["mlp"] = "mlp"
    hidden: list[Size] = Field(default=[64])
    """The width of each hidden layer. An empty list gives logistic regression."""
    activation: Literal["relu", "tanh", "gelu"] = "relu"
    """The activation function."""
    dropout: float = Field(0.0, ge=0, lt=1)
    """The share of each hidden layer's outputs that is set to zero in training."""
    norm: Literal["none", "layer", "batch"] = "none"
    """Normalisation before each activation. batch: statistics are of each worker's own samples."""

    def build(self, task: Task) -> nn.Module:
        data = classification_task(self.name, task)
        widths = [prod(data.input_shape), *self.hidden]
        layers = OrderedDict[str, nn.Module](flatten=nn.Flatten())
        for number, (inputs, outputs) in enumerate(pairwise(widths)):
            layers[f"hidden{number}"] = self._layer(inputs, outputs)
        layers["head"] = nn.Linear(widths[-1], data.num_classes)
        return nn.Sequential(layers)

    def _layer(self, inputs: int, outputs: int) -> nn.Module:
        parts = OrderedDict[str, nn.Module](linear=nn.Linear(inputs, outputs))
        if self.norm != "none":
            parts["norm"] = nn.LayerNorm(outputs) if self.norm == "layer" else nn.BatchNorm1d(outputs)
        parts["activation"] = ACTIVATIONS[self.activation]()
        if self.dropout:
            parts["dropout"] = nn.Dropout(self.dropout)
        return nn.Sequential(parts)


@models.register
class CnnConfig(ModelConfig):
    """A small convolutional network for images with classes; on digits it has 1,898 parameters.

    LeNet's design (LeCun et al., 1998) with today's parts: 3 × 3 convolution, norm, ReLU and pooling, then a linear head.
    """

    name: Literal["cnn"] = "cnn"
    channels: list[Size] = Field(default=[8, 16], min_length=1)
    """Channels of each stage. Each stage halves height and width."""
    norm: Literal["none", "group", "batch"] = "none"
    """Normalisation before each ReLU. batch: statistics are of each worker's own samples."""

    def build(self, task: Task) -> nn.Module:
        data = classification_task(self.name, task)
        shapes = self._shapes(data)
        layers = OrderedDict[str, nn.Module]()
        for number, (inputs, outputs) in enumerate(zip(shapes, self.channels, strict=False)):
            layers[f"stage{number}"] = self._stage(inputs[0], outputs)
        layers["flatten"] = nn.Flatten()
        layers["head"] = nn.Linear(prod(shapes[-1]), data.num_classes)
        return nn.Sequential(layers)

    def _shapes(self, data: ClassificationTask) -> list[tuple[int, int, int]]:
        if len(data.input_shape) != 3:
            raise UserError(f"model.name=cnn needs images, not samples of shape {list(data.input_shape)}: use model.name=mlp")
        channels, height, width = data.input_shape
        stages = len(self.channels)
        if min(height, width) >> stages == 0:
            raise UserError(f"model.channels={self.channels} halves images {stages} times, and the data's are {height} × {width}")
        return [(each, height >> stage, width >> stage) for stage, each in enumerate([channels, *self.channels])]

    def _stage(self, inputs: int, outputs: int) -> nn.Module:
        parts = OrderedDict[str, nn.Module](conv=nn.Conv2d(inputs, outputs, 3, padding=1))
        if self.norm != "none":
            groups = nn.GroupNorm(gcd(MOST_GROUPS, outputs), outputs)
            parts["norm"] = groups if self.norm == "group" else nn.BatchNorm2d(outputs)
        return nn.Sequential(parts | {"activation": nn.ReLU(), "pool": nn.MaxPool2d(2)})
