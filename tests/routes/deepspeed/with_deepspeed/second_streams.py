"""Changes for ``sanitize``. Each lets the imitated GPU's model use a second stream, which it joins correctly."""

from contextlib import contextmanager
from functools import partial
from itertools import count

import torch

from disttrain.core.wrapping import wrap
from disttrain.routes.deepspeed import flat_gradients, stage3_weights
from simulations.benchmarks.gpu_step import with_deepspeed


def small_blocks():
    """Lets a tiny model have several buckets and groups, as a real one has."""
    flat_gradients.BUCKET_ENTRIES = stage3_weights.MOST_ENTRIES = 2**20


def with_a_second_stream(use):
    """Returns a change that calls ``use(engine, side)`` once the engine is built."""
    return partial(_change, use)


def _change(use):
    def engine_for(build, module, case):
        engine = build(module, case)
        use(engine, torch.cuda.Stream())
        return engine

    small_blocks()
    wrap(with_deepspeed, "engine_for", engine_for)


@contextmanager
def _after_the_current(side):
    side.wait_stream(torch.cuda.current_stream())
    with torch.cuda.stream(side):
        yield


def _forward_on(side, forward, x):
    with _after_the_current(side):
        y = forward(x)
    torch.cuda.current_stream().wait_stream(side)
    x.record_stream(side)
    y.record_stream(torch.cuda.current_stream())
    return y


def for_a_module(engine, side):
    """As a model with shared experts may."""
    wrap(engine.module.get_submodule("layers.1.mlp"), "forward", partial(_forward_on, side))


def for_every_other_pass(engine, side):
    """The passes end after the embedding. So the step, on the first stream, must bring the other weights' copy up to date."""
    wrap(engine.module, "forward", lambda _, x: engine.module.embed_tokens(x))
    numbers = count()
    wrap(engine, "forward", lambda forward, x: _forward_on(side, forward, x) if next(numbers) % 2 else forward(x))


def for_some_gradients(engine, side):
    """Autograd runs a layer's backward and its hooks on that layer's stream, and joins at the end. The imitated GPU does not."""
    block = engine.module.get_submodule("layers.1")
    weights = {block.self_attn.o_proj.weight, *block.mlp.parameters()}  # some of them fill a bucket

    def hook(reduce, parameter, group):
        if parameter not in weights:
            return reduce(parameter, group)
        with _after_the_current(side):
            parameter.grad.record_stream(side)
            parameter.grad = parameter.grad * 1
            return reduce(parameter, group)

    def at_the_end(epilogue):
        torch.cuda.current_stream().wait_stream(side)
        epilogue()

    wrap(engine.optimizer, "reduce_ready_partitions_and_remove_grads", hook)
    wrap(engine, "allreduce_gradients", at_the_end)
