"""Lays out gradients of all shapes in a few messages, so that a compressor needs a fixed number of operations for each.

Begin with `plan.py`, which divides whole models and shards into messages of tiles. `tile_shapes.py` chooses the tiles' shape, and
`shards.py` describes a sharding library's buffers. `by_width.py` is the layout for other compressors, and for deltas.

A message consists of the stacks of `stacks.py`, which find their entries in the gradients.
"""
