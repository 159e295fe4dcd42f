"""The weights and routes of a worker whose model torch's ``fully_shard`` (FSDP2) has sharded over several processes.

Every process runs the same driver and the same strategy. Begin with `weights.py` and `exchanged_weights.py`, and then read
`routing.py`, which chooses the route of the gradients.

Among fixed hosts of equal size, each process exchanges the gradients of its own shards with its peers on the other hosts
(`routes/hybrid/own_shards.py` and `routes/hybrid/in_backward.py`).

In all other cases, such as rounds, each parameter's shard owner holds its anchor, error feedback and outer momentum
(`division.py` and `part.py`). Among equal hosts, each shard owner sends directly to its peers. Otherwise the host's leader
relays: it joins their messages into the payload of a whole model, and sends that (`worlds/sharded_world.py`).

`routes/hybrid/replicas.py` makes a worker of each replica of a hybrid mesh, and `routes/hybrid/proof.py` checks that our route
then gives FSDP's own result. `routes/fsdp2/building.py` builds and shards a model that is too large for one process, and
`trial_steps.py` serves ``delay: 1``.
"""
