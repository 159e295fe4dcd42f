"""One layout for gradients of all shapes, in which ``row_column`` compresses a whole message by a fixed number of operations.

A *tile* is a small block of a matrix, such as 128 rows by 256 columns. It has a scale for each of its rows and columns. All
tiles of a message have one shape, so the cost of compressing does not depend on the shapes of the parameters.

Begin with `plan.py`, which divides a model into messages. `tile_shapes.py` chooses the tiles' shape, and `stacks.py` finds their
rows in the gradients. `compression/row_column/compressor.py` lets the general exchange of `compression/means/grouped_mean.py`
send tiles. `compression/means/pipelines.py` is its short cut for gradients that need no copy.
"""
