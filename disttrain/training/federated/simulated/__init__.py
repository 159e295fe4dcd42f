"""``disttrain federated`` without a hub: the clients are simulated.

Begin with `run.py`, whose clients `model_problem.py` computes together. `sites.py` gives each client data of its own, or replays
a run of real sites. `member_start.py` prepares a launcher's processes for a run without a server.
"""
