"""``disttrain profile``: times a few dozen steps of a user's command, and reports whether the network slows it.

`command.py` runs the command under `guard/`, which ends it and keeps it from older files. `findings.py` draws conclusions from
the steps' times, and `report.py` words them. The trial itself runs inside the program: see ``programs/unedited/trial.py``. This
package needs no torch.
"""
