"""``disttrain.attach`` and ``disttrain.comm_hook``: they run a strategy inside an existing training loop.

Begin with `attach.py`, and with `handle.py` for the object that it returns. `beginning.py` starts the strategy. `meshes.py` and
`shard_groups.py` serve models under FSDP2.
"""
