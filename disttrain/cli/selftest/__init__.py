"""``disttrain doctor --gpu``: short real runs on this machine's GPU, each compared with the same run on the CPU or without us.

Begin with ``CHECKS`` in `checks.py`, which lists the runs. `running.py` starts each in processes of its own, through
`__main__.py`, and `report.py` prints the results. `problem.py` has the small model and the data that most checks train on.
`programs.py` has a user's program in each layout, and `layouts.py` checks what disttrain makes of it. `speeds.py` times the GPU.
"""
