"""``training.sharding=fsdp``: several processes are one worker of a run.

Each has a session of its own, and makes the same calls. Only the leader meets the other workers, and writes the records.
Begin with `process.py`. `driver/sharded/` has their parts of the strategy.
"""
