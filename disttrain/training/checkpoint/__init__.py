"""Saves a run's state, and resumes from it bitwise identically.

Begin with `store.py`, which has the layout on disk. `state.py` collects what goes into the files, and `shards.py` does so under
FSDP. `saving.py` writes in the background, `stopping.py` decides which step is the last, and `resume.py` has the rules for
resuming.
"""
