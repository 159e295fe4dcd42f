"""Error feedback: what compression leaves out is sent later. `rules.py` has EF14, EF21 and EControl, so begin there.

`step.py` applies a rule around one exchange. `states.py` and `compact_error.py` keep its states, and `spikes.py` guards them.
`held_errors.py` and `unused.py` leave frozen and unused weights alone. `estimates.py` serves elastic runs, and `server_errors.py`
checkpoints.
"""
