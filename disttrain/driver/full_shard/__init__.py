"""The route for a model that FSDP2 shards over several hosts. It hands FSDP's two collectives to `strategies/full_shard/`.

Begin with `route.py`, which `one_mesh.py` gives to a driver. `gradients.py` replaces the reduce-scatter, and `weights.py` the
all-gather. `fsdp_groups.py` reads what they need of FSDP's inner objects, and `steps.py` watches the optimizers. `proof.py`
compares both collectives with the library's own.
"""
