"""The life of a worker process: how it finds its rank, connects to the other workers, and exits.

Begin with `start.py`, which picks the device and creates the process group, and `shutdown.py`, which handles signals and errors.
`rank_info.py` reads the launcher's environment variables. `rendezvous.py`, `network.py` and `reachability.py` find a route
between the hosts. `waiting.py`, `differences.py` and `memory.py` diagnose a run.
"""
