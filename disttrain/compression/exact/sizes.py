"""The measured size of a step's change, for whoever has no values to encode, as a plan has not.

The bits are for each weight, under AdamW in its steady state, with weights whose median size is 0.012, as a large model's is.
Ten times as large weights need the bits of a tenth of the rate. ``simulations.benchmarks.full_shard.weight_bits`` prints them.
"""

import numpy as np
import torch

RATES = (1e-7, 1e-6, 5e-6, 2e-5, 1e-4, 3e-4, 1e-3, 3e-3, 1e-2)
BITS = {
    torch.bfloat16: (0.06, 0.20, 0.54, 1.14, 2.36, 3.67, 5.67, 7.65, 9.97),
    torch.float16: (0.16, 0.70, 1.59, 2.83, 5.22, 7.09, 9.03, 10.82, 12.83),
    torch.float32: (8.69, 12.12, 14.46, 16.46, 18.83, 20.39, 22.17, 23.94, 26.08),
}
OF_RL = 1e-6
OF_FINE_TUNING = 2e-5
OF_PRETRAINING = 3e-4
USUAL_RATES = (OF_RL, OF_FINE_TUNING, OF_PRETRAINING)


def bits_at(learning_rate: float, dtype: torch.dtype) -> float:
    """Interpolates between the measured rates. Any other dtype is taken to travel whole."""
    if dtype not in BITS:
        return 8.0 * dtype.itemsize
    return float(np.interp(np.log(max(learning_rate, RATES[0])), np.log(RATES), BITS[dtype]))


def range_of_bits(dtype: torch.dtype) -> str:
    """Returns the bits from the usual rate of RL to that of pretraining, for a message."""
    return f"{bits_at(OF_RL, dtype):.2g} to {bits_at(OF_PRETRAINING, dtype):.2g}"
