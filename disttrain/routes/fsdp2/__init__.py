"""The code that the two routes for FSDP2 share, `../hybrid/` and `../full_shard/`, and that a driver needs for a sharded model.

`model.py` reads and writes a process's shards, and `unused.py` lets processes use different parameters. `building.py` shards the
model of a config, with `paging.py` and `autocast.py`. `counting.py` counts FSDP's own collectives where no route replaces them.

`inner.py` has FSDP's private names. Other packages use only the functions below.
"""

from disttrain.routes.fsdp2.inner import check_fsdp, has_replicas

__all__ = ["check_fsdp", "has_replicas"]
