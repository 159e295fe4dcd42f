"""Load balancing: a slower worker gets a smaller batch (its *share*), or skips steps (its *pace*).

Begin with `allocation.py`, the table of how many samples each worker trains on in each step. `balancer.py` changes that table
during a run. `speeds.py` decides when speeds have changed, and computes the new shares and pace. `settings.py` parses and checks
the user's settings, and `messages.py` reports the changes.
"""
