"""The GPUs for which a step can be modelled. The costs and the models' times are those of the H100.

Another card is taken to reach the same share of its data sheet, on the same tokens.
"""

from typing import NamedTuple

from simulations.benchmarks.gpu_step.costs import COSTS


class Card(NamedTuple):
    """The peaks of a data sheet, without sparsity."""

    bf16_flops: float
    """Of its tensor cores, with sums in float32."""
    float32_flops: float
    memory_bytes_per_second: float
    bus_bytes_per_second: float | None = None
    """What nccl has reached among eight of these cards on PCIe; None for NVLink."""


SLOW_BUS, FAST_BUS = COSTS.PCIE_BUS_BYTES_PER_SECOND
H100 = Card(989e12, 67e12, 3.35e12)
CARDS = {"H100": H100, "A40": Card(149.7e12, 37.4e12, 696e9, SLOW_BUS), "RTX-5090": Card(209.5e12, 104.8e12, 1792e9, FAST_BUS)}


def slowdown_of(card: Card) -> float:
    """Returns the factor by which a model computes for longer than on the H100."""
    return H100.bf16_flops / card.bf16_flops


def scale_the_costs(card: Card) -> None:
    """Turns this process's costs of kernels from the H100's into the card's."""
    COSTS.MEMORY_BYTES_PER_SECOND *= card.memory_bytes_per_second / H100.memory_bytes_per_second
    for kernel in COSTS.FUSED_SECONDS:  # their instructions limit them
        COSTS.FUSED_SECONDS[kernel] *= H100.float32_flops / card.float32_flops
    for precision in COSTS.FLOPS:
        COSTS.FLOPS[precision] *= card.float32_flops / H100.float32_flops if precision == "float32" else 1 / slowdown_of(card)
