"""A worker whose model torch's ``fully_shard`` has divided among several processes.

Each parameter has one *keeper* among the processes, which has its anchor, errors and outer momentum (`division.py`). Every
process runs the same driver, and the same strategy on what it keeps (`part.py`). Their world joins their messages to the payload
that a whole model would have (`worlds/site_world.py`). Begin with `attachment.py`.

`in_groups.py` serves ``strategy.inner=fsdp``, under which each process stays a worker.
"""
