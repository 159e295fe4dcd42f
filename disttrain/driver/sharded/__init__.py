"""A site whose model torch's ``fully_shard`` has divided among several processes, as one contributor of an elastic run.

Each parameter has one *keeper* among the processes, which has its anchor, errors and outer momentum (`division.py`). Every
process runs the strategy's engine on what it keeps (`part.py`). Only the first takes part in the run: it tells the others when
to close or land a fragment (`crew.py`), and joins their messages to the payload that a whole model would have (`relay.py`).

`in_groups.py` serves ``strategy.inner=fsdp``, under which each process stays a worker.
"""
