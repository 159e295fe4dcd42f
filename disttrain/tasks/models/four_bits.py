"""A frozen base in 4 bits, by ``bitsandbytes``: "QLoRA: Efficient Finetuning of Quantized LLMs" (arXiv 2305.14314), section 3.

Each block of 64 weights is stored as its largest magnitude, and for each weight the nearest of NF4's 16 values. These are the
values that transformers loads with ``BitsAndBytesConfig(load_in_4bit=True, bnb_4bit_quant_type="nf4")``.

All hosts must get the same bytes. So weights are quantized on the CPU, whatever device trains, and the magnitudes are not
quantized again as in the paper: that subtracts their mean, which depends on the order of a sum.

The layer is ours, and the kernels are the library's. The library's ``Linear4bit`` keeps the magnitudes outside its parameters,
so hashes and shared copies of the base would miss them. On some CPUs, it also repacks its weights for a kernel without a
gradient. It does so in evaluation mode, in which a pretrained model trains here.
"""

import logging
import sys
from collections import Counter
from collections.abc import Iterator
from importlib import import_module
from importlib.util import find_spec
from typing import Any

import torch
from torch import Tensor, nn

from disttrain.core.errors import UserError, needs_extra
from disttrain.core.log import logger
from disttrain.tasks.models import towers

LIBRARY, SETTING = "bitsandbytes", "model.lora.base_bits=4"
BLOCK = 64
ENTRIES_AT_ONCE = 2**20
"""A multiple of the block. Quantizing needs some 20 bytes for each entry."""
SLOW_ENTRIES = 200_000_000
"""From so many weights on, the run logs that it is quantizing them."""


def is_installed() -> bool:
    return LIBRARY in sys.modules or find_spec(LIBRARY) is not None


def check_installed() -> None:
    if not is_installed():
        raise needs_extra("qlora", SETTING)


def library() -> Any:
    """Imports ``bitsandbytes`` with the package ``kernels`` hidden. On some CPUs, it would download and run inference code."""
    if LIBRARY in sys.modules:
        return sys.modules[LIBRARY]
    check_installed()
    modules: dict[str, Any] = sys.modules
    kernels, cpu_logger = modules.get("kernels"), logging.getLogger(f"{LIBRARY}.backends.cpu.ops")
    modules["kernels"] = None
    cpu_logger.disabled = True
    try:
        return import_module(LIBRARY)
    finally:
        cpu_logger.disabled = False
        del modules["kernels"]
        if kernels is not None:
            modules["kernels"] = kernels


class FourBitLinear(nn.Module):
    """A frozen linear layer in NF4. It computes in the dtype of its input, or in that of autocast.

    Attributes:
        packed: uint8 ``[entries / 2, 1]``, the codes of the matrix ``[out_features, in_features]``.
        scales: float32 ``[entries / 64]``, each block's largest magnitude.
    """

    def __init__(self, layer: Any, dtype: torch.dtype) -> None:
        """Takes the weights out of a ``Linear``, or GPT-2's transposed ``Conv1D``. ``dtype`` is that of :attr:`weight`."""
        super().__init__()
        self.is_transposed = not isinstance(layer, nn.Linear)
        matrix = layer.weight.detach().T if self.is_transposed else layer.weight.detach()
        self.out_features, self.in_features = matrix.shape
        self.dtype = dtype
        self.packed, self.scales = (nn.Parameter(each, requires_grad=False) for each in _quantized(matrix))
        self.bias = layer.bias
        layer.weight = layer.bias = None
        self._emptied = (layer,)  # in a tuple, or else it would be registered as a submodule

    def forward(self, x: Tensor) -> Tensor:
        device = x.device.type
        dtype = torch.get_autocast_dtype(device) if torch.is_autocast_enabled(device) else x.dtype
        bias = None if self.bias is None else self.bias.to(dtype)
        return library().matmul_4bit(x.to(dtype), self.packed, bias=bias, quant_state=self._state(dtype))

    @property
    def weight(self) -> Tensor:
        """The dequantized matrix. Some models read it in place of calling the layer."""
        return self._matrix(self.dtype)

    def widened(self) -> nn.Module:
        """Returns a layer of the original class that computes the same, in float32."""
        (layer,) = self._emptied
        layer.weight = nn.Parameter(self._matrix(torch.float32).contiguous(), requires_grad=False)
        layer.bias = self.bias
        return layer

    def _matrix(self, dtype: torch.dtype) -> Tensor:
        matrix = library().functional.dequantize_4bit(self.packed, self._state(dtype))
        return matrix.T if self.is_transposed else matrix

    def _state(self, dtype: torch.dtype) -> Any:
        shape = torch.Size([self.out_features, self.in_features])
        return library().functional.QuantState(self.scales, shape, blocksize=BLOCK, quant_type="nf4", dtype=dtype)


def _quantized(matrix: Tensor) -> tuple[Tensor, Tensor]:
    if matrix.is_meta:
        packed = matrix.new_empty(-(-matrix.numel() // 2), 1, dtype=torch.uint8)
        return packed, matrix.new_empty(-(-matrix.numel() // BLOCK), dtype=torch.float32)
    quantize = library().functional.quantize_4bit
    parts = [quantize(part, blocksize=BLOCK, quant_type="nf4") for part in matrix.reshape(-1).split(ENTRIES_AT_ONCE)]
    return torch.cat([packed for packed, _ in parts]), torch.cat([state.absmax for _, state in parts])


def _is_linear(layer: nn.Module) -> bool:
    """Whether a layer is exactly a ``Linear`` or ``Conv1D``. A subclass may compute something else."""
    return type(layer) is nn.Linear or type(layer).__name__ == "Conv1D"


def widen_all_but_linear_layers(module: nn.Module) -> None:
    """Casts a model to float32, except for the layers that may be quantized: they would take seven times their final memory."""
    for part in module.modules():
        for tensor in () if _is_linear(part) else (*part.parameters(recurse=False), *part.buffers(recurse=False)):
            if tensor.is_floating_point():
                tensor.data = tensor.data.float()


def quantize(module: Any, dtype: torch.dtype) -> None:
    """Replaces the frozen linear layers of a model with adapters, which computes in ``dtype``, by ones in 4 bits."""
    layers = dict(_to_quantize(module))
    if not layers:
        raise UserError(f"{SETTING}: this model has no frozen linear layer that could be quantized: remove it")
    entries = sum(layer.weight.numel() for layer in layers.values() if not layer.weight.is_meta)
    if entries >= SLOW_ENTRIES:
        logger.info(f"quantizing {entries:,} weights on the CPU; a core needs about a minute for each billion")
    for name, layer in layers.items():
        module.set_submodule(name, FourBitLinear(layer, dtype))
    if dtype == torch.float32:
        module.float()


def _to_quantize(module: Any) -> Iterator[tuple[str, Any]]:
    """Yields the layers to quantize: not the output layer, towers, tied or trained weights, or ``_keep_in_fp32_modules``."""
    uses = Counter(parameter for _, parameter in module.named_parameters(remove_duplicate=False))
    head, precise = module.get_output_embeddings(), set(getattr(module, "_keep_in_fp32_modules", None) or ())
    spared = towers.towers_of(module)
    for name, part in module.named_modules():
        if part is head or hasattr(part, "original_module") or hasattr(part, "parameter_name"):  # peft needs their weights
            spared.append(name)
        if not _is_linear(part) or part.weight.requires_grad or uses[part.weight] > 1:
            continue
        if not towers.is_inside(name, spared) and precise.isdisjoint(name.split(".")):
            yield name, part


def widen(module: nn.Module) -> None:
    """Replaces all layers in 4 bits by ordinary ones with the same values, into which adapters can be merged."""
    for name, layer in layers_of(module).items():
        module.set_submodule(name, layer.widened())


def layers_of(module: nn.Module) -> dict[str, FourBitLinear]:
    return {name: part for name, part in module.named_modules() if isinstance(part, FourBitLinear)}


def num_parameters(module: nn.Module) -> int:
    """Counts a model's parameters, those in 4 bits as they were before."""
    layers = layers_of(module).values()
    more = sum(each.out_features * each.in_features - each.packed.numel() - each.scales.numel() for each in layers)
    return sum(parameter.numel() for parameter in module.parameters()) + more


def formats_of(module: nn.Module) -> str:
    """Names the formats of a model's frozen weights, for the start of a run."""
    layers = layers_of(module).values()
    quantized = {parameter for layer in layers for parameter in (layer.packed, layer.scales)}
    others = [parameter for parameter in module.parameters() if not parameter.requires_grad and parameter not in quantized]
    dtype = str(max(others, key=Tensor.numel).dtype if others else torch.float32).removeprefix("torch.")
    entries = sum(layer.out_features * layer.in_features for layer in layers)
    return f"4 bits ({entries:,} of them, as NF4) and {dtype}" if layers else dtype
