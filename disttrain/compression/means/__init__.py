"""Compressed means over the workers.

Begin with `compressed_mean.py`: it combines a compressor with a rule of error feedback and a collective of `reducers.py`.
`alike.py` stacks its vectors of one shape, and `codecs.py` tells a hub how to read its messages.

`gradient_mean.py` is the interface for a step's gradients. `grouped_mean.py` sends them in the messages of a plan, once for each
host, through `pipelines.py`. `moving_states.py` brings a checkpoint's states into another plan. `vector_parts.py` divides the
deltas of a round among a host's processes.
"""
