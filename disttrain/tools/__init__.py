"""The tools around a run, each of which is behind one command.

- Before a run, `doctor.py`, `selftest/`, `planning/` and `comparing/` help to set it up. `link_speed.py` measures for the doctor.
- `emulation/` starts workers over shaped links.
- `attaching/` and `profiling/` start somebody else's program, and `programs/` works inside it.
- After a run, `evaluating/`, `merging.py` and `exporting.py` with `model_card.py` work on its result.
"""
