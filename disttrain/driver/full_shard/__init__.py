"""The route for a model that FSDP2 shards over several hosts. It hands FSDP's two collectives to `strategies/full_shard/`.

`one_mesh.py` chooses this route, and `route.py` builds it. It then runs inside FSDP's own hooks, for each ``FSDPParamGroup``:

1. In forward, FSDP calls the all-gather of `weights.py`. In a pass's first, all processes agree on which shards have changed, by
   ``FullShard.check``. ``FullShard.all_gather_`` updates this host's copy of those, and then gathers inside the host. Backward's
   all-gather finds the copy up to date.
2. In backward, FSDP calls the reduce-scatter of `gradients.py`. ``FullShard.reduce_scatter_`` adds inside the host, and sends the
   compressed sums to the other hosts. While sums wait for a step's last pass, ``Discards`` drops those that the loop discards.
3. After the optimizer's step, `weights.py` marks the shards whose copies are stale. `../optimizers/steps.py` has the hooks.

`fsdp_groups.py` describes FSDP's buffers. `proof.py` compares both collectives with FSDP's own, once at the start.
"""
