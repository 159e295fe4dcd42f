"""The ways in which ``auto`` can average gradients in every step. All keep about DDP's loss, with DDP's own recipe."""

from collections.abc import Mapping
from enum import IntEnum

import torch
from torch import Tensor

from disttrain.compression import RowColumn
from disttrain.strategies.compressed import CompressedConfig, QuantizedConfig
from disttrain.strategies.every_step import DDPCastConfig, DDPConfig, GradientConfig
from disttrain.worlds.process.memory import capacity_bytes
from disttrain.worlds.process_groups import bytes_of_further_communicators


class Gradients(IntEnum):
    """Each way needs less of the link than the one before, and more computation or memory."""

    EXACT = 0
    CAST = 1  # in 16 bits
    FOUR_BITS = 2
    TWO_BITS = 3
    LATE = 4  # in two bits, and applied a step later


CONFIGS: Mapping[Gradients, GradientConfig] = {
    Gradients.EXACT: DDPConfig(),
    Gradients.CAST: DDPCastConfig(),
    Gradients.FOUR_BITS: QuantizedConfig(),
    Gradients.TWO_BITS: QuantizedConfig(bits=2),
    Gradients.LATE: QuantizedConfig(bits=2, delay=1),
}
"""The strategy that carries out each way."""
WITH_FULL_ERRORS: Mapping[Gradients, GradientConfig] = {
    Gradients.TWO_BITS: CompressedConfig(compressor=RowColumn()),
    Gradients.LATE: CompressedConfig(compressor=RowColumn(), delay=1),
}
"""The strategies of release 0.3.0, whose error feedback is not compact. A run that it began keeps them until its way changes."""
TEXTS = {
    Gradients.EXACT: "gradients in every step, as ddp does with less memory",
    Gradients.CAST: "gradients in 16 bits in every step, as ddp_cast does",
    Gradients.FOUR_BITS: "gradients in 4 bits in every step, as quantized does",
    Gradients.TWO_BITS: "gradients in 2 bits in every step, as quantized bits=2 does",
    Gradients.LATE: "gradients in 2 bits, applied a step later, as quantized bits=2 delay=1 does",
}
SHARES = {Gradients.EXACT: 1.0, Gradients.CAST: 1.0, Gradients.FOUR_BITS: 0.98, Gradients.TWO_BITS: 0.93, Gradients.LATE: 0.89}
"""How much of DDP's gain in loss over one machine each way keeps: within 0.03, the means of the benchmark ``second_machine``."""
DELAY_BYTES = 12
"""The most memory that the delay needs for each parameter. No other way needs more than 2."""
SAME_RECIPE = "your recipe stays as it is: keep the learning rate and the schedule that you would use with DDP"


def allowed_ways(may_compress: bool, may_delay: bool) -> list[Gradients]:
    if not may_compress:
        return [Gradients.EXACT]
    return [way for way in Gradients if may_delay or way != Gradients.LATE]


def has_room_for_the_delay(x: Tensor) -> bool:
    """Whether the device of the parameters ``x [L, d]`` has the delay's memory, beside the most that torch has reserved."""
    if not x.is_cuda:
        return True
    needed = DELAY_BYTES * x.numel() + bytes_of_further_communicators()
    return needed <= capacity_bytes(x.device) - torch.cuda.max_memory_reserved(x.device)
