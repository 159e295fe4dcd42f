"""``disttrain profile``: times some dozen steps of somebody else's command, and says whether the network is its problem.

`command.py` runs the command under `guard/`, which ends it and undoes what it has written. `findings.py` draws conclusions from
the steps' times, and `report.py` words them. The trial itself runs inside the program: see ``tools/programs/trial.py``. This
package needs no torch.
"""
