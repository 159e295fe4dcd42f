"""Steps a strategy on the fake GPU, and counts its kernels and waits."""

import torch

from disttrain.core.parameters import lay_out
from disttrain.worlds import StackedWorld

SHAPES = {"matrix": (24, 16), "norm": (16,), "wide": (8, 40), "bias": (40,)}
STEPS = 9


def drive(gpu, strategy, shapes=SHAPES, steps=STEPS, workers=4):
    """Plain SGD. Returns the result, and for each step the numbers of kernels and of host waits."""
    layout = lay_out([(name, torch.empty(shape)) for name, shape in shapes.items()], alignment=16)
    start = torch.linspace(-1, 1, layout.d).repeat(workers, 1).to("cuda")
    strategy.context.total_steps = steps
    strategy.begin(start, layout, StackedWorld(workers))
    x, counts = strategy.x, []
    for _ in range(steps):
        gpu.forget()
        gradients = x * torch.arange(1, workers + 1, device="cuda")[:, None]
        if strategy.gradients_due and strategy.gradients is not None:
            parts = strategy.reduce(layout.params, [param.flat(gradients) for param in layout.params])
            gradients = torch.zeros_like(x)
            for param, part in zip(layout.params, parts, strict=True):
                param.flat(gradients).copy_(part)
        if strategy.before_step():
            x -= 0.01 * gradients
            strategy.after_step()
        counts.append((gpu.kernels.total(), len(gpu.waits)))
    return strategy.finish(), counts
