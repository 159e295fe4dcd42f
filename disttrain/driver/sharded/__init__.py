"""The driver for a worker whose model torch's ``fully_shard`` (FSDP2) has sharded over several processes.

Each parameter has one *shard owner* among the processes, which holds its anchor, error feedback and outer momentum
(`division.py`). Every process runs the same driver, and the same strategy on the parameters that it owns (`part.py`). Their world
joins their messages into the payload that a whole model would have (`worlds/site_world.py`). Begin with `attachment.py`.

`building.py` builds and shards a model that is too large for one process. `hybrid.py` makes a worker of each replica of a
hybrid mesh, and `trial_steps.py` serves ``delay: 1``. `in_groups.py` serves ``strategy.inner=fsdp``, under
which each process stays a worker.
"""
