"""``disttrain.Run``: adds a config, batches, checkpoints and a report to a training loop that the user writes.

Begin with `run.py`. ``run.shard()`` makes its batches by `batches.py`, or under FSDP by `sharded_batches.py`.
"""
