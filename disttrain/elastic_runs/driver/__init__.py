"""Keeps a worker in step with an elastic run, in which workers may die or join while the others go on.

Begin with `worker.py`: joining, catching up and snapshots, in every process of a worker. Its leader talks to the hub by
`member.py`.

- `attachment.py`, `sharded.py`, `balancer.py`, `weights.py` and `account.py` subclass the core's driver and its parts.
- `status.py` piggybacks loss and speed on the rounds, and `ticks.py` lets a worker train on while a round is late.
- `recovery.py` resets a site whose delta the guards have left out. `lineage.py` protects a checkpoint that is ahead of the run.
- `schedulers.py` and `optimizer_state.py` bring a newcomer's optimizer up to date. `bucket_bill.py` reports what a bucket costs.
"""
