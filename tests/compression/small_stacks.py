"""Stacks of a size that suits the models of tests, and simulated strategies that have them."""

from contextlib import contextmanager
from unittest.mock import patch

import torch

from disttrain.compression.feedback.compact_error import COMPACT_KINDS, add_error_
from disttrain.compression.means.grouped_mean import GroupedMean, Packing
from disttrain.compression.messages import by_width, plan
from disttrain.core.parameters import lay_out
from disttrain.worlds import StackedWorld

SHAPES = [(300, 64), (64,), (40, 64), (9, 64), (48, 8), (2, 40), (16, 3, 3, 3), (7,), (0, 64), (33, 96), (40, 64), (64,)]


@contextmanager
def small_stacks(entries=2**11):
    """Lets a small model have several stacks of a width, and parameters that fill several."""
    of_tiles = patch.multiple(plan, LEAST_ENTRIES=entries, LEAST_FOR_A_SLICE=1)
    with of_tiles, patch.multiple(by_width, LEAST_ENTRIES=entries, LEAST_FOR_A_SERVER=1):
        yield


def without_tiles():
    """Lets fixed workers compress as they did up to 0.4.0, and as those of a hub or a relay still do."""
    return patch("disttrain.strategies.compressed.packing_for", lambda _: Packing.BY_WIDTH)


def layout_of(shapes):
    return lay_out([(f"p{number}", torch.empty(shape, device="meta")) for number, shape in enumerate(shapes)])


def begun(config, shapes, workers, entries=2**11):
    layout, strategy = layout_of(shapes), config.build()
    with small_stacks(entries):
        strategy.begin(torch.zeros(workers, layout.d), layout, StackedWorld(workers, debug=True))
    return strategy


def drawn(strategy, seed):
    return torch.randn(strategy.x.shape, generator=torch.Generator().manual_seed(seed))


def mean_of(strategy, gradients, portions=None):
    """Reduces in place, and returns the one mean."""
    gradients = gradients.clone()
    for params in portions or [strategy.layout.params]:
        strategy.reduce_in_place(params, [param.flat(gradients) for param in params])
    assert strategy.before_step()
    assert torch.equal(gradients, gradients[:1].expand_as(gradients))
    return gradients[0]


def entries_of(strategy):
    """Returns each kind of a simulation's states in the parameters' order. It finds their places by sending numbers there."""
    layout, mean = strategy.layout, strategy.mean
    numbers = {param.name: param.flat(torch.arange(1.0, layout.d + 1)[None]) for param in layout.params}
    if isinstance(mean, GroupedMean):
        means = mean.means
        places = {stack.name: mean.plan.parts(stack).cut(stack.read(numbers))[0] for stack in mean.plan.stacks}
    else:
        means = {0: mean}
        places = numbers
    found = {}
    for place, own in means.items():
        for param in (param for param in own.layout.params if param.numel):
            slices = own.compressor.parts(param.shape, own.world.size)
            for kind, state in own.memory.of(param).items():
                held = slices if "server" in kind else param
                values = state
                if kind in COMPACT_KINDS:
                    values = torch.zeros(len(state), held.numel)
                    add_error_(values, state.clone(), held.shape, compressor=own.compressor)
                if "server" in kind:
                    values = slices.join(values)[None]
                found.setdefault(kind, torch.zeros(len(values), layout.d + 1))[:, places[param.name][place].long()] = values
    return {kind: values[:, 1:] for kind, values in found.items()}
