"""A lossless code for the change of some weights. A step moves few weights in bfloat16, and most of those by one unit.

Begin with `layout.py`, which describes a message, and `code.py`, which has the three functions that callers use. `in_torch.py`
computes on any device, `kernels.py` with C on a CPU, and `launches.py` with `triton_kernels.py` on a GPU. All give equal bytes.
`code.py` chooses among them, and `backends.py` checks that choice.
"""
