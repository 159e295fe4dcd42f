"""The life cycle of one worker around its training loop: connecting, logging, saving checkpoints, and ending.

Begin with ``Session`` in `session.py`, which the built-in loop and ``disttrain.Run`` both drive. It connects by `handshake.py`,
attaches the strategy by `assembly.py`, saves by `checkpoints.py`, and writes the run folder by `results.py`. `process.py` has
what differs if several processes shard one model: see `sharded_process.py` and `group_process.py`.
"""
