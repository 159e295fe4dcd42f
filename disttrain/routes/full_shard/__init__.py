"""The route for a *full shard*, in which FSDP2 shards the model over several hosts.

`route.py` begins it, and hands FSDP's two collectives to `../shard_exchange/`. It then runs inside FSDP's own hooks, for each
``FSDPParamGroup``:

1. In forward and in backward, FSDP calls `all_gather.py`. In a pass's first call, all processes encode what has changed in their
   shards. Each all-gather then brings its part of the host's copy up to date, and stays inside the host.
2. In backward, FSDP calls `reduce_scatter.py`. ``FullShard.reduce_scatter_`` adds inside the host, and sends the compressed sums
   to the other hosts. While sums wait for a step's last pass, ``Discards`` drops those that the loop discards.

Each compares its collective with FSDP's own, once at the start.
"""
