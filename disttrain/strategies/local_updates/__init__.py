"""Local updates: workers train alone for a round, and exchange the changes of their parameters at its end.

Begin with `engine.py`, which has the only round loop. The methods are small subclasses of it: `diloco.py` (also local SGD, SlowMo
and Streaming DiLoCo), `strategies/co2/algorithm.py` and `overlap_local_sgd.py`. `outer_step.py` has the outer optimizer.
`fragments.py` divides a model into parts that are exchanged in turn, and `timetable.py` says in which steps. `period_fitting.py`
fits the rounds to the link, with the help of `reports.py` and `cost_saving.py`.
"""
