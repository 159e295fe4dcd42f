"""The route for a *hybrid shard*: FSDP2 shards the model inside each host, and a strategy replaces its all-reduce between hosts.

`route.py` begins it, and `in_backward.py` sends the gradients of each process's shards (`own_shards.py`) to its peers on the
other hosts. `replicas.py` turns FSDP's own all-reduce off, and `proof.py` checks that the route gives its result. Under the
strategy ``ddp``, `own_all_reduce.py` leaves the mean to FSDP. `baseline.py` counts what FSDP would have sent.

`added_gradients.py` serves loops that accumulate, and `ended_hosts.py` those that end at different steps.
"""
