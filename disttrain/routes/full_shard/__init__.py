"""The route for a model that FSDP2 shards over several hosts. It hands FSDP's two collectives to `routes/shard_exchange/`.

`one_mesh.py` chooses this route, and `route.py` builds it. It then runs inside FSDP's own hooks, for each ``FSDPParamGroup``:

1. In forward and in backward, FSDP calls the all-gather of `all_gather.py`. In a pass's first, `routes/shard_exchange/passes.py`
   lets all processes encode what has changed in their shards. Each all-gather then brings its part of the host's copy up to date,
   and stays inside the host.
2. In backward, FSDP calls the reduce-scatter of `reduce_scatter.py`. ``FullShard.reduce_scatter_`` adds inside the host, and
   sends the compressed sums to the other hosts. While sums wait for a step's last pass, ``Discards`` drops those that the loop
   discards.

`reduce_scatter.py` describes FSDP's buffers. `routes/shard_exchange/proof.py` compares both collectives with FSDP's own, once at
the start.
"""
