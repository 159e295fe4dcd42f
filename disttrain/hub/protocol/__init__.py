"""The protocol of elastic runs: rounds as entries of a write-once log in a store. Nothing here imports torch.

In a round, each worker uploads a payload, whose first object, the *head*, also has its metadata. The first *record* that anybody
creates closes the round, and names its contributors. The *members* are the workers that the next round waits for. *Notices*
announce joins, pauses and exits between records. An *attempt* is one log; a run that begins again gets a new one.

Read `docs/contributors/protocol.md` first, then `messages.py` (the objects), `log.py` (a worker's entry point), `worker_round.py`
(one round) and `rules.py` (the next record). `connection.py` explains the threads and their lock.
"""
