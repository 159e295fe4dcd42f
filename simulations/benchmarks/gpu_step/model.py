"""A stand-in for a model. It has the real parameters, and its layers only occupy the GPU for their share of a step.

Torch's autograd runs it, so gradients appear in the order of transformers' models, and a tied embedding's comes last.
"""

from typing import Any

import torch
from torch import Tensor, nn
from torch.utils._python_dispatch import _disable_current_modes

from simulations.benchmarks.gpu_step.costs import COSTS
from simulations.benchmarks.gpu_step.machine.kernels import Cost, launch_kernel
from simulations.benchmarks.gpu_step.machine.recorder import RECORDER
from simulations.benchmarks.gpu_step.machine.tensors import with_data
from simulations.benchmarks.gpu_step.shapes import Shapes
from simulations.shared.architectures import Architecture, Layers, Weight

FORWARD_LAUNCHES, BACKWARD_LAUNCHES = 5, 10
"""For each layer, with the activations around it. An assumption."""
ADAMW_BYTES = 28
"""For each parameter, a fused AdamW reads four numbers in float32, and writes three."""


def _compute(name: str, seconds: float, launches: int, read: list[Tensor], written: list[Tensor]) -> None:
    RECORDER.work(launches * COSTS.OPERATION_SECONDS)
    launch_kernel(name, Cost(launches, 0, seconds), read, written)


class _Computes(torch.autograd.Function):
    @staticmethod
    def forward(context: Any, x: Tensor, weight: Tensor, layer: "Layer") -> Tensor:
        context.layer = layer
        context.weight = weight
        output = torch.empty_like(x)
        _compute("forward", layer.forward_seconds, FORWARD_LAUNCHES, [x, weight], [output])
        return output

    @staticmethod
    def backward(context: Any, gradient: Tensor) -> tuple[Tensor, Tensor | None, None]:
        of_the_weight = None
        if context.needs_input_grad[1]:
            of_the_weight = with_data(gradient.new_empty(context.layer.shape, dtype=context.weight.dtype))
        written = [] if of_the_weight is None else [of_the_weight]
        _compute("backward", context.layer.backward_seconds, BACKWARD_LAUNCHES, [gradient, context.weight], written)
        return gradient, of_the_weight, None


class _IsFree(torch.autograd.Function):
    """Gives a weight its gradient without a launch."""

    @staticmethod
    def forward(context: Any, x: Tensor, weight: Tensor) -> Tensor:
        context.shape = weight.shape
        with _disable_current_modes():
            return x.view_as(x)

    @staticmethod
    def backward(context: Any, gradient: Tensor) -> tuple[Tensor, Tensor]:
        return gradient, with_data(gradient.new_empty(context.shape))


class _Timed:
    """A module with a ``weight``, of whose entries a token multiplies ``products``."""

    weight: nn.Parameter
    forward_seconds = backward_seconds = 0.0

    def begin(self, shape: tuple[int, ...], used_share: float) -> None:
        self.shape = shape
        self.weight = nn.Parameter(with_data(torch.empty(shape, device="cuda")))
        self.products = used_share * self.weight.numel()

    def forward(self, x: Tensor) -> Tensor:
        return _Computes.apply(x, self.weight, self)


class Linear(_Timed, nn.Linear):
    def __init__(self, inputs: int, outputs: int, used_share: float = 1.0) -> None:
        nn.Module.__init__(self)
        self.in_features, self.out_features, self.bias = inputs, outputs, None
        self.begin((outputs, inputs), used_share)


class Embedding(_Timed, nn.Embedding):
    def __init__(self, vocabulary: int, width: int) -> None:
        nn.Module.__init__(self)
        self.num_embeddings, self.embedding_dim, self.sparse = vocabulary, width, False
        self.padding_idx = self.max_norm = None
        self.norm_type = 2.0
        self.scale_grad_by_freq = False
        self.begin((vocabulary, width), used_share=0.0)


class Norm(_Timed, nn.Module):
    def __init__(self, width: int) -> None:
        nn.Module.__init__(self)
        self.begin((width,), used_share=0.0)


class Listed(_Timed, nn.Module):
    """A parameter of an ``Architecture``. The launches of a matrix include those of its bias and its norm."""

    def __init__(self, weight: Weight) -> None:
        nn.Module.__init__(self)
        self.begin(weight.shape, used_share=0.0)
        self.products = weight.products

    def forward(self, x: Tensor) -> Tensor:
        return super().forward(x) if len(self.shape) > 1 else _IsFree.apply(x, self.weight)


Layer = Linear | Embedding | Norm | Listed


class Chain(nn.Module):
    """Has ``parts`` in the order of the parameters, and calls them in that order, unless ``calls`` names another."""

    def __init__(self, parts: dict[str, nn.Module], calls: list[str] | None = None) -> None:
        super().__init__()
        for name, part in parts.items():
            self.add_module(name, part)
        self._calls = calls or list(parts)

    def forward(self, x: Tensor) -> Tensor:
        for name in self._calls:
            x = getattr(self, name)(x)
        return x


def _projection(shapes: Shapes, inputs: int, outputs: int, used_share: float = 1.0) -> nn.Module:
    base = Linear(inputs, outputs, used_share)
    if not shapes.lora_rank:
        return base
    down, up = Linear(inputs, shapes.lora_rank, used_share), Linear(shapes.lora_rank, outputs, used_share)
    return Chain({"base_layer": base, "lora_A": down, "lora_B": up})


def _mlp(shapes: Shapes, used_share: float = 1.0) -> nn.Module:
    parts = {name: _projection(shapes, shapes.width, shapes.inner_width, used_share) for name in ("gate_proj", "up_proj")}
    return Chain(parts | {"down_proj": _projection(shapes, shapes.inner_width, shapes.width, used_share)})


def _block(shapes: Shapes) -> nn.Module:
    widths = {"q_proj": shapes.width, "k_proj": shapes.key_width, "v_proj": shapes.key_width, "o_proj": shapes.width}
    attention = {name: _projection(shapes, shapes.width, width) for name, width in widths.items()}
    if shapes.experts:
        attention |= {"q_norm": Norm(shapes.width), "k_norm": Norm(shapes.key_width)}
        self_attn = Chain(attention, ["q_proj", "q_norm", "k_proj", "k_norm", "v_proj", "o_proj"])
        experts = {str(number): _mlp(shapes, shapes.active_experts / shapes.experts) for number in range(shapes.experts)}
        mlp: nn.Module = Chain({"gate": Linear(shapes.width, shapes.experts), "experts": Chain(experts)})
    else:
        self_attn, mlp = Chain(attention), _mlp(shapes)
    norms = {"input_layernorm": Norm(shapes.width), "post_attention_layernorm": Norm(shapes.width)}
    calls = ["input_layernorm", "self_attn", "post_attention_layernorm", "mlp"]
    return Chain({"self_attn": self_attn, "mlp": mlp} | norms, calls)


def build(shapes: Shapes | Architecture, micro_batches: int, num_shards: int) -> nn.Module:
    """Returns the model. It takes a number, and returns the loss."""
    model = _decoder(shapes) if isinstance(shapes, Shapes) else _listed(shapes.layers)
    _share_the_time(model, shapes.step_seconds, micro_batches, num_shards)
    return model


def _listed(layers: Layers) -> nn.Module:
    return Chain({str(number): Listed(weight) for number, weight in enumerate(layers.weights)}, list(map(str, layers.calls)))


def _decoder(shapes: Shapes) -> nn.Module:
    """Returns a model whose blocks are the children of ``layers``."""
    embedding, head = Embedding(shapes.vocabulary, shapes.width), Linear(shapes.width, shapes.vocabulary)
    if shapes.is_tied:
        head.weight = embedding.weight
    blocks = Chain({str(number): _block(shapes) for number in range(shapes.blocks)})
    model = Chain({"embed_tokens": embedding, "layers": blocks, "norm": Norm(shapes.width), "lm_head": head})
    for name, parameter in model.named_parameters():
        parameter.requires_grad_(not shapes.lora_rank or "lora_" in name)
    return model


def _share_the_time(model: nn.Module, step_seconds: float, micro_batches: int, num_shards: int) -> None:
    trained = sum(parameter.numel() for parameter in model.parameters() if parameter.requires_grad)
    adamw_seconds = ADAMW_BYTES * trained / num_shards / COSTS.MEMORY_BYTES_PER_SECOND
    forward_seconds = (1 - COSTS.BACKWARD_SHARE) * step_seconds - adamw_seconds
    if forward_seconds < 0:
        raise ValueError(f"AdamW alone needs {adamw_seconds:.2g} s, too much for a step of {step_seconds} s: raise step_seconds")
    layers = [module for module in model.modules() if isinstance(module, _Timed)]
    products = micro_batches * sum(layer.products for layer in layers)
    for layer in layers:
        layer.forward_seconds = forward_seconds * layer.products / products
        layer.backward_seconds = COSTS.BACKWARD_SHARE * step_seconds * layer.products / products
