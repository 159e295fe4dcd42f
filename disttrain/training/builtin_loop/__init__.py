"""The built-in loop of ``disttrain train``, which takes model, data and objective from a config.

Begin with ``fit`` in `loop.py`. A step reads its samples by `reading.py`, and runs forward and backward by `passes.py`.
`compute.py` has the operations on a whole model, and `sharded_compute.py` overrides them for FSDP.
"""
