"""The compressor ``row_column``: one to four bits for each entry of a matrix, with a scale for each row and each column.

Begin with `compressor.py`. `geometry.py` lays out a payload, and `row_blocks.py` has the mathematics as functions. `in_torch.py`
applies them on any device, and `kernels.py` has the same as fused loops for a CPU. For tiles on a GPU, `on_gpu.py` offers those
of `triton_kernels.py`, which `launches.py` calls and `start_check.py` guards.
"""
