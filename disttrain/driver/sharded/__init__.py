"""The weights of a worker whose model torch's ``fully_shard`` (FSDP2) has sharded over several processes.

Every process runs the same driver and the same strategy. Begin with `weights.py` and `exchanged_weights.py`, and then read
`routing.py`, which adds to the route of the gradients what needs the optimizer's step.

Among fixed hosts of equal size, each process exchanges the gradients of its own shards with its peers on the other hosts
(`routes/hybrid/`). `shard_states.py` saves that strategy's state.

In all other cases, such as rounds, each parameter's shard owner holds its anchor, error feedback and outer momentum
(`division.py`, `owners.py`, `part.py` and `state.py`). Among equal hosts, each shard owner sends directly to its peers. Otherwise
the host's leader relays: it joins their messages into the payload of a whole model, and sends that (`worlds/sharded_world.py`).
"""
