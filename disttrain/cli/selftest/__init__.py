"""``disttrain doctor --gpu``: short real runs on this machine's GPU, each compared with the same run on the CPU.

Begin with ``CHECKS`` in `checks.py`, which lists the runs. `running.py` starts each in processes of its own, through
`__main__.py`, and prints the report. `problem.py` has the small model and the data that most checks train on.
`hosts.py` imitates a cluster, and times its steps.
"""
