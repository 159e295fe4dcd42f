"""The strategy over vectors without a model: n workers as rows, one parameter or several."""

from math import prod

import torch

from disttrain.compression import EF14
from disttrain.core.parameters import Layout, ParameterSlice
from disttrain.strategies import CompressedConfig
from disttrain.worlds import StackedWorld


def compressed(compressor, feedback=None, reducer="auto", warmup_steps=0, **settings):
    """The strategy; without a feedback, it is EF14."""
    config = CompressedConfig(
        compressor=compressor, feedback=feedback or EF14(), reducer=reducer, warmup_steps=warmup_steps, **settings
    )
    return config.build()


def begun(n, sizes, compressor, feedback, reducer="gather", warmup_steps=0, dtype=torch.float64, seed=0, **settings):
    """A strategy for n workers and parameters of these sizes or shapes."""
    shapes = [(each,) if isinstance(each, int) else each for each in ((sizes,) if isinstance(sizes, int) else sizes)]
    sizes = [prod(shape) for shape in shapes]
    params = tuple(ParameterSlice(f"p{i}", shape, sum(sizes[:i])) for i, shape in enumerate(shapes))
    layout = Layout(params, sum(sizes))
    strategy = compressed(compressor, feedback, reducer, warmup_steps, **settings)
    strategy.begin(torch.zeros(n, layout.d, dtype=dtype), layout, StackedWorld(n), seed=seed)
    return strategy


def step(strategy, g):
    """One exchange of all parameters' gradients ``[n, d]``: what the optimizer sees, ``[d]``; None if the step is skipped."""
    params = strategy.layout.params
    means = strategy.reduce(params, [param.flat(g) for param in params])
    return torch.cat([mean[0] for mean in means]) if strategy.before_step() else None


def descend(strategy, gradient, x, gamma, steps):
    """Every x on the way, ``[steps + 1, d]``: plain gradient descent; ``gradient`` maps ``[d]`` to ``[n, d]``."""
    way = [x]
    for _ in range(steps):
        x = x - gamma * step(strategy, gradient(x))
        way.append(x)
    return torch.stack(way)
