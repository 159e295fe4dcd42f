"""``training.sharding=fsdp``: several processes are one worker of a run.

The first process has the worker's session (`session.py`): it reads the data, meets the other workers and keeps the records.
Whatever touches the model is a task of all processes: its state and its files (`process.py`), and its passes (`compute.py`).
`driver/sharded/` has their parts of the strategy.
"""
