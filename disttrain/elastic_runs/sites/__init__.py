"""``attach(..., join=LINE)``: makes a script or a Trainer one site of an elastic run.

Begin with `joining.py`, which ``attach`` calls, and `site.py`. `beginning.py` starts the strategy.
`site_processes.py` connects the processes of one site.
"""
